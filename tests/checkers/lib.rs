//! Checks of what clients observe. The simulator and the chaos test both use them, so that a
//! guarantee means the same with simulated and with real processes.
//!
//! | module | guarantees |
//! |---|---|
//! | [`history`], [`linearizability`] | P3 durability, P4 order |
//! | [`replicas`] | P5 repair |
//! | [`rows`] | P7 exactly once |

#![expect(missing_docs, reason = "a test library with two users")]

pub mod history;
pub mod linearizability;
pub mod replicas;
pub mod rows;

/// A failed check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The id of the violated guarantee, such as `P4`, or the name of another check.
    pub guarantee: &'static str,
    pub message: String,
}

impl Failure {
    pub fn new(guarantee: &'static str, message: String) -> Failure {
        Failure { guarantee, message }
    }
}
