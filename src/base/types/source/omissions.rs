//! What a job has left out, and why: its error rows, and the entries that its listing has skipped.

use serde::{Deserialize, Serialize};

use crate::source::address::redact;
use crate::source::format::{Format, glob_like};

/// Maximum number of causes in a [`Tally`], apart from [`OTHER_CAUSES`].
const CAUSES_MAX: usize = 16;
/// The name of the group that counts all causes beyond [`CAUSES_MAX`].
const OTHER_CAUSES: &str = "other";
/// The length in bytes at which causes and examples are cut off with an ellipsis.
const TEXT_BYTES_MAX: usize = 256;

/// The entries of a [`Tally`] that have one cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// Why `example` was left out. The messages of the group's other entries may differ in numbers
    /// and in a quoted path.
    pub cause: String,
    /// The number of entries.
    pub count: u64,
    /// The path of the group's first entry.
    pub example: String,
}

/// Counts failed or skipped paths, grouped by the message that says why, in bounded memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally(Vec<Group>);

impl Tally {
    /// Counts one `path` under `cause`. Secrets in the path are redacted, because summaries are
    /// logged.
    pub fn add(&mut self, cause: &str, path: &str) {
        self.add_many(cause, path, 1);
    }

    /// Counts `count` paths, of which `example` is the first.
    pub fn add_many(&mut self, cause: &str, example: &str, count: u64) {
        let example = shorten(&redact(example));
        self.add_group(Group { cause: shorten(cause), count, example });
    }

    /// Counts all paths of `other`.
    pub fn merge(&mut self, other: &Tally) {
        for group in &other.0 {
            self.add_group(group.clone());
        }
    }

    pub(crate) fn add_group(&mut self, new: Group) {
        let is_full = self.0.len() >= CAUSES_MAX;
        match self.0.iter_mut().find(|group| words(&group.cause).eq(words(&new.cause))) {
            Some(group) => group.count += new.count,
            None if is_full && new.cause != OTHER_CAUSES => {
                self.add_group(Group { cause: OTHER_CAUSES.into(), ..new })
            }
            None => self.0.push(new),
        }
    }

    /// Checks a tally from an untrusted file: it may have no excess groups, and no group may count
    /// more than `paths`, or have oversized text.
    pub fn is_plausible(&self, paths: u64) -> bool {
        let is_small = |group: &Group| group.cause.len() + group.example.len() < 4 * TEXT_BYTES_MAX;
        self.0.len() <= CAUSES_MAX + 1
            && self.0.iter().all(|group| group.count <= paths && is_small(group))
    }

    /// Returns how many paths (of skipped files, for example) were counted, summed over all causes.
    pub fn total(&self) -> u64 {
        self.0.iter().map(|group| group.count).sum()
    }

    /// Returns the groups, the largest first.
    pub fn groups(&self) -> Vec<&Group> {
        let mut groups = Vec::from_iter(&self.0);
        groups.sort_by_key(|group| std::cmp::Reverse(group.count));
        groups
    }
}

/// Iterates over the words by which the message `cause` is grouped with similar messages. Leaves
/// out what varies between files: numbers, and everything from `tried "PATH"` on.
fn words(cause: &str) -> impl Iterator<Item = &str> {
    let cause = cause.split(" tried \"").next().unwrap_or_default();
    let is_number = |word: &&str| word.starts_with(|first: char| first.is_ascii_digit());
    cause.split([' ', '(']).filter(move |word| !is_number(word))
}

fn shorten(text: &str) -> String {
    if text.len() <= TEXT_BYTES_MAX {
        return text.into();
    }
    format!("{} [...]", &text[..text.floor_char_boundary(TEXT_BYTES_MAX)])
}

/// The directory entries that a listing has skipped, because they are not inputs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Skipped {
    /// The files that are not images, grouped by extension.
    pub files: Tally,
    /// Empty directories, hidden paths and redundant links.
    pub others: Tally,
}

impl Skipped {
    /// Counts all entries of `other`.
    pub fn merge(&mut self, other: &Skipped) {
        self.files.merge(&other.files);
        self.others.merge(&other.others);
    }

    /// Returns advice on how to read the skipped tar or Parquet files, if there are any.
    pub fn shard_hint(&self) -> Option<String> {
        let mut examples = self.files.groups().into_iter().map(|group| &group.example);
        let shard =
            examples.find(|path| matches!(Format::of(path), Format::Tar | Format::Parquet))?;
        let glob = glob_like(shard);
        Some(format!("to read files such as {shard}, end the dataset with a glob: '{glob}'"))
    }

    /// Returns the number of all entries.
    pub fn total(&self) -> u64 {
        self.files.total() + self.others.total()
    }
}

/// Everything that a job has listed and has no result for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Omissions {
    /// The error rows in the job's committed parts.
    pub errors: Tally,
    /// The directory entries that are not inputs, and so have no row.
    pub skipped: Skipped,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(tally: &Tally) -> Vec<String> {
        let describe = |group: &Group| format!("{} {}", group.count, group.example);
        tally.groups().into_iter().map(describe).collect()
    }

    #[test]
    fn causes_that_differ_only_in_numbers_are_one_group() {
        let mut tally = Tally::default();
        tally.add(".mp3", "a");
        tally.add("it has 20000x30000 pixels (600 MB)", "b");
        tally.add(".mp4", "c");
        tally.add("it has 9x9 pixels (1 MB)", "d");
        assert_eq!(describe(&tally), ["2 b", "1 a", "1 c"]);
    }

    #[test]
    fn causes_that_differ_only_in_a_final_path_are_one_group() {
        let mut tally = Tally::default();
        tally.add(r#"no such file: tried "/a b.png""#, "a b.png");
        tally.add(r#"no such file: tried "/c.png""#, "c.png");
        assert_eq!(describe(&tally), ["2 a b.png"]);
    }

    #[test]
    fn many_causes_are_all_counted_in_few_groups() {
        let mut tally = Tally::default();
        (0..100).for_each(|number| tally.add(&format!(".x{number}"), &number.to_string()));
        tally.merge(&tally.clone());
        assert_eq!((tally.total(), tally.groups().len()), (200, CAUSES_MAX + 1));
        assert_eq!(describe(&tally)[0], "168 16");
    }
}
