//! How a later run recognizes the input of a row.

use serde::{Deserialize, Serialize};

use crate::encode;
use crate::types::Digest;

/// Says which input a row belongs to, and which version of it.
///
/// A newer row replaces an older one with the same key and number. Except for the entries of lists,
/// it also replaces all rows with the same key and another revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// A hash of the path of the file or the shard, or of the entry of a list.
    pub key: [u64; 2],
    /// What `key` and `number` stand for.
    pub kind: IdentityKind,
    /// The position in a shard, or a *serial*: a number that no other input of the destination has.
    /// The writer gives one to an entry or a fault that still has 0.
    pub number: u64,
    /// A hash of everything that the row is made from, or [`Identity::UNKNOWN_REVISION`].
    pub revision: u64,
}

/// What an [`Identity`] stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IdentityKind {
    /// An image file.
    File,
    /// An image in a shard.
    Member,
    /// The last image of a shard.
    LastMember,
    /// An entry of a list. It may be repeated, so each occurrence *claims* another row.
    Entry,
    /// Something that the listing could not examine. Its error row lasts until a later run completes.
    Fault,
    /// A whole shard, which has no row of its own. One that has lost all its images gets the row of a
    /// fault once, because only a newer row removes older ones.
    Shard,
}

impl Identity {
    /// It matches no revision, not even itself.
    pub const UNKNOWN_REVISION: u64 = 0;

    /// Identifies the input with this `name`, whose revision is not known.
    pub fn new(kind: IdentityKind, name: &[u8]) -> Identity {
        let [first, second, third, fourth] = words(Digest::of(name));
        // An entry and a file with the same name are different inputs.
        let key = if kind == IdentityKind::Entry { [third, fourth] } else { [first, second] };
        Identity { key, kind, number: 0, revision: Identity::UNKNOWN_REVISION }
    }

    /// Derives the revision from what a change of the input would alter.
    pub fn revised(self, evidence: &impl Serialize) -> Identity {
        let [revision, ..] = words(Digest::of(&encode(evidence)));
        Identity { revision: revision.max(1), ..self }
    }

    /// Returns the serial of the input with this index, in the run with this first epoch.
    pub fn serial(first_epoch: u32, index: u32) -> u64 {
        u64::from(first_epoch) << u32::BITS | u64::from(index)
    }
}

fn words(digest: Digest) -> [u64; 4] {
    std::array::from_fn(|index| u64::from_le_bytes(digest.0.as_chunks().0[index]))
}
