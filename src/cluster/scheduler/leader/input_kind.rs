//! The kinds of input, which differ in when a node reads them, and in what it costs to move them.

use std::time::Duration;

use dlc_types::source::address::is_in_bucket;
use dlc_types::source::selection::Format;

use crate::state::Job;

/// Where the nodes get a job's images from.
///
/// The listing reveals the kind step by step. For example, a list counts as [`InputKind::Objects`]
/// until its first URL. So a job's kind can only change to a later variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum InputKind {
    /// Files in SDFS.
    Stored,
    /// Files in a shared directory.
    Files,
    /// Objects in a bucket, or the entries of a list. Each may need a network request.
    Objects,
    /// Members of shards. The node that reads a range of a shard keeps its images in memory.
    Members,
    /// URLs, which a node downloads as soon as they are leased to it.
    Urls,
}

impl InputKind {
    /// Returns the kind as far as the log shows it.
    pub(crate) fn of(job: &Job) -> InputKind {
        let Some(listing) = job.inputs.listing() else { return InputKind::Stored };
        let source = &listing.source;
        if is_in_bucket(&source.root) || source.selection.format() != Format::Images {
            return InputKind::Objects;
        }
        InputKind::Files
    }

    /// Returns whether a node reads these inputs long before their task. If such an input moves to
    /// another node, it is read again.
    pub(crate) fn is_read_ahead(self) -> bool {
        matches!(self, InputKind::Members | InputKind::Urls)
    }

    pub(crate) fn may_be_remote(self) -> bool {
        !matches!(self, InputKind::Stored | InputKind::Files)
    }

    /// Returns how much time another node must save, to justify that it reads inputs again.
    pub(crate) fn cost_of_moving(self) -> Duration {
        match self {
            InputKind::Stored | InputKind::Files | InputKind::Objects => Duration::ZERO,
            // The other node must read the whole range of the shard.
            InputKind::Members => Duration::from_secs(2),
            // A second request also costs the server, which is not ours.
            InputKind::Urls => Duration::from_secs(10),
        }
    }
}
