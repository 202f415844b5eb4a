//! Tests of membership on whole clusters in virtual time: failures are detected in time (guarantee
//! P1), and no live member is removed (P2).

mod accuracy;
mod addresses;
mod churn;
mod convergence;
mod detection;
mod harness;
mod joining;
mod names;
