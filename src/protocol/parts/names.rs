//! The names of the files in a destination. Arrow readers ignore those that begin with `_`.
//!
//! A *destination* is the directory or bucket prefix of a job's output table (`--out DIR/`). A
//! *part* is one Parquet file of the table. Each job that writes to the table is a *run*. The
//! *writer* is the node that manages the table for the job. The writer holds a *lease*, a lock file
//! whose number (*epoch*) rises with each acquisition.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{MarkerId, RunId};
use crate::types::{BlobId, Term};

/// The exclusive limit of the numbers in file names. A name with a larger number counts as a file
/// that dlc has not written, so that no counter overflows.
const NUMBER_MAX: u32 = 1 << 30;

/// A hash of the settings of a table's first run, which is in the name of each of its Parquet
/// files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SettingsTag(pub u64);

/// The file name of a Parquet part, which is never reused. Older parts sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PartName {
    /// The number of the job's first lease (the table's lock file), or of the current lease if the
    /// writer has made the Parquet file while closing the table.
    pub epoch: u32,
    /// The number of the Parquet part. The parts that the log has committed come first, and then
    /// the parts that the table writer makes itself.
    pub sequence: u32,
    /// The hash of the settings of the table's first run.
    pub tag: SettingsTag,
}

/// A file that a job makes in its output directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DestinationFile {
    /// A Parquet file of the table.
    Part(PartName),
    /// `_manifest.json`, which describes the table.
    Manifest,
    /// The table's lock file with this number. Only the highest number counts, and its file is
    /// never deleted.
    Lease(u32),
    /// A temporary file, which the table writer renames to create or replace another file
    /// atomically.
    Staged {
        /// The number of the table writer's lease.
        epoch: u32,
        /// The number of the file among the files staged under this lease.
        sequence: u32,
    },
    /// A Parquet file that a worker has written, and that the table writer has not renamed yet.
    StagedPart {
        /// The number of the table writer's lease when the Parquet file was written.
        epoch: u32,
        /// The id of the coordinator's request to write the file.
        id: BlobId,
    },
    /// Rows that are set aside until their job ends. Their images are unchanged or unreadable, so
    /// an earlier job's results may be reused for them.
    Deferred {
        /// The number of the job's first lease (the table's lock file).
        epoch: u32,
        /// The [`PartName::sequence`] with which the log has committed the rows.
        sequence: u32,
    },
    /// Results that have left the table. Only these files are in a subdirectory, `_removed/`.
    Removed {
        /// The number of the lease (the table's lock file) with which the removing run began.
        epoch: u32,
        /// The number of the file among the run's files in `_removed/`.
        sequence: u32,
        /// The run's id, which keeps the name unique even if someone has deleted the leases.
        run: RunId,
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
    /// The name prefix of the table's lock files (leases).
    pub const LEASE_PREFIX: &str = "_lease-";
    /// The name prefix of [`DestinationFile::Marker`].
    pub const MARKER_PREFIX: &str = ".dlc-marker-";
    /// The subdirectory of [`DestinationFile::Removed`].
    pub const REMOVED_DIRECTORY: &str = "_removed";

    /// Parses a path below an output directory. Returns `None` if dlc never writes a file with this
    /// name.
    pub fn parse(name: &str) -> Option<DestinationFile> {
        if !name.starts_with('_') && !name.starts_with("part-") {
            return None;
        }
        let number = |text: &str| text.parse().ok().filter(|number| *number < NUMBER_MAX);
        let file = match Vec::from_iter(name.split(['-', '.']))[..] {
            ["part", epoch, sequence, tag, "parquet"] => DestinationFile::Part(PartName {
                epoch: number(epoch)?,
                sequence: number(sequence)?,
                tag: SettingsTag(u64::from_str_radix(tag, 16).ok()?),
            }),
            ["_manifest", "json"] => DestinationFile::Manifest,
            ["_lease", epoch, "json"] => DestinationFile::Lease(number(epoch)?),
            ["_staged", epoch, sequence, "tmp"] => {
                DestinationFile::Staged { epoch: number(epoch)?, sequence: number(sequence)? }
            }
            ["_staged", epoch, term, counter, "tmp"] => DestinationFile::StagedPart {
                epoch: number(epoch)?,
                id: BlobId { term: Term(term.parse().ok()?), counter: counter.parse().ok()? },
            },
            ["_notes", epoch, sequence, "tmp"] => {
                DestinationFile::Deferred { epoch: number(epoch)?, sequence: number(sequence)? }
            }
            ["_removed/part", epoch, sequence, run, "parquet"] => DestinationFile::Removed {
                epoch: number(epoch)?,
                sequence: number(sequence)?,
                run: RunId(u64::from_str_radix(run, 16).ok()?),
            },
            _ => return None,
        };
        // Only the canonical spelling counts: `_lease-3.json` is not a file of dlc.
        if file.to_string() == name { Some(file) } else { None }
    }

    /// Returns whether an output directory whose Parquet parts have `tag` can contain this file.
    pub fn belongs_to(self, tag: SettingsTag) -> bool {
        !matches!(self, DestinationFile::Part(name) if name.tag != tag)
    }
}

impl fmt::Display for PartName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "part-{:05}-{:05}-{:016x}.parquet", self.epoch, self.sequence, self.tag.0)
    }
}

impl fmt::Display for DestinationFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DestinationFile::Part(name) => name.fmt(f),
            DestinationFile::Manifest => f.write_str("_manifest.json"),
            DestinationFile::Lease(epoch) => write!(f, "{}{epoch:05}.json", Self::LEASE_PREFIX),
            DestinationFile::Staged { epoch, sequence } => {
                write!(f, "_staged-{epoch:05}-{sequence:05}.tmp")
            }
            DestinationFile::StagedPart { epoch, id } => {
                write!(f, "_staged-{epoch:05}-{}-{}.tmp", id.term.0, id.counter)
            }
            DestinationFile::Deferred { epoch, sequence } => {
                write!(f, "_notes-{epoch:05}-{sequence:05}.tmp")
            }
            DestinationFile::Removed { epoch, sequence, run } => {
                write!(f, "{}/part-{epoch:05}-{sequence:05}-{run}.parquet", Self::REMOVED_DIRECTORY)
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
    fn only_the_exact_names_are_ours() {
        let part = PartName { epoch: 123_456, sequence: 7, tag: SettingsTag(0xab) };
        let staged = DestinationFile::Staged { epoch: 1, sequence: 2 };
        let removed = DestinationFile::Removed { epoch: 1, sequence: 2, run: RunId(3) };
        for file in [DestinationFile::Part(part), DestinationFile::Lease(3), staged, removed] {
            assert_eq!(DestinationFile::parse(&file.to_string()), Some(file));
        }
        for name in ["part-00000.parquet", "_lease-3.json", "_lease-4294967295.json", "../x"] {
            assert_eq!(DestinationFile::parse(name), None, "{name}");
        }
    }
}
