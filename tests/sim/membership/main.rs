//! Tests of the membership guarantees (P1, P2) on whole clusters in virtual time.

mod accuracy;
mod addresses;
mod churn;
mod convergence;
mod detection;
mod harness;
mod joining;
mod names;
