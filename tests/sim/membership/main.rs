//! The promises of membership (P1, P2), tested on whole clusters in virtual time.

mod accuracy;
mod addresses;
mod churn;
mod convergence;
mod detection;
mod harness;
mod joining;
mod names;
