//! The inputs of a *section*: a contiguous range of a shard that is read at once, and becomes one
//! page.
//!
//! A page is one message to the coordinator, so its inputs and its text are limited.

use dlc_rows::{Record, Value};
use dlc_types::source::kept::KeptType;
use dlc_types::source::listing::{ByteRange, PAGE_BYTES_MAX, PAGE_INPUTS_MAX};
use dlc_types::source::omissions::Skipped;
use serde::{Deserialize, Serialize};

use super::error::ShardError;

/// A section ends soon after this many bytes.
pub(super) const SECTION_BYTES: u64 = 64 << 20;
/// The target number of inputs that are listed from a shard at once.
pub(super) const SECTION_INPUTS: usize = 2_500;
/// The images that stay in memory from one section have at most this many bytes together.
pub(super) const HELD_BYTES_MAX: u64 = 256 << 20;
/// The kept values of one input have at most this many bytes.
pub(super) const KEPT_BYTES_MAX: usize = 1 << 20;
/// A name or an address has at most this many bytes.
pub(super) const NAME_BYTES_MAX: usize = 8 << 10;
/// The target size of the first range that is read from a shard. It is small so that work starts
/// soon.
pub(crate) const FIRST_SECTION_BYTES: u64 = 4 << 20;
const SECTION_BYTES_MIN: u64 = 64 << 10;
/// The maximum number of inputs in one line of JSON Lines. A page counts as full while it still has
/// room for this many inputs, so that its last line always fits.
pub(super) const SAMPLE_INPUTS_MAX: usize = 64;

/// Where a section begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    /// The byte offset in the shard, or the row number in a Parquet file.
    pub(super) offset: u64,
    /// How many bytes to read from this position. It is an estimate of what one section can hold,
    /// so that few bytes are fetched and then discarded.
    pub(super) budget: u64,
    /// The number of inputs before this position.
    pub(super) records: u64,
    /// The number of line breaks before this position, in a text list.
    pub(super) lines: u64,
}

impl Position {
    pub(super) const START: Position =
        Position { offset: 0, budget: FIRST_SECTION_BYTES, records: 0, lines: 0 };
}

/// An input in a shard.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Sample {
    pub(super) content: Content,
    /// The ground-truth label, if the shard has one for this input.
    pub(super) truth: Option<String>,
    /// The values of the kept columns, in the order of the selection.
    pub(super) kept: Vec<Value>,
}

impl Sample {
    /// Describes an input without a true label or kept values.
    pub(super) fn bare(content: Content) -> Sample {
        Sample { content, truth: None, kept: Vec::new() }
    }
}

/// An input's image or address, or the reason why it has neither.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Content {
    /// An image file in a tar archive.
    Member {
        name: String,
        range: ByteRange,
        /// The encoded image, or `None` if it was too large to stay in memory with the other
        /// images.
        image: Option<Vec<u8>>,
    },
    /// An image that is embedded in a row of a table.
    Row {
        row: u64,
        /// The image's index in the row's list, if the row has a list.
        element: Option<u32>,
        #[serde(with = "serde_bytes")]
        image: Vec<u8>,
    },
    /// A path, an S3 address or a URL, as it is written in a list.
    Address(String),
    /// An unusable input, which gets an error row.
    Invalid { name: Name, cause: String },
    /// A record that damage has made unusable, and that gets an error row. It may hide valid
    /// inputs, so the results that earlier runs have written for them must stay.
    Malformed { name: Name, cause: String },
}

/// What an input's name in the output's `file` column is made from.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Name {
    Member(String),
    Row(u64),
    /// The number of a row that holds a list of images, and the image's index in that list.
    Element(u64, u32),
    Address(String),
}

impl Name {
    pub(super) fn of_row(row: u64, element: Option<u32>) -> Name {
        element.map_or(Name::Row(row), |element| Name::Element(row, element))
    }
}

/// The inputs of one section.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Section {
    pub(super) samples: Vec<Sample>,
    /// The type of each kept column, or `None` if the shard lacks it. A format that has only text
    /// leaves this empty.
    pub(super) kept_types: Vec<Option<KeptType>>,
    pub(super) skipped: Skipped,
    /// The error that makes a part of the shard after `samples` unreadable, if any.
    pub(super) damage: Option<String>,
    /// Where the next range to read begins, or `None` at the end of the shard.
    pub(super) next: Option<Position>,
    /// Roughly how many bytes of the file, as it is stored, lie before `next`.
    pub(super) read_bytes: u64,
    /// Whether the shard is compressed, so that the ranges of members count decompressed bytes.
    pub(super) is_compressed: bool,
    /// The bytes that the samples' names, labels and kept values take in a page.
    text_bytes: usize,
    pub(super) image_bytes: u64,
}

impl Section {
    /// Returns a final section without inputs, for a shard that cannot be read because of `cause`.
    pub(super) fn lost(cause: impl ToString) -> Section {
        Section { damage: Some(cause.to_string()), ..Section::default() }
    }

    /// Adds an input, or an error in its place if its kept values are too large. `path_bytes` is
    /// the length of the shard's path.
    pub(super) fn push(&mut self, mut sample: Sample, path_bytes: usize) {
        let mut kept_bytes = Record::encode_values(&sample.kept).0.len();
        if kept_bytes > KEPT_BYTES_MAX || self.text_bytes + kept_bytes > 2 * PAGE_BYTES_MAX {
            let cause = format!("its kept values exceed {KEPT_BYTES_MAX} bytes: keep less");
            let content = Content::Invalid { name: sample.content.name(), cause };
            sample = Sample::bare(content);
            kept_bytes = 0;
        }
        let name_bytes = match sample.content.name() {
            Name::Member(name) => name.len(),
            Name::Row(_) | Name::Element(..) => 0,
            Name::Address(address) => 2 * address.len(),
        };
        let truth_bytes = sample.truth.as_ref().map_or(0, String::len);
        // A path or an address counts twice: in the input's name, and in its location.
        self.text_bytes += 2 * path_bytes + name_bytes + truth_bytes + kept_bytes;
        self.image_bytes += sample.content.image_bytes();
        self.samples.push(sample);
    }

    /// Returns whether this section has reached its limit on inputs, text or image bytes. It must
    /// then end, even if the next range has to read some bytes again.
    pub(super) fn is_full(&self) -> bool {
        self.samples.len() + SAMPLE_INPUTS_MAX + 1 >= PAGE_INPUTS_MAX
            || self.text_bytes >= PAGE_BYTES_MAX
            || self.image_bytes >= HELD_BYTES_MAX
    }

    /// Completes a section that began at `start`. `next` is the result of the scan: the offset of
    /// the next section, or the end of the shard, or an error.
    pub(super) fn finish(
        mut self,
        start: Position,
        next: Result<Option<u64>, ShardError>,
    ) -> Result<Section, ShardError> {
        match next {
            Ok(Some(end)) => self.continue_at(start, end),
            Ok(None) => {}
            Err(ShardError::Content(damage)) => self.damage = Some(damage.to_string()),
            Err(error) => return Err(error),
        }
        Ok(self)
    }

    /// Ends this section of the shard, which began at `start`, before the byte `end`. Estimates how
    /// many bytes the next section must read to get [`SECTION_INPUTS`] inputs of similar size.
    fn continue_at(&mut self, start: Position, end: u64) {
        let scaled = |wanted: usize, had: usize| {
            (end - start.offset).saturating_mul(wanted as u64) / had.max(1) as u64
        };
        let budget = scaled(SECTION_INPUTS, self.samples.len())
            .min(scaled(PAGE_BYTES_MAX * 3 / 4, self.text_bytes));
        let budget = budget.clamp(SECTION_BYTES_MIN, SECTION_BYTES);
        let records = start.records + self.samples.len() as u64;
        self.next = Some(Position { offset: end, budget, records, ..start });
    }
}

impl Content {
    pub(super) fn name(&self) -> Name {
        match self {
            Content::Member { name, .. } => Name::Member(name.clone()),
            Content::Row { row, element, .. } => Name::of_row(*row, *element),
            Content::Address(address) => Name::Address(address.clone()),
            Content::Invalid { name, .. } | Content::Malformed { name, .. } => name.clone(),
        }
    }

    pub(super) fn image_bytes(&self) -> u64 {
        match self {
            Content::Member { image: Some(image), .. } | Content::Row { image, .. } => {
                image.len() as u64
            }
            _ => 0,
        }
    }

    /// Parses `entry`, the path or URL in this `row` of a list. A malformed entry gives
    /// `Content::Invalid`.
    pub(super) fn of_entry(entry: &[u8], row: u64) -> Content {
        let cause = match str::from_utf8(entry) {
            Ok(text) if text.trim().is_empty() => "the entry is empty".into(),
            Ok(text) if text.contains('\0') => "the entry is no address: it has a NUL byte".into(),
            Ok(text) if text.len() <= NAME_BYTES_MAX => return Content::Address(text.into()),
            Ok(_) => format!("the entry is no address: it exceeds {NAME_BYTES_MAX} bytes"),
            Err(_) => "the entry is no address: it is not valid UTF-8".into(),
        };
        Content::Invalid { name: Name::Row(row), cause }
    }
}

/// Returns the trimmed `text` as a ground-truth label, or `None` if it is empty, too long, or has
/// several lines.
pub(super) fn truth(text: &str) -> Option<String> {
    let label = text.trim();
    let is_valid = (1..=dlc_types::outcome::TEXT_MAX).contains(&label.len());
    (is_valid && !label.contains('\n')).then(|| label.into())
}
