//! Reads ranges of one job's shards, several at a time, and keeps what it finds until the node gets
//! the lease. See [`dlc_messages::scheduler::splits`].
//!
//! The leader's order names the ranges to read. A reply has a page, which lists each input of the
//! range, or only a *summary* with their count and digest. The leader then leases those inputs to
//! this node.

use crate::worker::{SHARD_BATCH_BYTES, WINDOW_MAX};

use dlc_messages::scheduler::listing::{ListRequest, ReadId};
use dlc_messages::scheduler::splits::{RangeSummary, ReadOrder, ReadReply, ShardRead};
use dlc_messages::scheduler::task::Listed;
use dlc_types::parts::IdentityKind;
use dlc_types::source::listing::{CursorId, ListedFile, ListedPage, Locator, PAGE_SHARDS_MAX};
use dlc_types::{Time, is_shorter};

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// At most this many ranges are read at once. Each range may need several requests.
const RUNNING_MAX: usize = WINDOW_MAX;
/// No further read starts while the finished reads take this many bytes. The leader cannot know how
/// large compressed shards are once they are unpacked.
const FINISHED_BYTES_MAX: usize = 256 << 20;
/// The reply about a finished read waits this long for the node's other reads, so that they share a
/// log entry.
const REPLY_DELAY_MAX: Duration = Duration::from_millis(250);
/// If the leader still asks for a section this long after the node has replied, the reply counts as
/// lost, and is sent again.
const REPLY_TIMEOUT: Duration = Duration::from_millis(1_500);
const _: () = assert!(is_shorter(REPLY_DELAY_MAX, REPLY_TIMEOUT));

#[derive(Clone, Debug)]
struct FinishedRead {
    shard: CursorId,
    listed: Listed,
    /// The count and digest of the inputs. `None` if the reply must list each input instead.
    summary: Option<RangeSummary>,
    bytes: usize,
    /// When the reply was sent to the leader. `None` while the reply waits to be sent.
    replied_at: Option<Time>,
}

/// This node's reads of the shards of one job.
#[derive(Clone, Debug, Default)]
pub(super) struct ShardReader {
    /// The leader's last request to read shards, without its lists of ranges.
    order: Option<ReadOrder>,
    queued: VecDeque<ShardRead>,
    running: BTreeMap<ReadId, ShardRead>,
    finished: BTreeMap<ReadId, FinishedRead>,
    /// When the waiting replies are sent.
    reply_at: Option<Time>,
}

impl ShardReader {
    pub(super) fn handle_order(&mut self, now: Time, mut order: ReadOrder) {
        let wanted = std::mem::take(&mut order.wanted);
        let named =
            BTreeSet::from_iter(wanted.iter().map(|read| read.id).chain(order.kept.drain(..)));
        self.finished.retain(|id, _| named.contains(id));
        self.queued.clear();
        for read in wanted {
            if let Some(finished) = self.finished.get_mut(&read.id) {
                if finished.replied_at.is_some_and(|at| at + REPLY_TIMEOUT <= now) {
                    // The leader still wants this read, so the reply was lost.
                    finished.replied_at = None;
                    self.reply_at = Some(now);
                }
            } else if !self.running.contains_key(&read.id) {
                self.queued.push_back(read);
            }
        }
        self.order = Some(order);
    }

    /// Returns the next read that the driver must start.
    pub(super) fn poll_read(&mut self) -> Option<ListRequest> {
        if self.queued.is_empty() || self.running.len() >= RUNNING_MAX {
            return None;
        }
        let mut position = 0;
        if self.finished.values().map(|read| read.bytes).sum::<usize>() >= FINISHED_BYTES_MAX {
            // Memory is full, but the read of an earlier shard must still start. The leader may
            // need that shard before it can commit the finished reads.
            let begun = self
                .finished
                .values()
                .map(|read| read.shard)
                .chain(self.running.values().map(|read| read.shard));
            let first_begun = begun.min()?;
            position = self.queued.iter().position(|read| read.shard < first_begun)?;
        }
        let read = self.queued.remove(position)?;
        let ReadOrder { job, source, uploaded, .. } = self.order.clone()?;
        let ShardRead { id, shard, cursor, .. } = read.clone();
        self.running.insert(id, read);
        Some(ListRequest {
            job,
            source,
            id: shard,
            cursor,
            uploaded,
            lost_inputs: None,
            read: Some(id),
            to_hash: Vec::new(),
        })
    }

    /// Handles the end of a read. Without a result, the leader's next order repeats the read.
    pub(super) fn handle_read(&mut self, now: Time, id: ReadId, listed: Option<Listed>) {
        let Some((read, listed)) = self.running.remove(&id).zip(listed) else { return };
        let mut bytes = listed.images.iter().map(|(_, image)| image.0.len()).sum();
        bytes += dlc_messages::frame_size(&listed.page.files);
        let summary = summarize(&read, &listed.page);
        // Only the summaries of small shards wait to share a message with later reads. All other
        // replies are sent at once, because the model may be waiting for their inputs.
        let is_last = self.queued.is_empty() && self.running.is_empty();
        if is_last || summary.is_none() || read.cursor.shard_bytes >= SHARD_BATCH_BYTES {
            self.reply_at = Some(now);
        }
        self.reply_at.get_or_insert(now + REPLY_DELAY_MAX);
        self.finished.insert(
            id,
            FinishedRead { shard: read.shard, listed, summary, bytes, replied_at: None },
        );
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.reply_at
    }

    /// Returns the unsent replies about finished shard reads, as many as fit into one message to
    /// the leader. Returns `None` if no reply is due.
    pub(super) fn poll_replies(&mut self, now: Time) -> Option<Vec<ReadReply>> {
        if now < self.reply_at? {
            return None;
        }
        let mut replies = Vec::new();
        for (id, read) in self.finished.iter_mut().filter(|(_, read)| read.replied_at.is_none()) {
            read.replied_at = Some(now);
            replies.push(read.reply(*id));
            // Two pages may not fit into a frame. The other replies follow at once.
            if read.summary.is_none() || replies.len() == PAGE_SHARDS_MAX {
                return Some(replies);
            }
        }
        self.reply_at = None;
        if replies.is_empty() { None } else { Some(replies) }
    }

    /// Takes what a finished read has found, because the leader has leased those inputs to this
    /// node.
    pub(super) fn take(&mut self, id: ReadId) -> Option<Listed> {
        self.finished.remove(&id).map(|read| read.listed)
    }
}

impl FinishedRead {
    fn reply(&self, id: ReadId) -> ReadReply {
        let page = &self.listed.page;
        if self.summary.is_none() {
            return ReadReply { id, page: page.clone(), summary: None };
        }
        // Send one input, so that the leader can name the shard in its error message if the summary
        // shows that the shard has changed.
        let member = page.files.iter().find(|file| file.locator.is_ok());
        let files =
            Vec::from_iter(member.map(|file| ListedFile::new(String::new(), file.locator.clone())));
        let page = ListedPage {
            files,
            findings: page.findings.clone(),
            has_images: page.has_images,
            ..ListedPage::default()
        };
        ReadReply { id, page, summary: self.summary }
    }
}

/// Returns the count and digest of the inputs that `page` lists, unless the leader needs each of
/// its inputs.
fn summarize(read: &ShardRead, page: &ListedPage) -> Option<RangeSummary> {
    // A page without images is from a list, whose entries any node can compute, or reports a
    // failure, which a second read may not repeat. The leader needs both kinds in full.
    if !page.files.is_empty() && (read.needs_page || !page.has_images) {
        return None;
    }
    for file in &page.files {
        // An entry of a list or a damaged shard may have rows from an earlier run, which only the
        // writer can look up.
        let is_entry = matches!(file.locator, Ok(Locator::Address(_)));
        if is_entry || file.identity.is_some_and(|identity| identity.kind == IdentityKind::Unread) {
            return None;
        }
    }
    Some(RangeSummary::of(&page.files))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use dlc_messages::scheduler::task::EncodedImage;
    use dlc_types::source::listing::{Cursor, Locator, Source};
    use dlc_types::{JobId, Term};

    use super::*;

    fn read_of(shard: u32) -> ShardRead {
        let id = ReadId { term: Term(1), counter: shard.into() };
        ShardRead { id, shard: CursorId(shard), cursor: Cursor::default(), needs_page: false }
    }

    fn order(shards: &[u32]) -> ReadOrder {
        let source = Source { root: "/data".into(), selection: Arc::default(), witnesses: None };
        let wanted = shards.iter().copied().map(read_of).collect();
        ReadOrder { job: JobId(0), source, uploaded: None, wanted, kept: Vec::new() }
    }

    /// The leader commits the shards in order, so the job would otherwise wait for good.
    #[test]
    fn with_full_memory_only_an_earlier_shard_is_read() {
        let mut reader = ShardReader::default();
        reader.handle_order(Time(0), order(&[2]));
        reader.poll_read().expect("a read");
        let image = EncodedImage(vec![0; FINISHED_BYTES_MAX].into());
        let images = vec![(Locator::Address("".into()), image)];
        reader.handle_read(Time(0), read_of(2).id, Some(Listed { images, ..Listed::default() }));
        reader.handle_order(Time(0), order(&[2, 3, 1]));
        assert_eq!(reader.poll_read().map(|request| request.id), Some(CursorId(1)));
        assert_eq!(reader.poll_read(), None);
    }
}
