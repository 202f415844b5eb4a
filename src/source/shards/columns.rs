//! Finds the column of a table that has the images or their addresses.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_PAD_INDIFFERENT;

use crate::content::ContentError;
use crate::image_files::is_image_header;
use crate::names::has_image_extension;

/// The column with the true labels.
pub(super) const LABEL_COLUMN: &str = "label";
/// The number of rows that decide.
pub(super) const SURVEY_ROWS: usize = 100;
/// The base64 text of an image's first bytes is this long.
const ENCODED_HEADER_BYTES: usize = 88;

/// What the first values of a column look like. The later ones are preferred.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Likeness {
    Other,
    Addresses,
    Images,
}

impl Likeness {
    /// Judges by the majority of the `values` that are not empty.
    pub(super) fn of<'a>(values: impl Iterator<Item = &'a [u8]>) -> Likeness {
        let values = values.filter(|value| !value.is_empty());
        let mut judged = Vec::from_iter(values.map(Likeness::of_value));
        judged.sort();
        judged.get(judged.len() / 2).copied().unwrap_or(Likeness::Other)
    }

    pub(super) fn of_value(value: &[u8]) -> Likeness {
        match str::from_utf8(value).map(str::trim) {
            _ if encoded_image(value).is_some() => Likeness::Images,
            Ok(text) if is_address(text) => Likeness::Addresses,
            Err(_) if is_image_header(value) => Likeness::Images,
            _ => Likeness::Other,
        }
    }
}

fn is_address(text: &str) -> bool {
    ["http://", "https://", "s3://"].iter().any(|scheme| text.starts_with(scheme))
        || has_image_extension(text.as_ref())
}

/// Returns the base64 part of `text`, if that is an image, with or without the start of a data URL.
fn encoded_image(text: &[u8]) -> Option<&[u8]> {
    let encoded = match text.strip_prefix(b"data:") {
        Some(rest) => &rest[rest.iter().position(|byte| *byte == b',')? + 1..],
        None => text,
    };
    let letters = encoded.iter().copied().filter(|byte| !byte.is_ascii_whitespace());
    let start = Vec::from_iter(letters.take(ENCODED_HEADER_BYTES));
    let header = STANDARD_PAD_INDIFFERENT.decode(&start).ok()?;
    (start.len() == ENCODED_HEADER_BYTES && is_image_header(&header)).then_some(encoded)
}

/// Decodes `text` if it is an image in base64. Whatever is wrong with it shows when it is decoded.
pub(super) fn decode_image(text: &[u8]) -> Option<Vec<u8>> {
    let mut letters = encoded_image(text)?.to_vec();
    letters.retain(|byte| !byte.is_ascii_whitespace());
    Some(STANDARD_PAD_INDIFFERENT.decode(&letters).unwrap_or(letters))
}

/// Returns the index of the one best of `columns`, which are those that can hold text or bytes.
pub(super) fn choose(columns: &[(String, Likeness)]) -> Result<usize, ContentError> {
    let best = columns.iter().map(|(_, likeness)| *likeness).max();
    let best = Vec::from_iter((0..columns.len()).filter(|index| Some(columns[*index].1) == best));
    match best[..] {
        [index] => Ok(index),
        _ => Err(ContentError::AmbiguousColumn(
            best.iter().map(|index| columns[*index].0.clone()).collect(),
        )),
    }
}

/// Returns the index of the column `name` among `names`.
pub(super) fn find(names: &[String], name: &str) -> Result<usize, ContentError> {
    let missing = || ContentError::MissingColumn { name: name.into(), found: names.to_vec() };
    names.iter().position(|candidate| candidate == name).ok_or_else(missing)
}
