//! Finds the annotated image of each row: by its relative path, or else by a base name that only
//! one row and one annotated image have.

use super::annotations::{AnnotatedImage, Annotations};

/// The result of looking up a row's file in the annotations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pair {
    /// The row belongs to the annotated image with this index.
    Image(usize),
    /// Only the base name matches, and several rows or images have that base name.
    Ambiguous,
    Nothing,
}

/// An index of the annotated images by name. It takes 8 bytes per image, where hash maps would take
/// more than 100.
pub(super) struct Pairing<'a> {
    images: &'a [AnnotatedImage],
    /// The indexes of `images`, sorted by [`sort_key`].
    sorted: Vec<u32>,
    /// At the first position in `sorted` of each base name: the number of rows with that base name.
    rows: Vec<u32>,
}

impl<'a> Pairing<'a> {
    pub(super) fn new(Annotations { images, .. }: &'a Annotations) -> Pairing<'a> {
        let count = u32::try_from(images.len()).expect("the size of the annotations is limited");
        let mut sorted = Vec::from_iter(0..count);
        sorted.sort_unstable_by_key(|image| sort_key(&images[*image as usize].file));
        Pairing { images, sorted, rows: vec![0; images.len()] }
    }

    /// Records the `file` of a row. All rows must be recorded before the first [`Pairing::find`].
    pub(super) fn record(&mut self, file: &str) {
        if let Some(first) = self.find_base_name(base_name(file)) {
            self.rows[first] = self.rows[first].saturating_add(1);
        }
    }

    pub(super) fn find(&self, file: &str) -> Pair {
        let key = sort_key(file);
        if let Ok(position) = self.sorted.binary_search_by_key(&key, |image| self.key(*image)) {
            return Pair::Image(self.sorted[position] as usize);
        }
        let name = base_name(file);
        let Some(first) = self.find_base_name(name) else { return Pair::Nothing };
        if self.rows[first] != 1 || self.has_base_name(first + 1, name) {
            return Pair::Ambiguous;
        }
        Pair::Image(self.sorted[first] as usize)
    }

    /// Returns the first position in `sorted` of an image with this base `name`.
    fn find_base_name(&self, name: &str) -> Option<usize> {
        let first = self.sorted.partition_point(|image| self.key(*image) < (name, ""));
        self.has_base_name(first, name).then_some(first)
    }

    fn has_base_name(&self, position: usize, name: &str) -> bool {
        let image = self.sorted.get(position);
        image.is_some_and(|image| base_name(&self.images[*image as usize].file) == name)
    }

    fn key(&self, image: u32) -> (&'a str, &'a str) {
        sort_key(&self.images[image as usize].file)
    }
}

/// Orders paths by their base names first, so that paths with the same base name are adjacent.
fn sort_key(path: &str) -> (&str, &str) {
    (base_name(path), path)
}

/// Returns the last component of `path`. Accepts the backslashes of annotation tools on Windows.
fn base_name(path: &str) -> &str {
    path.rsplit(['/', '\\']).next().unwrap_or(path)
}
