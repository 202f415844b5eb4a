//! A job whose listing a test writes by hand.

use std::num::NonZero;

use dlc_messages::scheduler::splits::{LoggedSplit, SplitContent};
use dlc_types::source::listing::{Cursor, CursorId, Findings};
use dlc_types::source::selection::Selection;
use dlc_types::{Digest, JobId};

use super::{spec, start};
use crate::state::{Inputs, Job, Jobs, Listing};

const JOB: JobId = JobId(0);

/// A job over shards, whose splits a test logs by hand.
pub(crate) struct Log(Jobs);

impl Log {
    pub(crate) fn new(limit: Option<u64>, first_page: Findings) -> Log {
        let limit = limit.and_then(NonZero::new);
        let selection = Selection { glob: Some("*.tar".into()), limit, ..Selection::default() };
        let mut log = Log(Jobs::default());
        start(&mut log.0, spec("lenet"), Inputs::selected("/data", selection));
        log.add_page(first_page);
        log
    }

    pub(crate) fn job(&self) -> &Job {
        self.0.job(JOB).unwrap()
    }

    pub(crate) fn listing(&self) -> &Listing {
        self.job().inputs.listing().unwrap()
    }

    fn add(&mut self, id: CursorId, count: u32, content: SplitContent, findings: Findings) {
        let cursor = self.listing().cursors[&id].clone();
        let split = LoggedSplit { job: JOB, id, cursor, count, content, findings, lister: None };
        assert!(self.0.add_split(&split));
    }

    pub(crate) fn add_page(&mut self, findings: Findings) {
        let content = SplitContent::Page { number: self.listing().page_count, file: None };
        self.add(CursorId::ROOT, 0, content, findings);
    }

    pub(crate) fn add_range(&mut self, shard: u32, count: u32, findings: Findings) {
        self.add(CursorId(shard), count, SplitContent::Shard(Digest::of(b"")), findings);
    }
}

/// Returns the findings of a page that has shards with these sizes in bytes.
pub(crate) fn shards_of(sizes: &[u64]) -> Findings {
    let shards = sizes.iter().map(|&shard_bytes| Cursor { shard_bytes, ..Cursor::default() });
    Findings { shards: shards.collect(), ..Findings::default() }
}
