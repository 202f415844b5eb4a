//! What a job measures: its accuracy, and the time of its stages.

pub mod accuracy;
pub mod stages;
