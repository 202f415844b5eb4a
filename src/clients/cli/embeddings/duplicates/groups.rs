//! Numbers the groups of duplicates, and chooses the image to keep of each.

use std::collections::BTreeMap;
use std::path::Path;

use dlc_evaluation::duplicates::{Duplicates, Nearest};
use dlc_types::source::patterns::compare_natural;

/// The groups of a table's rows. The rows of `--against` follow its own rows.
pub(super) struct Groups<'a> {
    pub(super) files: &'a [String],
    pub(super) own_rows: usize,
    /// The rows of each group, with the one to keep first. That is a row of `--against` if there is
    /// any, and no symbolic link, which would dangle without its target. Of the others it is the
    /// shortest name, because a copy's name usually has a suffix.
    pub(super) members: Vec<Vec<usize>>,
    /// The position in `members` of each row's group.
    pub(super) numbers: Vec<Option<usize>>,
    pub(super) nearest: Vec<Option<Nearest>>,
}

impl<'a> Groups<'a> {
    /// `directory` has the files of the table's own rows, if they are on this machine.
    pub(super) fn new(
        files: &'a [String],
        own_rows: usize,
        directory: Option<&Path>,
        found: Duplicates,
    ) -> Groups<'a> {
        let links = |row: usize| match directory {
            Some(directory) if row < own_rows => count_links(directory, &files[row]),
            _ => 0,
        };
        let mut by_root: BTreeMap<u32, Vec<usize>> = BTreeMap::new();
        for (row, root) in found.groups.iter().enumerate() {
            root.iter().for_each(|root| by_root.entry(*root).or_default().push(row));
        }
        let mut members = Vec::from_iter(by_root.into_values());
        for rows in &mut members {
            rows.sort_by_cached_key(|&row| {
                (row < own_rows, links(row), files[row].len(), &files[row])
            });
        }
        // The numbers must not depend on the order of the parts.
        members.sort_by(|a, b| compare_natural(files[a[0]].as_bytes(), files[b[0]].as_bytes()));
        let mut numbers = vec![None; files.len()];
        for (number, rows) in members.iter().enumerate() {
            rows.iter().for_each(|row| numbers[*row] = Some(number));
        }
        Groups { files, own_rows, members, numbers, nearest: found.nearest }
    }

    pub(super) fn is_kept(&self, row: usize) -> bool {
        self.numbers[row].is_none_or(|number| self.members[number][0] == row)
    }

    pub(super) fn count_duplicates(&self) -> usize {
        (0..self.own_rows).filter(|row| !self.is_kept(*row)).count()
    }

    /// Returns the table's own rows, in the natural order of their names.
    pub(super) fn rows_by_name(&self) -> Vec<usize> {
        let mut rows = Vec::from_iter(0..self.own_rows);
        rows.sort_by(|a, b| compare_natural(self.files[*a].as_bytes(), self.files[*b].as_bytes()));
        rows
    }
}

/// Counts the symbolic links on the way from `directory` to `file`.
fn count_links(directory: &Path, file: &str) -> usize {
    Path::new(file).ancestors().filter(|path| directory.join(path).is_symlink()).count()
}
