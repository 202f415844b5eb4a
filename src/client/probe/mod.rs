//! Training data and evaluation for linear probes. [`crate::registry::probes`] publishes them.

pub mod evaluation;
pub mod examples;
