//! Interprets the read of a shard that has failed, or that has found other inputs than before.

use dlc_types::outcome::Outcome;
use dlc_types::parts::{Identity, IdentityKind};
use dlc_types::row::Row;
use dlc_types::source::listing::{ListedFile, ListedPage, Locator, ShardFailure, Source, Witness};

use crate::leader::blame::Evidence;
use crate::state::{Job, Listing};

/// Returns the name of a shard that has failed or has changed, and the cause, given its `page`.
pub(super) fn describe_failure(job: &Job, page: &ListedPage) -> (String, String) {
    let shard = match page.files.first() {
        Some(ListedFile { key, locator: Err(cause), .. }) => return (key.clone(), cause.clone()),
        Some(ListedFile { locator: Ok(locator), .. }) => locator.shard().map(ToString::to_string),
        None => None,
    };
    let cause = "the file has changed while the job was reading it: run the job again";
    (shard.unwrap_or_else(|| job.spec.dataset.clone()), cause.into())
}

/// Returns the error row of an input whose shard cannot be read again. The name of the input is
/// lost with the shard, so the row has the name of the shard. With `--out DIR/`, the row is marked
/// as unavailable, so that the table keeps its earlier results for that shard (guarantee P20).
pub(super) fn row_of_lost_member(job: &Job, index: u32, page: &ListedPage) -> Row {
    let (file, cause) = describe_failure(job, page);
    let run = job.table_run();
    let identity =
        run.map(|run| run.identify(Identity::new(IdentityKind::Unread, file.as_bytes()), index));
    let outcome = if run.is_some() { Outcome::Unread(cause) } else { Outcome::Error(cause) };
    Row { index, file, truth: None, kept: None, outcome, identity }
}

/// Returns what a read with this `failure` shows about the source. To tell a bad shard from an
/// outage, the reader also tries the job's witnesses.
pub(super) fn evidence(job: &Job, source: &Source, failure: Option<ShardFailure>) -> Evidence {
    if failure.is_none_or(|failure| failure.has_reached_store) {
        return Evidence::SourceWorks;
    }
    // A rerun skips unchanged files, so its witnesses may never have been readable.
    let is_unproven = source.selection.is_repeated() && job.canaries.is_empty();
    if is_unproven || source.witnesses.iter().all(Vec::is_empty) {
        return Evidence::NeverRead;
    }
    Evidence::Inconclusive
}

/// Returns the source of `job` with a recently read shard as a further witness. Users may delete
/// each shard once it is computed, and the first witnesses are then gone.
pub(super) fn with_recent_witness(job: &Job, listing: &Listing) -> Source {
    let mut source = listing.source.clone();
    let canary = job.canaries.front().and_then(|canary| canary.content.locator());
    if let Some(Locator::Bytes(file) | Locator::Row { file, .. } | Locator::Compressed { file, .. }) =
        canary
        && let Some(witnesses) = &mut source.witnesses
    {
        witnesses.push(Witness { path: file.path.clone(), stamp: file.stamp, digest: None });
    }
    source
}

#[cfg(test)]
mod tests {
    use dlc_types::JobId;
    use dlc_types::parts::SettingsTag;
    use dlc_types::source::listing::{FileStamp, RelativePath};
    use dlc_types::source::selection::{Run, Selection};

    use super::*;
    use crate::tests::one_job;

    #[test]
    fn a_shard_that_has_become_empty_is_named_after_its_dataset() {
        let jobs = one_job(1, 1);
        let job = jobs.job(JobId(0)).unwrap();
        let (name, cause) = describe_failure(job, &ListedPage::default());
        assert!(name == job.spec.dataset && cause.contains("has changed"), "{name}: {cause}");
    }

    #[test]
    fn a_store_without_witnesses_has_never_been_read() {
        let jobs = one_job(1, 1);
        let source =
            Source { root: "/data".into(), selection: Default::default(), witnesses: None };
        let failure = Some(ShardFailure { has_reached_store: false });
        assert!(evidence(jobs.job(JobId(0)).unwrap(), &source, failure) == Evidence::NeverRead);
    }

    #[test]
    fn the_witnesses_of_a_rerun_do_not_show_that_the_store_was_ever_readable() {
        let jobs = one_job(1, 1);
        let failure = Some(ShardFailure { has_reached_store: false });
        let stamp = FileStamp { bytes: 1, revision: 0 };
        let witness = Witness { path: RelativePath(b"a"[..].into()), stamp, digest: None };
        for (is_repeated, expected) in
            [(true, Evidence::NeverRead), (false, Evidence::Inconclusive)]
        {
            let witnesses = Some(vec![witness.clone()]);
            let run = Some(Run {
                tag: SettingsTag(0),
                is_repeated,
                earlier_format: None,
                is_pruning: false,
            });
            let selection = Selection { run, ..Selection::default() }.into();
            let source = Source { root: "/data".into(), selection, witnesses };
            assert!(evidence(jobs.job(JobId(0)).unwrap(), &source, failure) == expected);
        }
    }
}
