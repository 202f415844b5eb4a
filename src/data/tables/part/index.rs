//! The index of a [part](crate::part), which says for each row which input it belongs to.

use std::fmt;
use std::marker::PhantomData;
use std::num::NonZero;
use std::ops::Range;

use dlc_types::encoding::stored::since;
use dlc_types::job::OutputSpec;
use dlc_types::model::ModelRecord;
use dlc_types::outcome::{DECODER_VERSION, Outcome, RESULT_BYTES_MAX, TEXT_MAX};
use dlc_types::parts::{Identity, IdentityKind, SourceColumns, hash};
use dlc_types::row::Row;
use dlc_types::source::omissions::Tally;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::environment::Encoder;
use crate::part::footer::FooterDigest;

/// The maximum number of rows in a valid part.
const ROWS_MAX: u64 = 1 << 20;

/// Whether a set of rows has no embeddings, embeddings of one length, or of several lengths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Lengths {
    #[default]
    None,
    Equal(u32),
    Mixed,
}

impl Lengths {
    /// Returns the lengths of the embeddings in `rows`, which have the columns of `output`.
    pub(crate) fn of(encoder: &dyn Encoder, output: &OutputSpec, rows: &[Row]) -> Lengths {
        let lengths = rows.iter().filter_map(|row| encoder.embedding_length(output, row));
        lengths.map(Lengths::Equal).fold(Lengths::None, Lengths::merge)
    }

    pub(crate) fn merge(self, other: Lengths) -> Lengths {
        match (self, other) {
            (Lengths::None, known) | (known, Lengths::None) => known,
            _ if self == other => self,
            _ => Lengths::Mixed,
        }
    }

    pub(crate) fn common(self) -> Option<u32> {
        if let Lengths::Equal(length) = self { Some(length) } else { None }
    }
}

/// Identifies a shard in a table across its revisions: the hash of its path, and the index of its
/// root.
pub(crate) type ShardId = ([u64; 2], u64);

/// One row, or the rows of consecutive members of a shard (run-length encoding).
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Span {
    /// Identifies the input of the first row, and the version of that input.
    pub(crate) first: Identity,
    pub(crate) rows: u32,
    pub(crate) is_error: bool,
    /// If the rows are [`Outcome::Undecodable`], the [`DECODER_VERSION`] that rejected their
    /// images.
    #[serde(deserialize_with = "since::<3, _, _>")]
    pub(crate) refused_by: Option<NonZero<u16>>,
    /// Whether these are *unread rows*: error rows of inputs that could not be read. A failure to
    /// read says nothing about an image, so such a row never replaces a result.
    #[serde(deserialize_with = "since::<5, _, _>")]
    pub(crate) is_unread: bool,
    /// Whether these unread rows are [updates](Row::is_update).
    #[serde(deserialize_with = "since::<6, _, _>")]
    pub(crate) is_update: bool,
}

impl Span {
    fn of(row: &Row) -> Span {
        let refused_by = match row.outcome {
            Outcome::Undecodable(_) => NonZero::new(DECODER_VERSION),
            _ => None,
        };
        let is_error = row.outcome.is_error();
        let is_unread = matches!(row.outcome, Outcome::Unread(_));
        let is_update = row.is_update();
        Span { first: identity_of(row), rows: 1, is_error, refused_by, is_unread, is_update }
    }

    /// Returns the outcome of one of these error rows, whose column `error` has this `reason`.
    pub(crate) fn error(&self, reason: String) -> Outcome {
        if self.is_unread {
            Outcome::Unread(reason)
        } else if self.is_undecodable() {
            Outcome::Undecodable(reason)
        } else {
            Outcome::Error(reason)
        }
    }

    /// Returns whether the current decoder version has rejected these images, so that a retry would
    /// fail again.
    pub(crate) fn is_undecodable(&self) -> bool {
        self.refused_by == NonZero::new(DECODER_VERSION)
    }

    /// Returns whether the rows are results, or errors that a new attempt would only repeat.
    pub(crate) fn is_lasting(&self) -> bool {
        !self.is_error || self.is_undecodable()
    }

    pub(crate) fn serials(&self) -> Range<u64> {
        let first = self.first.serial();
        first..first + u64::from(self.rows)
    }

    /// Returns the identity of the row that is `offset` rows after the first.
    pub(crate) fn identity(&self, offset: u32) -> Identity {
        Identity { number: self.first.number + u64::from(offset), ..self.first }
    }

    /// Returns the shard that the rows come from, if they are members or invalid records of a
    /// shard.
    pub(crate) fn shard(&self) -> Option<ShardId> {
        match self.first.kind {
            IdentityKind::Member | IdentityKind::LastMember | IdentityKind::Invalid => {
                Some((self.first.key, self.first.root_index()))
            }
            _ => None,
        }
    }

    fn is_continued_by(&self, next: &Span) -> bool {
        self.first.kind.is_member()
            && self.identity(self.rows) == next.first
            && self.is_error == next.is_error
            && self.refused_by == next.refused_by
            && self.is_unread == next.is_unread
    }
}

/// The metadata at the start of a part: the input and the ground-truth label of each row, and
/// statistics that a writer can read without decoding Parquet.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PartIndex {
    pub(crate) columns: SourceColumns,
    pub(crate) lengths: Lengths,
    /// The embedding length that the part's schema declares. See
    /// [`TableLayout::embedding_length`](crate::TableLayout::embedding_length).
    pub(crate) declared_length: Option<u32>,
    /// The size of the part's rows in memory, in bytes.
    pub(crate) row_bytes: u32,
    pub(crate) errors: Tally,
    #[serde(deserialize_with = "per_row")]
    pub(crate) spans: Vec<Span>,
    /// For each row that comes from a shard, a hash of the shard's id and the row's column `file`.
    #[serde(deserialize_with = "per_row")]
    pub(crate) names: Vec<u64>,
    /// The ground-truth label of each row. Empty if no row has such a label.
    #[serde(deserialize_with = "per_row")]
    pub(crate) truths: Vec<Option<String>>,
    /// The model that has computed all rows, if it is known. See
    /// [`TableLayout::model_record`](crate::TableLayout::model_record).
    #[serde(deserialize_with = "since::<4, _, _>")]
    pub(crate) model_record: Option<ModelRecord>,
    /// The digest of the file's footer, if it is known.
    #[serde(deserialize_with = "since::<4, _, _>")]
    pub(crate) footer: Option<FooterDigest>,
    /// Whether the part needs an [upgrade](crate::migrations::Upgrade) before its rows are looked
    /// up.
    #[serde(skip)]
    pub(crate) is_incomplete: bool,
}

/// The fields of a [`PartIndex`] before its lists with an element per row.
pub(crate) type IndexStart = (SourceColumns, Lengths, Option<u32>, u32, Tally);

/// Deserializes a list with at most one element per row. A limit on the encoded size is not enough,
/// because an element of one byte can take 24 bytes in memory.
pub(crate) fn per_row<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    deserializer.deserialize_seq(PerRow(PhantomData))
}

struct PerRow<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for PerRow<T> {
    type Value = Vec<T>;

    fn expecting(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        write!(formatter, "at most {ROWS_MAX} elements")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Vec<T>, A::Error> {
        let mut list = Vec::new();
        while let Some(element) = elements.next_element()? {
            if list.len() as u64 == ROWS_MAX {
                return Err(A::Error::invalid_length(list.len() + 1, &self));
            }
            list.push(element);
        }
        Ok(list)
    }
}

/// Returns what identifies the input of `row` across jobs. The row must come from a job with `--out
/// DIR/`.
pub(crate) fn identity_of(row: &Row) -> Identity {
    row.identity.expect("the rows of a job with a table have identities")
}

impl PartIndex {
    /// Indexes `rows`, whose embeddings have these `lengths`.
    pub(crate) fn new(rows: &[Row], columns: SourceColumns, lengths: Lengths) -> PartIndex {
        let mut index = PartIndex { columns, lengths, ..PartIndex::default() };
        for row in rows {
            let span = Span::of(row);
            index.names.extend(span.shard().map(|shard| hash(&(shard, &row.file))));
            index.row_bytes = index.row_bytes.saturating_add(row.bytes() as u32);
            if let Err(cause) = row.outcome.row() {
                // `Tally::add` redacts the name: it appears in messages, and a URL may be signed.
                index.errors.add(cause, &row.file);
            }
            match index.spans.last_mut() {
                Some(last) if last.is_continued_by(&span) => last.rows += 1,
                _ => index.spans.push(span),
            }
        }
        if rows.iter().any(|row| row.truth.is_some()) {
            index.truths = rows.iter().map(|row| row.truth.clone()).collect();
        }
        index
    }

    pub(crate) fn rows(&self) -> u64 {
        self.spans.iter().map(|span| u64::from(span.rows)).sum()
    }

    /// Iterates over the spans of rows that come from shards, each with the hashes of its names.
    pub(crate) fn named_spans(&self) -> impl Iterator<Item = (&Span, &[u64])> {
        let mut names = &self.names[..];
        let spans = self.spans.iter().filter(|span| span.shard().is_some());
        spans.map_while(move |span| Some((span, names.split_off(..span.rows as usize)?)))
    }

    /// Returns whether dlc could have written this index. A forged index must not overflow a
    /// serial, or put arbitrary amounts of data into the log or into later parts.
    pub(crate) fn is_plausible(&self) -> bool {
        // For a member, `number` is its position in the shard. `Identity::serial` adds a hash of
        // the shard between 2^63 and 2^63 + 2^62, so a position below 2^60 cannot overflow. For any
        // other row, `number` is the serial itself, which must be below the members' serials.
        let is_valid = |Span { first, rows, .. }: &Span| match first.kind {
            IdentityKind::Member | IdentityKind::LastMember => *rows > 0 && first.number < 1 << 60,
            IdentityKind::Shard => false,
            _ => *rows == 1 && first.number < 1 << 63,
        };
        self.spans.iter().all(is_valid)
            && self.rows() <= ROWS_MAX
            && self.errors.is_plausible(ROWS_MAX)
            && self.model_record.iter().all(ModelRecord::is_plausible)
            && self.columns.input.iter().all(|name| name.len() <= TEXT_MAX)
            && self.lengths.common().is_none_or(|length| length as usize <= RESULT_BYTES_MAX)
    }
}
