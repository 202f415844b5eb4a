//! How a later run recognizes the input of a row.

use std::num::NonZero;

use serde::{Deserialize, Serialize};

use crate::encoding::stored::since;
use crate::source::listing::ChangeTime;
use crate::{Digest, encode};

/// Identifies the input of a row, and the version of that input, across the runs of a table.
///
/// Parts store this struct, so its layout is fixed. Two fields depend on `kind`, and are best read
/// through [`Identity::serial`], [`Identity::root_index`] and [`Identity::kept_hash`]:
///
/// | `kind` | `number` | `variant` |
/// |---|---|---|
/// | `File`, and each [fault](IdentityKind::is_fault) | the serial, or `NO_SERIAL` | the root's index |
/// | `Entry` | the serial, or `NO_SERIAL` | a hash of the kept values |
/// | `Member`, `LastMember` | the position in the shard | the root's index |
/// | `Shard` | 0, the position of its first member | the root's index |
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// A hash of the path of the file or the shard, or of the address in a list.
    pub key: [u64; 2],
    /// The kind of input, which determines the meaning of `number` and `variant`.
    pub kind: IdentityKind,
    /// The value from which [`Identity::serial`] computes the serial. For a member, it is the
    /// member's position in the shard. For any other input, it is the serial itself, or
    /// [`Identity::NO_SERIAL`] until a serial is assigned.
    pub number: u64,
    /// A hash of everything that the row is made from: the image, its name, its true label and its
    /// kept values.
    pub revision: u64,
    /// For an image file or an entry of a list, a hash of only the file's version, such as its size
    /// and modification time.
    #[serde(deserialize_with = "since::<2, _, _>")]
    pub content: u64,
    /// The stored form of [`Identity::kept_hash`] for an entry of a list, and of
    /// [`Identity::root_index`] for all other kinds. It tells apart rows with the same key.
    #[serde(deserialize_with = "since::<2, _, _>")]
    pub variant: u64,
    /// A hash of the file's [`ChangeTime`], or 0 if it has none.
    #[serde(deserialize_with = "since::<6, _, _>")]
    pub change_time: u32,
    /// The digest of an image file or an object, if it has been read.
    #[serde(deserialize_with = "since::<6, _, _>")]
    pub digest: Option<ShortDigest>,
}

/// The first 64 bits of a file's [`Digest`]. They are only ever compared with the digest that the
/// same path has had before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShortDigest(NonZero<u64>);

impl ShortDigest {
    /// Hashes the `content` of a file.
    pub fn of(content: &[u8]) -> ShortDigest {
        ShortDigest(NonZero::new(words(Digest::of(content))[0]).unwrap_or(NonZero::<u64>::MIN))
    }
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
    /// An entry of a list of addresses. An address may be repeated, and each occurrence has a row.
    Entry,
    /// A record of a shard or a list that was read, but is neither an image nor an address.
    Invalid,
    /// A whole shard, which has no row of its own.
    Shard,
    /// A path that the listing could not examine. The earlier results at and below it stay in the
    /// table.
    Unread,
    /// An expansion of the dataset's pattern that matches no file, such as `7-*.tar` from
    /// `{0..9}-*.tar`. Earlier results whose paths start with its literal prefix stay in the table.
    Missing,
    /// A skipped entry that may hide inputs, such as a broken link. It is like `Unread`, but a
    /// completed run leaves no error row for it.
    Unusable,
    /// A directory, a list or a shard without inputs, which may lack its mount or its content. It
    /// matters only to `--prune`, and a completed run leaves no error row for it.
    EmptyDirectory,
}

impl IdentityKind {
    /// Returns whether the input is a member of a shard.
    pub fn is_member(self) -> bool {
        matches!(self, IdentityKind::Member | IdentityKind::LastMember)
    }

    /// Returns whether this kind is a problem that the listing has found, rather than an input.
    /// Each run writes the error rows of such problems anew.
    pub fn is_fault(self) -> bool {
        matches!(self, IdentityKind::Invalid | IdentityKind::Unread | IdentityKind::Missing)
            || self.is_skipped()
    }

    /// Returns whether this kind is a path that a first run would only count as skipped.
    pub fn is_skipped(self) -> bool {
        matches!(self, IdentityKind::Unusable | IdentityKind::EmptyDirectory)
    }
}

impl Identity {
    /// The `revision` or `content` of an input whose version is unknown. Lookups treat it as
    /// different from every version, including itself.
    pub const UNKNOWN: u64 = 0;
    /// The placeholder for the serial of an input that has no row yet.
    pub const NO_SERIAL: u64 = 0;

    /// Identifies the input with this `name`, whose version is not known.
    pub fn new(kind: IdentityKind, name: &[u8]) -> Identity {
        let [first, second, third, fourth] = words(Digest::of(name));
        // An entry and a file with the same name are different inputs.
        let key = if kind == IdentityKind::Entry { [third, fourth] } else { [first, second] };
        Identity {
            key,
            kind,
            number: Identity::NO_SERIAL,
            revision: Identity::UNKNOWN,
            content: Identity::UNKNOWN,
            variant: 0,
            change_time: 0,
            digest: None,
        }
    }

    /// Identifies an image file. `version` is any value that changes when the file does, and
    /// `truth` is the image's ground-truth label.
    pub fn of_file(path: &[u8], version: &impl Serialize, truth: Option<&str>) -> Identity {
        Identity {
            revision: hash(&(version, truth)),
            content: hash(version),
            ..Identity::new(IdentityKind::File, path)
        }
    }

    /// Identifies a whole shard, whose version is `stamp`. Its members have the same key and
    /// revision.
    pub fn of_shard(path: &[u8], stamp: impl Serialize) -> Identity {
        Identity { revision: hash(&stamp), ..Identity::new(IdentityKind::Shard, path) }
    }

    /// Identifies the member at `position` in this shard. `kind` says whether it is the last
    /// member.
    pub fn member(self, kind: IdentityKind, position: u64) -> Identity {
        Identity { kind, number: position, ..self }
    }

    /// Adds to a list entry the version (`stamp`) of the file that it names. `None` means that the
    /// file cannot be examined, and makes the version unknown.
    pub fn stamped(self, stamp: Option<impl Serialize>) -> Identity {
        let Some(stamp) = stamp else {
            return Identity { revision: Identity::UNKNOWN, content: Identity::UNKNOWN, ..self };
        };
        Identity { revision: hash(&(self.revision, &stamp)), content: hash(&stamp), ..self }
    }

    /// Adds the time at which the input's file has last changed.
    pub fn changed_at(self, ChangeTime(nanoseconds): ChangeTime) -> Identity {
        Identity { change_time: (nanoseconds ^ nanoseconds >> u32::BITS) as u32, ..self }
    }

    /// Returns whether the input is a whole file or object, whose row records a digest.
    pub fn is_file(&self) -> bool {
        match self.kind {
            IdentityKind::File => true,
            IdentityKind::Entry => self.content != Identity::content_of_url(),
            _ => false,
        }
    }

    /// Returns the `content` of a list's entry. Returns `None` if that is unknown, and for any
    /// other kind of input.
    pub fn version_of_entry(&self) -> Option<u64> {
        let is_known = self.kind == IdentityKind::Entry && self.content != Identity::UNKNOWN;
        is_known.then_some(self.content)
    }

    /// Returns the `content` of a URL, whose image is assumed never to change.
    pub fn content_of_url() -> u64 {
        hash(&())
    }

    /// Sets the `revision` of a list's entry that is a URL. The text of the URL is left out,
    /// because a new signature must not count as a change.
    pub fn with_url_revision(self, truth: Option<&str>) -> Identity {
        Identity { revision: hash(&(truth, self.kept_hash())), ..self }
    }

    /// Records which of the table's roots the input's path is relative to. An entry of a list has
    /// an absolute address, and needs no root.
    pub fn below_root(self, root_index: u64) -> Identity {
        if self.kind == IdentityKind::Entry {
            return self;
        }
        Identity { variant: root_index, ..self }
    }

    /// Returns the index, among the table's dataset directories, of the root to which the input's
    /// path is relative. The value has no such meaning for an [`IdentityKind::Entry`].
    pub fn root_index(&self) -> u64 {
        self.variant
    }

    /// Returns the hash of the kept values of an entry. The result has this meaning only for an
    /// [`IdentityKind::Entry`].
    pub fn kept_hash(&self) -> u64 {
        self.variant
    }

    /// Returns the serial of the input's row.
    ///
    /// The serial of a member is a hash of the shard and its revision, plus the member's position.
    /// So a single range describes all members of the shard. That range lies above all results of
    /// [`Identity::new_serial`].
    pub fn serial(&self) -> u64 {
        if !self.kind.is_member() && self.kind != IdentityKind::Shard {
            return self.number;
        }
        // The top bit separates these serials from all others. The next bit stays clear, which
        // leaves room to add the position.
        let first = 1 << 63 | hash(&(self.key, self.revision, self.variant)) >> 2;
        first.saturating_add(self.number)
    }

    /// Returns whether [`Identity::with_serial`] has yet to assign the serial. This is never true
    /// for a member, whose serial is computed from its shard and its position.
    pub fn lacks_serial(&self) -> bool {
        !self.kind.is_member() && self.number == Identity::NO_SERIAL
    }

    /// Sets the serial of an input that is not a member of a shard.
    pub fn with_serial(self, serial: u64) -> Identity {
        Identity { number: serial, ..self }
    }

    /// Returns an unused serial for the input with this index. `first_epoch`, the epoch of the
    /// run's first table lease, identifies the run.
    pub fn new_serial(first_epoch: u32, index: u32) -> u64 {
        u64::from(first_epoch) << u32::BITS | u64::from(index)
    }
}

/// Hashes `value`. The result is never [`Identity::UNKNOWN`].
pub fn hash(value: &impl Serialize) -> u64 {
    words(Digest::of(&encode(value)))[0].max(1)
}

fn words(digest: Digest) -> [u64; 4] {
    std::array::from_fn(|index| u64::from_le_bytes(digest.0.as_chunks().0[index]))
}
