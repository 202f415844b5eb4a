//! Finds the column of a table that has the images or their addresses.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_PAD_INDIFFERENT;
use dlc_types::source::address::{is_in_bucket, is_url};

use super::section::NAME_BYTES_MAX;
use crate::content::ContentError;
use crate::image_files::is_image_header;
use dlc_storage::names::has_image_extension;

/// The column with the true labels.
pub(super) const LABEL_COLUMN: &str = "label";
/// The number of rows that are examined to detect the input column.
pub(super) const SURVEY_ROWS: usize = 100;
/// How many bytes of a tar or JSON Lines file are searched for the kept columns. These formats have
/// no header that lists their columns.
pub(super) const SEARCHED_BYTES: u64 = 8 << 20;
/// The minimum size of a value that counts as an image. Shorter values are flags or keys, even if
/// an image could begin with them.
const IMAGE_BYTES_MIN: usize = 8;
/// The number of leading base64 characters that are decoded to look for an image signature.
const ENCODED_HEADER_BYTES: usize = 88;

/// The words in a column's name that suggest the main image, unlike `mask`, `depth` or `small`.
const IMAGE_WORDS: [&str; 21] = [
    "b64", "base64", "binary", "blob", "byte", "content", "data", "encoded", "file", "frame",
    "image", "img", "jpeg", "jpg", "photo", "picture", "pixel", "png", "raw", "rgb", "webp",
];
/// The usual endings of the name of a column of addresses.
const ADDRESS_WORDS: [&str; 13] = [
    "address", "file", "image", "img", "key", "link", "location", "name", "path", "photo", "src",
    "uri", "url",
];

/// What the first values of a column look like.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Likeness {
    Other,
    Addresses,
    Images,
}

impl Likeness {
    /// Classifies each of a column's non-empty `values` as an image, an address or neither, and
    /// returns the median class. If one class has a majority, it is the median.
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
            Err(_) if value.len() >= IMAGE_BYTES_MIN && is_image_header(value) => Likeness::Images,
            _ => Likeness::Other,
        }
    }
}

fn is_address(text: &str) -> bool {
    is_url(text)
        || is_in_bucket(text)
        || text.starts_with("file:/")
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

/// Decodes `text` if it begins like an image in base64. Invalid base64 is returned undecoded, so
/// that the image decoder reports the error.
pub(super) fn decode_image(text: &[u8]) -> Option<Vec<u8>> {
    let mut letters = encoded_image(text)?.to_vec();
    letters.retain(|byte| !byte.is_ascii_whitespace());
    Some(STANDARD_PAD_INDIFFERENT.decode(&letters).unwrap_or(letters))
}

/// Returns the index of the input column among `columns`, which all hold text or bytes. Fails if
/// the choice is ambiguous.
///
/// A column of images is preferred to columns of addresses only if its name suggests the main
/// image, like `jpg` beside `url` in the output of img2dataset. A column with another name may hold
/// the masks of the images that the addresses refer to.
pub(super) fn choose(columns: &[(String, Likeness)]) -> Result<usize, ContentError> {
    let at_least =
        |least| Vec::from_iter((0..columns.len()).filter(|index| columns[*index].1 >= least));
    if let [index] = at_least(Likeness::Images)[..]
        && is_name_of_images(&columns[index].0)
    {
        return Ok(index);
    }
    let mut candidates = at_least(Likeness::Addresses);
    if candidates.is_empty() {
        candidates = at_least(Likeness::Other);
    }
    match candidates[..] {
        [index] => Ok(index),
        _ => Err(ContentError::AmbiguousColumn(
            candidates.iter().map(|index| columns[*index].0.clone()).collect(),
        )),
    }
}

/// Chooses the input column like [`choose`], but for a format that cannot hold images.
pub(super) fn choose_addresses(columns: &[(String, Likeness)]) -> Result<usize, ContentError> {
    let index = choose(columns)?;
    match &columns[index] {
        (name, Likeness::Images) => {
            Err(ContentError::ImagesInText(name.chars().take(64).collect()))
        }
        (name, _) if name.len() > NAME_BYTES_MAX => Err(ContentError::AmbiguousHeader),
        _ => Ok(index),
    }
}

/// Returns whether every word of the column's `name` suggests the main image, as in `image_bytes`,
/// rather than a mask or a thumbnail.
fn is_name_of_images(name: &str) -> bool {
    let name = name.to_lowercase();
    name.split(['_', '-', '.', '/', ' '])
        .all(|word| IMAGE_WORDS.contains(&word.trim_end_matches('s')))
}

/// Returns whether `text` is a usual name for a column of addresses, and no address itself.
pub(super) fn is_name_of_addresses(text: &str) -> bool {
    let name = text.trim().to_lowercase();
    let ends_with = |word: &&str| name.ends_with(word) || name.ends_with(&format!("{word}s"));
    !name.contains('/') && ADDRESS_WORDS.iter().any(ends_with)
}

/// Returns whether the column `label` of a table with these `columns` holds predictions, and not
/// true labels. A classifier, a detector in CSV and a prompt all write such a column.
pub(super) fn has_predictions(columns: &[impl AsRef<str>]) -> bool {
    let columns = Vec::from_iter(columns.iter().map(AsRef::as_ref));
    let position = |name: &str| columns.iter().position(|column| *column == name);
    // The counts of tokens follow the answers. A kept `label` comes after them.
    let is_answer = position(LABEL_COLUMN).is_some_and(|at| Some(at) < position("input_tokens"));
    is_of_classifier(&columns)
        || columns.windows(3).any(|names| names == [LABEL_COLUMN, "confidence", "x0"])
        || is_answer && position("error").is_some()
}

/// Returns whether a table with these `columns` is a classifier's table of results.
///
/// The order decides, because `--keep` can copy a true `label` into any table. Predictions directly
/// follow `file`, and come before `error`.
pub fn is_of_classifier(columns: &[&str]) -> bool {
    let Some(error) = columns.iter().position(|name| *name == "error") else { return false };
    let (before, after) = columns.split_at(error);
    // If `file` is the index of a frame, then pandas writes it last.
    if after.contains(&"file") {
        return before.starts_with(&[LABEL_COLUMN, "confidence"]);
    }
    before.windows(3).any(|names| names == ["file", LABEL_COLUMN, "confidence"])
}

/// Returns the index of the column `name` among `names`.
pub(super) fn find(names: &[String], name: &str) -> Result<usize, ContentError> {
    let missing = || ContentError::MissingColumn { name: name.into(), found: names.to_vec() };
    names.iter().position(|candidate| candidate == name).ok_or_else(missing)
}
