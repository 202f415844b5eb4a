//! The directories to which the column `file` of a table is relative.
//!
//! A row identifies its input by the hash of its path below a root, and the index of that root in
//! the table. When a directory moves, only its root changes, and no row is rewritten. With
//! `--append` a table has several roots, which may contain each other. A file then has a name below
//! each root that contains it, and all of these names stand for one absolute address.

use std::collections::BTreeMap;

use dlc_types::parts::{Identity, IdentityKind};

/// The maximum number of separators in a row's name that are tried as the end of its shard's path.
const SHARD_DEPTH_MAX: usize = 64;

/// The roots to which the column `file` of a table is relative.
pub(crate) struct Roots {
    /// The path of each root, with a trailing slash.
    prefixes: Vec<String>,
    /// The inverse of `prefixes`.
    indexes: BTreeMap<String, u64>,
    /// The index of the running job's root in `prefixes`.
    pub(crate) current: u64,
}

/// The name of a file or a shard relative to one of the dataset directories that the table has rows
/// from.
pub(crate) struct Alias {
    /// The hash ([`Identity::key`]) of the file's path relative to the root `root`.
    pub(crate) key: [u64; 2],
    /// The index of the root to which the file's path is relative.
    pub(crate) root: u64,
}

impl Roots {
    pub(crate) fn new(roots: &[String], current: usize) -> Roots {
        let mut prefixes = Vec::new();
        let mut indexes = BTreeMap::new();
        for (index, root) in (0..).zip(roots) {
            let prefix = if root.ends_with('/') { root.clone() } else { format!("{root}/") };
            indexes.insert(prefix.clone(), index);
            prefixes.push(prefix);
        }
        Roots { prefixes, indexes, current: current as u64 }
    }

    /// Returns the absolute address of `file`, which is relative to the root with this index.
    pub(crate) fn address(&self, root: u64, file: &str) -> String {
        format!("{}{file}", self.prefix(root))
    }

    /// Converts `file`, a path relative to the running job's root, to a path relative to the root
    /// `alias.root`, which must also contain the file. With `--append`, a table can have nested
    /// roots: `a.jpg` in `/pets/cats/` is also `cats/a.jpg` in `/pets/`.
    pub(crate) fn rename(&self, file: &str, alias: &Alias) -> String {
        let address = self.address(self.current, file);
        let renamed = address.strip_prefix(self.prefix(alias.root));
        renamed.expect("the root of an alias contains its file").into()
    }

    /// Returns all names of the file at an absolute `address`: one for each of the table's dataset
    /// directories that contains it.
    pub(crate) fn aliases_of_address(&self, address: &[u8]) -> Vec<Alias> {
        let mut aliases = Vec::new();
        for end in 1..address.len() {
            if address[end - 1] != b'/' {
                continue;
            }
            // Every root is valid UTF-8, so no longer prefix can be a root either.
            let Ok(prefix) = str::from_utf8(&address[..end]) else { break };
            if let Some(&root) = self.indexes.get(prefix) {
                aliases.push(Alias { key: key_of(&address[end..]), root });
            }
        }
        aliases
    }

    /// Returns the hashed path of an input of the running job, or of its shard, relative to each of
    /// the table's roots that contains it. `file` is the row's `file` column. The result is empty
    /// if the table has only one root.
    pub(crate) fn aliases(&self, input: &Identity, file: &str) -> Vec<Alias> {
        // Most tables have one root, and searching for the path takes several hashes.
        if self.prefixes.len() < 2 {
            return Vec::new();
        }
        let Some(path) = find_path(input, file) else { return Vec::new() };
        self.aliases_of_address(&[self.prefix(self.current).as_bytes(), &path].concat())
    }

    /// Returns the root with this index and its final slash. An unknown index, which a forged part
    /// may contain, gives an empty string.
    fn prefix(&self, root: u64) -> &str {
        self.prefixes.get(root as usize).map_or("", String::as_str)
    }
}

fn key_of(path: &[u8]) -> [u64; 2] {
    Identity::new(IdentityKind::File, path).key
}

/// Recovers the path whose hash is `input.key` from `file`, the input's name in its row. The path
/// is all of `file`, or, for a member of a shard, the prefix that names the shard.
fn find_path(input: &Identity, file: &str) -> Option<Vec<u8>> {
    // Only the hash shows whether `\xe9` is part of the name, or stands for a byte.
    for name in [file.as_bytes().to_vec(), unescape(file)] {
        // A member's name may consist of thousands of separators, and each candidate costs a hash.
        let separators = (0..name.len()).filter(|at| matches!(name[*at], b'/' | b'#'));
        for end in std::iter::once(name.len()).chain(separators.take(SHARD_DEPTH_MAX)) {
            if key_of(&name[..end]) == input.key {
                return Some(name[..end].to_vec());
            }
        }
    }
    None
}

/// Restores the bytes of a name that are not valid UTF-8, which a row shows as in `\xe9`.
fn unescape(file: &str) -> Vec<u8> {
    let mut segments = file.split("\\x");
    let mut name = segments.next().unwrap_or_default().as_bytes().to_vec();
    for segment in segments {
        match segment.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) if !byte.is_ascii() => {
                name.push(byte);
                name.extend(segment[2..].bytes());
            }
            _ => name.extend(format!("\\x{segment}").bytes()),
        }
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the names that a row of a job over `/data/2025` has below each root.
    fn names(path: &[u8], file: &str) -> Vec<String> {
        let roots = ["/data/2025", "/", "/data/2025/may", "/data/2025/ma", "/data/2026"];
        let roots = Roots::new(&roots.map(String::from), 0);
        let aliases = roots.aliases(&Identity::new(IdentityKind::File, path), file);
        aliases.iter().map(|alias| roots.rename(file, alias)).collect()
    }

    #[test]
    fn a_file_has_a_name_below_each_root_that_contains_it() {
        let expected = ["data/2025/may/1.png", "may/1.png", "1.png"];
        assert_eq!(names(b"may/1.png", "may/1.png"), expected);
    }

    #[test]
    fn a_member_has_the_names_of_its_shard() {
        assert_eq!(names(b"may/0.tar", "may/0.tar/a/1.png")[2], "0.tar/a/1.png");
        assert_eq!(names(b"may/0.parquet", "may/0.parquet#7")[2], "0.parquet#7");
    }

    #[test]
    fn a_name_need_not_be_valid_utf_8() {
        for path in [&b"may/\xe9.png"[..], br"may/\xe9.png"] {
            let input = Identity::new(IdentityKind::File, path);
            assert_eq!(find_path(&input, r"may/\xe9.png").as_deref(), Some(path));
        }
    }

    #[test]
    fn a_strange_name_has_only_the_aliases_that_are_certain() {
        assert_eq!(names(b"may/1.png", "another name"), [""; 0]);
        assert_eq!(names(b"\xe9/\\x41/1.png", r"\xe9/\x41/1.png").len(), 2);
    }
}
