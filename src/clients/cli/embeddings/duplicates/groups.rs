//! Numbers the groups of duplicates, and chooses the image to keep of each.

use std::collections::{BTreeMap, HashSet};

use dlc_evaluation::duplicates::{Duplicates, Nearest};
use dlc_types::source::patterns::compare_natural;

use super::places::Places;

/// The groups of a table's rows. The rows of `--against` follow its own rows.
pub(super) struct Groups<'a> {
    pub(super) files: &'a [String],
    pub(super) own_rows: usize,
    /// The rows of each group, with the one to keep first. They are sorted by three keys: a row
    /// of `--against` comes first, then the best [`Place`](super::places::Place), and then the
    /// shortest name, because a copy's name usually has a suffix.
    pub(super) members: Vec<Vec<usize>>,
    /// The rows that may name the same file as the first of their group, and are thus kept too.
    pub(super) aliases: HashSet<usize>,
    /// The position in `members` of each row's group.
    pub(super) numbers: Vec<Option<usize>>,
    pub(super) nearest: Vec<Option<Nearest>>,
}

impl<'a> Groups<'a> {
    pub(super) fn new(
        files: &'a [String],
        own_rows: usize,
        places: &Places,
        found: Duplicates,
    ) -> Groups<'a> {
        let mut by_root: BTreeMap<u32, Vec<usize>> = BTreeMap::new();
        for (row, root) in found.groups.iter().enumerate() {
            root.iter().for_each(|root| by_root.entry(*root).or_default().push(row));
        }
        let mut members = Vec::from_iter(by_root.into_values());
        let mut aliases = HashSet::new();
        for rows in &mut members {
            rows.sort_by_key(|&row| {
                (row < own_rows, places.of(row), files[row].len(), &files[row])
            });
            aliases.extend(rows[1..].iter().filter(|row| places.may_be_one_file(rows[0], **row)));
        }
        // The numbers must not depend on the order of the parts.
        members.sort_by(|a, b| compare_natural(files[a[0]].as_bytes(), files[b[0]].as_bytes()));
        let mut numbers = vec![None; files.len()];
        for (number, rows) in members.iter().enumerate() {
            rows.iter().for_each(|row| numbers[*row] = Some(number));
        }
        Groups { files, own_rows, members, aliases, numbers, nearest: found.nearest }
    }

    pub(super) fn is_kept(&self, row: usize) -> bool {
        self.numbers[row].is_none_or(|number| self.members[number][0] == row)
            || self.aliases.contains(&row)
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
