//! A linearizability checker for the operations on one file.
//!
//! The sequential specification is a list of versions: a put appends the next one, a read returns
//! the newest, and a delete removes them all. Version numbers are never reused. An operation takes
//! effect atomically between its invocation and its response. An unanswered operation takes effect
//! at any later time, or never.
//!
//! The search is that of Wing and Gong ("Testing and Verifying Concurrent Objects", 1993), with
//! Lowe's memoization ("Testing for Linearizability", 2017): no combination of linearized
//! operations and state is explored twice.

use std::collections::HashSet;

use dlc_types::{Digest, Time, Version};

/// The search gives up after this many steps.
const STEPS_MAX: usize = 200_000;

/// The response to an operation. For unanswered puts and deletes, the result field is `None`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// A put, with the digest of its content and the assigned version.
    Put(Digest, Option<Version>),
    /// The number of versions that a delete removed.
    Deleted(Option<u64>),
    /// The newest version, and its digest if the operation read the content.
    Found(Version, Option<Digest>),
    /// A read or delete found no such file.
    NotFound,
}

#[derive(Clone, Debug)]
pub struct Operation {
    pub started: Time,
    /// When the response arrived, or `None` if the operation was not answered.
    pub ended: Option<Time>,
    pub response: Response,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Linearizable,
    NotLinearizable,
    /// The search exceeded [`STEPS_MAX`].
    Undecided,
}

/// The state of the sequential specification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    /// The lowest version number that is not deleted.
    first_live: u64,
    /// The digests of all versions, including deleted ones.
    digests: Vec<Digest>,
}

impl State {
    /// Returns the next state, or `None` if `response` is impossible in this one.
    fn apply(&self, response: &Response) -> Option<State> {
        let next = self.digests.len() as u64;
        let exists = self.first_live < next;
        let mut state = self.clone();
        match response {
            Response::Put(digest, version) => {
                if version.is_some_and(|version| version.0 != next) {
                    return None;
                }
                state.digests.push(*digest);
            }
            Response::Deleted(count) => {
                if !exists || count.is_some_and(|count| count != next - self.first_live) {
                    return None;
                }
                state.first_live = next;
            }
            Response::Found(version, digest) => {
                let newest = self.digests.last().filter(|_| exists)?;
                if version.0 + 1 != next || digest.is_some_and(|digest| digest != *newest) {
                    return None;
                }
            }
            Response::NotFound if exists => return None,
            Response::NotFound => {}
        }
        Some(state)
    }
}

pub fn check(operations: &[Operation]) -> Verdict {
    let mut search = Search {
        operations,
        linearized: vec![false; operations.len()],
        visited: HashSet::new(),
        steps: 0,
    };
    let is_linearizable = search.can_linearize(&State::default());
    if search.steps > STEPS_MAX {
        Verdict::Undecided
    } else if is_linearizable {
        Verdict::Linearizable
    } else {
        Verdict::NotLinearizable
    }
}

struct Search<'a> {
    operations: &'a [Operation],
    /// The operations linearized on the current search path.
    linearized: Vec<bool>,
    /// The combinations of linearized operations and state that the search has already explored.
    visited: HashSet<(Vec<bool>, State)>,
    steps: usize,
}

impl Search<'_> {
    /// Whether the remaining operations can be linearized starting from `state`.
    fn can_linearize(&mut self, state: &State) -> bool {
        let pending = |(index, _): &(usize, &Operation)| !self.linearized[*index];
        let pending: Vec<(usize, &Operation)> =
            self.operations.iter().enumerate().filter(pending).collect();
        // The next operation must start before any of the pending ones ends.
        let Some(first_end) = pending.iter().filter_map(|(_, operation)| operation.ended).min()
        else {
            return true;
        };
        self.steps += 1;
        if self.steps > STEPS_MAX || !self.visited.insert((self.linearized.clone(), state.clone()))
        {
            return false;
        }
        // Unanswered operations are tried last, because most of them never took effect.
        let (answered, unanswered): (Vec<_>, Vec<_>) = pending
            .into_iter()
            .filter(|(_, operation)| operation.started <= first_end)
            .partition(|(_, operation)| operation.ended.is_some());
        for (index, operation) in answered.into_iter().chain(unanswered) {
            if let Some(next) = state.apply(&operation.response) {
                self.linearized[index] = true;
                if self.can_linearize(&next) {
                    return true;
                }
                self.linearized[index] = false;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(started: u64, ended: Option<u64>, response: Response) -> Operation {
        Operation { started: Time(started), ended: ended.map(Time), response }
    }

    fn digest(content: u8) -> Digest {
        Digest([content; 32])
    }

    fn put(started: u64, ended: Option<u64>, content: u8, version: u64) -> Operation {
        let version = ended.map(|_| Version(version));
        operation(started, ended, Response::Put(digest(content), version))
    }

    fn found(started: u64, ended: u64, version: u64, content: u8) -> Operation {
        let response = Response::Found(Version(version), Some(digest(content)));
        operation(started, Some(ended), response)
    }

    fn not_found(started: u64, ended: u64) -> Operation {
        operation(started, Some(ended), Response::NotFound)
    }

    fn deleted(started: u64, ended: Option<u64>, count: u64) -> Operation {
        operation(started, ended, Response::Deleted(ended.map(|_| count)))
    }

    /// Tests the checker on histories with known verdicts: a broken checker might accept anything.
    #[test]
    fn checker_gives_the_known_verdicts() {
        let first = || put(0, Some(1), 6, 0);
        let linearizable = [
            ("no operations", vec![]),
            ("a put, then a get", vec![first(), found(2, 3, 0, 6)]),
            ("gets during a put", vec![put(0, Some(9), 7, 0), not_found(1, 2), found(3, 4, 0, 7)]),
            ("an unanswered put has a version", vec![put(0, None, 6, 0), put(1, Some(2), 7, 1)]),
            (
                "an unanswered delete takes effect late",
                vec![first(), deleted(2, None, 0), found(3, 4, 0, 6), not_found(5, 6)],
            ),
            (
                "versions continue after a delete",
                vec![first(), deleted(2, Some(3), 1), put(4, Some(5), 7, 1)],
            ),
        ];
        let not_linearizable = [
            ("a lost put", vec![first(), not_found(2, 3)]),
            (
                "a put that is undone",
                vec![put(0, Some(9), 7, 0), found(1, 2, 0, 7), not_found(3, 4)],
            ),
            ("wrong content", vec![first(), found(2, 3, 0, 8)]),
            ("a missing version", vec![put(0, Some(1), 7, 1)]),
            ("two puts with one version", vec![put(0, Some(5), 6, 0), put(1, Some(4), 7, 0)]),
            ("a stale read", vec![first(), put(2, Some(3), 7, 1), found(4, 5, 0, 6)]),
            ("a deleted file returns", vec![first(), deleted(2, Some(3), 1), found(4, 5, 0, 6)]),
            ("a delete of more versions than there are", vec![first(), deleted(2, Some(3), 2)]),
        ];
        for (name, operations) in linearizable {
            assert_eq!(check(&operations), Verdict::Linearizable, "{name}");
        }
        for (name, operations) in not_linearizable {
            assert_eq!(check(&operations), Verdict::NotLinearizable, "{name}");
        }
    }
}
