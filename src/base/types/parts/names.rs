//! The names of the files in a destination. Arrow readers ignore those that begin with `_`.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{MarkerId, RunId};
use crate::{BlobId, Term};

/// The exclusive limit of the numbers in file names. A name with a larger number counts as a file
/// that dlc has not written, so that no counter overflows.
const NUMBER_MAX: u32 = 1 << 30;

/// A hash of the settings of a table's first run, which is in the name of each of its parts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SettingsTag(pub u64);

/// The file name of a part. A name never gets other content, and older parts sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PartName {
    /// The epoch of the run's first table lease.
    pub epoch: u32,
    /// The number of the part, in the order in which the log has committed the parts of the run.
    pub sequence: u32,
    /// The hash of the settings of the table's first run.
    pub tag: SettingsTag,
    /// The version, if the part was rewritten. The other fields stay the same, so a rewritten part
    /// remains older than the parts whose rows replace its rows.
    pub version: Option<PartVersion>,
}

/// Tells apart the files that a part has had. Only the highest version belongs to the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PartVersion {
    /// The table lease under which the part was rewritten, so that no two writers choose the same
    /// name.
    pub epoch: u32,
    /// How often the part has been rewritten.
    pub count: u32,
}

impl PartName {
    /// Returns the name that the part had before it was first rewritten.
    pub fn original(self) -> PartName {
        PartName { version: None, ..self }
    }

    /// Returns the name that the part gets if it is rewritten in `epoch`.
    pub fn next_version(self, epoch: u32) -> PartName {
        let count = self.version.map_or(0, |version| version.count) + 1;
        PartName { version: Some(PartVersion { epoch, count }), ..self }
    }

    /// Returns the table lease with the highest number in the name.
    pub fn latest_epoch(self) -> u32 {
        self.version.map_or(self.epoch, |version| version.epoch.max(self.epoch))
    }

    /// Parses the three words between `part` and the extension.
    fn parse(epoch: &str, sequence: &str, rest: &str) -> Option<PartName> {
        let (tag, version) = match Vec::from_iter(rest.split('_'))[..] {
            [tag] => (tag, None),
            [tag, epoch, count] => {
                (tag, Some(PartVersion { epoch: number(epoch)?, count: number(count)? }))
            }
            _ => return None,
        };
        let tag = SettingsTag(u64::from_str_radix(tag, 16).ok()?);
        Some(PartName { epoch: number(epoch)?, sequence: number(sequence)?, tag, version })
    }
}

fn number(text: &str) -> Option<u32> {
    text.parse().ok().filter(|number| *number < NUMBER_MAX)
}

/// A file that a job makes in its destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DestinationFile {
    /// A part of the table.
    Part(PartName),
    /// `_manifest.json`, which describes the table.
    Manifest,
    /// The table lease with this epoch. Only the highest epoch counts, and its file is never
    /// deleted.
    TableLease(u32),
    /// A staged file, which the writer renames to create or replace another file atomically.
    Staged {
        /// The writer's epoch.
        epoch: u32,
        /// The number of the file among the files staged under this table lease.
        sequence: u32,
    },
    /// A part that a worker has written, and that the writer has not renamed yet.
    StagedPart {
        /// The writer's epoch when the part was written.
        epoch: u32,
        /// The id of the coordinator's request to write the file.
        id: BlobId,
    },
    /// An empty file by which machines find out whether they see the same directory. It is hidden,
    /// and is not a file of the table, so [`DestinationFile::parse`] does not know it.
    Marker {
        /// The run that needs a writer.
        run: RunId,
        /// Who has written the marker.
        id: MarkerId,
    },
}

impl DestinationFile {
    /// The name prefix of the files of table leases.
    pub const TABLE_LEASE_PREFIX: &str = "_lease-";
    /// The name prefix of [`DestinationFile::Marker`].
    pub const MARKER_PREFIX: &str = ".dlc-marker-";

    /// Parses the name of a file in a destination. Returns `None` if dlc never writes a file with
    /// this name.
    pub fn parse(name: &str) -> Option<DestinationFile> {
        if !name.starts_with('_') && !name.starts_with("part-") {
            return None;
        }
        let file = match Vec::from_iter(name.split(['-', '.']))[..] {
            ["part", epoch, sequence, rest, "parquet"] => {
                DestinationFile::Part(PartName::parse(epoch, sequence, rest)?)
            }
            ["_manifest", "json"] => DestinationFile::Manifest,
            ["_lease", epoch, "json"] => DestinationFile::TableLease(number(epoch)?),
            ["_staged", epoch, sequence, "tmp"] => {
                DestinationFile::Staged { epoch: number(epoch)?, sequence: number(sequence)? }
            }
            ["_staged", epoch, term, counter, "tmp"] => DestinationFile::StagedPart {
                epoch: number(epoch)?,
                id: BlobId { term: Term(term.parse().ok()?), counter: counter.parse().ok()? },
            },
            _ => return None,
        };
        // Only the canonical spelling counts: `_lease-3.json` is not a file of dlc.
        if file.to_string() == name { Some(file) } else { None }
    }

    /// Returns whether a destination whose parts have `tag` can contain this file.
    pub fn belongs_to(self, tag: SettingsTag) -> bool {
        !matches!(self, DestinationFile::Part(name) if name.tag != tag)
    }
}

impl fmt::Display for PartName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "part-{:05}-{:05}-{:016x}", self.epoch, self.sequence, self.tag.0)?;
        if let Some(PartVersion { epoch, count }) = self.version {
            // An underscore sorts after a dot, so each version sorts after the file that it
            // replaces. A listing of a bucket thus finds the new file if the old file is already
            // deleted.
            write!(f, "_{epoch:05}_{count:05}")?;
        }
        f.write_str(".parquet")
    }
}

impl fmt::Display for DestinationFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DestinationFile::Part(name) => name.fmt(f),
            DestinationFile::Manifest => f.write_str("_manifest.json"),
            DestinationFile::TableLease(epoch) => {
                write!(f, "{}{epoch:05}.json", Self::TABLE_LEASE_PREFIX)
            }
            DestinationFile::Staged { epoch, sequence } => {
                write!(f, "_staged-{epoch:05}-{sequence:05}.tmp")
            }
            DestinationFile::StagedPart { epoch, id } => {
                write!(f, "_staged-{epoch:05}-{}-{}.tmp", id.term.0, id.counter)
            }
            DestinationFile::Marker { run, id } => {
                write!(f, "{}{:016x}", MarkerId::prefix(*run), id.0)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_of_a_part_sorts_after_the_previous_version() {
        let mut name = PartName { epoch: 1, sequence: 7, tag: SettingsTag(0xab), version: None };
        for epoch in [1; 12].into_iter().chain(2..12) {
            let next = name.next_version(epoch);
            assert!(name < next && name.to_string() < next.to_string(), "{name} {next}");
            name = next;
        }
    }

    #[test]
    fn only_the_exact_names_are_ours() {
        let part = PartName { epoch: 123_456, sequence: 7, tag: SettingsTag(0xab), version: None };
        let rewritten = DestinationFile::Part(part.next_version(9).next_version(9));
        let staged = DestinationFile::Staged { epoch: 1, sequence: 2 };
        let lease = DestinationFile::TableLease(3);
        for file in [DestinationFile::Part(part), rewritten, lease, staged] {
            assert_eq!(DestinationFile::parse(&file.to_string()), Some(file));
        }
        for name in ["part-00000.parquet", "_lease-3.json", "_lease-4294967295.json", "../x"] {
            assert_eq!(DestinationFile::parse(name), None, "{name}");
        }
    }
}
