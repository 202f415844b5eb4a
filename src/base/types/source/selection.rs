//! Which files below a root are a job's dataset, and what it takes from them.

use std::num::NonZero;

use crate::encoding::stored::since;
use serde::{Deserialize, Serialize};

use crate::model::FileRef;
use crate::parts::SettingsTag;
use crate::source::address::normalize_root;
pub use crate::source::format::{
    Format, UnsupportedFormat, glob_like, has_compressed_name, has_image_extension,
};
use crate::source::kept::KeptColumn;

/// A list that a client uploads has at most this many bytes, because a node keeps it in memory.
pub const UPLOADED_BYTES_MAX: u64 = 256 << 20;
/// The characters that make a path a glob, unless a backslash precedes them.
const WILDCARDS: [char; 4] = ['*', '?', '[', '{'];

/// Which files and columns a job reads in its root. The default is all images.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    /// Selects files by their paths below the root. Its extension decides their [`Format`].
    pub glob: Option<String>,
    /// The column of a table that has the images or their addresses.
    pub column: Option<String>,
    /// The kept columns.
    pub kept: Vec<KeptColumn>,
    /// A list of inputs that the client has uploaded to SDFS, because the nodes cannot see it. The
    /// nodes then read only this list, and never open the root.
    pub uploaded: Option<FileRef>,
    /// Facts about the destination, if the job has `--out DIR/`. Each input then gets an
    /// [`Identity`](crate::parts::Identity).
    pub run: Option<Run>,
    /// The format of the shards that the listing has found, if the glob does not name a format.
    #[serde(deserialize_with = "since::<2, _, _>")]
    pub detected: Option<Format>,
    /// The maximum number of inputs. See [`JobSpec::limit`](crate::job::JobSpec::limit).
    #[serde(deserialize_with = "since::<2, _, _>")]
    pub limit: Option<NonZero<u64>>,
}

/// What a listing needs to know about the destination of its job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The tag in the names of the table's parts, by which the listing excludes them from the
    /// inputs.
    pub tag: SettingsTag,
    /// Whether the destination has rows of an earlier run.
    pub is_repeated: bool,
    /// The format in which earlier runs have read the dataset. See
    /// [`Opened::earlier_format`](crate::parts::Opened::earlier_format).
    #[serde(deserialize_with = "since::<3, _, _>")]
    pub earlier_format: Option<Format>,
    /// Whether the job has `--prune`, and so must know of each place that may have lost its inputs.
    #[serde(deserialize_with = "since::<6, _, _>")]
    pub is_pruning: bool,
}

impl Selection {
    /// Returns the format of the selected files.
    pub fn format(&self) -> Format {
        self.detected.or(self.glob.as_deref().map(Format::of)).unwrap_or(Format::Images)
    }

    /// Returns how many inputs the limit allows after the first `listed`.
    pub fn room_after(&self, listed: u64) -> usize {
        self.limit.map_or(usize::MAX, |limit| limit.get().saturating_sub(listed) as usize)
    }

    /// Returns whether this run may remove the rows of an earlier run.
    pub fn is_pruning(&self) -> bool {
        self.run.is_some_and(|run| run.is_repeated && run.is_pruning)
    }

    /// Returns whether an earlier run may have rows for some inputs.
    pub fn is_repeated(&self) -> bool {
        self.run.is_some_and(|run| run.is_repeated)
    }
}

/// Splits a path into its fixed directory, without escapes, and the glob below it. The name of a
/// shard counts as a glob, unless a slash follows it.
///
/// | path | directory | glob |
/// |---|---|---|
/// | `/data/photos` | `/data/photos` | |
/// | `/data/2026-*/*.jpg` | `/data/` | `2026-*/*.jpg` |
/// | `/data/2026-*/` | `/data/` | `2026-*/**` |
/// | `a\[1\]/list.txt` | `a[1]/` | `list.txt` |
pub fn split_glob(path: &str) -> (String, Option<String>) {
    let end = match first_wildcard(path) {
        Some(wildcard) => wildcard,
        None if Format::of(path) != Format::Images => path.len(),
        None => return (unescape(path), None),
    };
    let start = path[..end].rfind('/').map_or(0, |slash| slash + 1);
    if path[..start].ends_with("://") {
        // The name of a bucket is never a glob, even if it looks like a shard: `s3://images.tar`.
        return (path.into(), None);
    }
    let below = if path.ends_with('/') { "**" } else { "" };
    (unescape(&path[..start]), Some(format!("{}{below}", &path[start..])))
}

/// Splits `dataset` like [`split_glob`], and normalizes the directory. Returns `None` if the
/// directory is not a valid absolute path or S3 address.
pub fn split_root(dataset: &str) -> Option<(String, Option<String>)> {
    let (directory, glob) = split_glob(dataset);
    Some((normalize_root(&directory)?, glob))
}

/// Returns whether `dataset` is an absolute path or S3 address whose extension selects shards or
/// lists. A plain directory gives `false`, although its listing may find shards.
pub fn has_shards(dataset: &str) -> bool {
    let glob = split_root(dataset).and_then(|(_, glob)| glob);
    glob.is_some_and(|glob| Format::of(&glob) != Format::Images)
}

/// Escapes `directory` and appends `glob`. This is the inverse of [`split_glob`].
pub fn join_glob(directory: &str, glob: Option<&str>) -> String {
    let mut escaped = String::new();
    for letter in directory.chars() {
        if is_special(letter) {
            escaped.push('\\');
        }
        escaped.push(letter);
    }
    match glob {
        Some(glob) => format!("{}/{glob}", escaped.trim_end_matches('/')),
        None if Format::of(directory) != Format::Images => escaped + "/",
        None => escaped,
    }
}

/// Returns the text with which every path that matches `glob` begins.
pub fn literal_start(glob: &str) -> String {
    unescape(&glob[..first_wildcard(glob).unwrap_or(glob.len())])
}

fn is_special(letter: char) -> bool {
    WILDCARDS.contains(&letter) || matches!(letter, ']' | '}' | '\\')
}

fn first_wildcard(path: &str) -> Option<usize> {
    let mut letters = path.char_indices().peekable();
    while let Some((index, letter)) = letters.next() {
        if letter == '\\' {
            letters.next_if(|(_, next)| is_special(*next));
        } else if WILDCARDS.contains(&letter) {
            return Some(index);
        }
    }
    None
}

/// Removes each backslash that escapes a special character, and keeps other backslashes.
fn unescape(text: &str) -> String {
    let mut letters = text.chars().peekable();
    let mut unescaped = String::new();
    while let Some(letter) = letters.next() {
        if letter == '\\'
            && let Some(special) = letters.next_if(|next| is_special(*next))
        {
            unescaped.push(special);
        } else {
            unescaped.push(letter);
        }
    }
    unescaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_glob_begins_with_its_first_wildcard_or_is_the_name_of_a_shard() {
        for (dataset, root, glob) in [
            ("/data/photos/", "/data/photos", None),
            ("/data/2026-*/a/*.jpg", "/data", Some("2026-*/a/*.jpg")),
            ("/data/2026-*/", "/data", Some("2026-*/**")),
            ("/list.TXT", "/", Some("list.TXT")),
            ("/data/table.parquet/", "/data/table.parquet", None),
            ("s3://b/{00..10}.tar", "s3://b", Some("{00..10}.tar")),
            ("s3://images.tar", "s3://images.tar", None),
        ] {
            assert_eq!(split_root(dataset), Some((root.into(), glob.map(Into::into))), "{dataset}");
        }
        assert_eq!(split_root("s3://b*/a"), None);
    }

    #[test]
    fn any_directory_can_be_named() {
        for directory in ["/a [1]", "/what?/b", r"/a\b", r"/a\*", "/{a,b}", "/out.parquet"] {
            for glob in [None, Some("*.tar")] {
                let expected = Some((directory.into(), glob.map(Into::into)));
                assert_eq!(split_root(&join_glob(directory, glob)), expected);
            }
        }
    }
}
