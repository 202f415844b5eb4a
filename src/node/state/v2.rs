//! The part of a snapshot of release 0.2 that has changed since.

use serde::Deserialize;

/// The last two fields of a snapshot of release 0.2, which convert to `outcomes_weight`, the size
/// of the cache that deduplicates requests.
#[derive(Deserialize)]
pub(super) struct OutcomesWeight {
    weight: usize,
    /// Whether release 0.2 had yet to drop the jobs and models of release 0.1 that it cannot run.
    needs_upgrade: bool,
}

impl TryFrom<OutcomesWeight> for usize {
    type Error = &'static str;

    fn try_from(old: OutcomesWeight) -> Result<usize, &'static str> {
        if old.needs_upgrade {
            return Err("release 0.2 has not finished its upgrade from release 0.1");
        }
        Ok(old.weight)
    }
}
