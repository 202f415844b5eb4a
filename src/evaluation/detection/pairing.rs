//! Finds the annotated image of each row: by its relative path, or else by a base name that only
//! one row and one annotated image have.

use std::collections::HashMap;

use super::annotations::Annotations;

/// The result of looking up a row's file in the annotations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pair {
    /// The row belongs to the annotated image with this index.
    Image(usize),
    /// Only the base name matches, and several rows or images have that base name.
    Ambiguous,
    Nothing,
}

/// The numbers of annotated images and of rows that share one base name.
struct BaseNameCounts {
    /// The index of the first annotated image with this base name.
    first_image: usize,
    images: u64,
    rows: u64,
}

/// An index of the annotated images by name.
pub(super) struct Pairing<'a> {
    by_path: HashMap<&'a str, usize>,
    by_base_name: HashMap<&'a str, BaseNameCounts>,
}

impl<'a> Pairing<'a> {
    pub(super) fn new(annotations: &'a Annotations) -> Pairing<'a> {
        let mut by_path = HashMap::with_capacity(annotations.images.len());
        let mut by_base_name = HashMap::with_capacity(annotations.images.len());
        for (index, image) in annotations.images.iter().enumerate() {
            by_path.insert(image.file.as_str(), index);
            let first = BaseNameCounts { first_image: index, images: 0, rows: 0 };
            by_base_name.entry(base_name(&image.file)).or_insert(first).images += 1;
        }
        Pairing { by_path, by_base_name }
    }

    /// Records the `file` of a row. All rows must be recorded before the first [`Pairing::find`].
    pub(super) fn record(&mut self, file: &str) {
        if let Some(counts) = self.by_base_name.get_mut(base_name(file)) {
            counts.rows += 1;
        }
    }

    pub(super) fn find(&self, file: &str) -> Pair {
        if let Some(image) = self.by_path.get(file) {
            return Pair::Image(*image);
        }
        match self.by_base_name.get(base_name(file)) {
            Some(BaseNameCounts { first_image, images: 1, rows: 1 }) => Pair::Image(*first_image),
            Some(_) => Pair::Ambiguous,
            None => Pair::Nothing,
        }
    }
}

/// Returns the last component of `path`. Accepts the backslashes of annotation tools on Windows.
fn base_name(path: &str) -> &str {
    path.rsplit(['/', '\\']).next().unwrap_or(path)
}
