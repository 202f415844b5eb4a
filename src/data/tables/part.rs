//! The file format of a *part*: a Parquet file with some rows of a job, and their [`PartIndex`].
//!
//! A job with `--out DIR/` stores its parts in its destination, as a table. Other jobs store their
//! parts in SDFS.
//!
//! The index lies between the magic number and the first row group, where Parquet readers do not
//! look. So a part and its index appear atomically, and reading the index needs no Parquet decoder.
//!
//! | bytes | content |
//! |---|---|
//! | 4 | `PAR1` |
//! | 8 | `dlcpart`, or `dlcrows` for a [`StoredIndex`], and the version of this format |
//! | 8 | the size of the file |
//! | 32 | the BLAKE3 digest of the rest of the file |
//! | 8 | the size of the index |
//! | 32 | the BLAKE3 digest of the index |
//! | any | the index, and then the rest of the Parquet file |
//!
//! The *head* of a part is everything up to the end of its index. The head contains the digest of
//! the rest, so the digest of the head covers the whole file. The index of a table's part also has
//! a digest of the Parquet footer alone, which can thus be verified without reading the rows.

pub(crate) mod footer;
pub(crate) mod index;
pub(crate) mod part_reader;
pub(crate) mod stored_index;

use crate::migrations::{self, PartIndexV1};
use dlc_types::encoding::stored::decode_untrusted;
use dlc_types::job::OutputSpec;
use dlc_types::model::ModelRecord;
use dlc_types::outcome::Outcome;
use dlc_types::part_format::{PART_BYTES, PartFormat};
use dlc_types::parts::Identity;
use dlc_types::parts::SourceColumns;
use dlc_types::row::Row;
use dlc_types::{Digest, decode, encode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::footer::FooterDigest;
pub use self::index::PartIndex;
use self::index::{IndexStart, Lengths};
use self::part_reader::PartReader;
pub use self::stored_index::StoredIndex;
use crate::environment::{Cause, Encoder, StorageError, TableLayout};

/// The maximum size of a part, in bytes.
pub const PART_BYTES_MAX: u64 = 512 << 20;
// A full part must be readable, even if its last task was large and its rows grow in Parquet.
const _: () = assert!(4 * PART_BYTES <= PART_BYTES_MAX);
/// The maximum size of an index, in bytes. A full part with the longest labels needs 105 MiB.
const INDEX_BYTES_MAX: usize = 128 << 20;
/// The maximum size of an [`IndexStart`], whose column types take several times that in memory.
const INDEX_START_BYTES_MAX: usize = 4 << 20;
const MAGIC: [u8; 8] = *b"dlcpart6";
/// dlc's own magic number for a part in SDFS, which has a [`StoredIndex`].
const STORED_MAGIC: [u8; 8] = *b"dlcrows3";
/// The offset of the header, which follows Parquet's `PAR1`.
const HEADER_START: usize = 4;
/// The offset of the index, which follows the 88 bytes of the encoded header.
const INDEX_START: usize = HEADER_START + 88;

/// Why a file is not the part that was written. Each message can follow "because".
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DamagedPart {
    /// The file does not begin with the header that dlc gives its parts.
    #[error("it has no index, as if it had been truncated, or rewritten by another program")]
    NoIndex,
    /// The file's size or content does not match its header.
    #[error("it was truncated or changed")]
    Changed,
}

#[derive(Serialize, Deserialize)]
struct Header {
    magic: [u8; 8],
    file_bytes: u64,
    rest_digest: [u8; 32],
    index_bytes: u64,
    index_digest: [u8; 32],
}

impl Header {
    /// Parses the header in `start`, the first bytes of a file of any size.
    fn of_start(start: &[u8]) -> Result<Header, DamagedPart> {
        let header = start.get(HEADER_START..INDEX_START).and_then(|bytes| decode(bytes).ok());
        let header: Header = header.ok_or(DamagedPart::NoIndex)?;
        let is_of_table =
            header.magic.starts_with(b"dlcpart") && migrations::is_known_version(header.version());
        if !is_of_table && header.magic != STORED_MAGIC {
            return Err(DamagedPart::NoIndex);
        }
        // Anyone may have written the file, and these sizes decide how much of it is read.
        let room = header.file_bytes.saturating_sub(INDEX_START as u64);
        let is_valid = header.file_bytes <= PART_BYTES_MAX
            && (1..=room.min(INDEX_BYTES_MAX as u64)).contains(&header.index_bytes);
        if is_valid { Ok(header) } else { Err(DamagedPart::Changed) }
    }

    /// Parses the header in `start`, the first bytes of a file whose size is `file_bytes`.
    fn parse(start: &[u8], file_bytes: u64) -> Result<Header, DamagedPart> {
        let header = Header::of_start(start)?;
        if header.file_bytes == file_bytes { Ok(header) } else { Err(DamagedPart::Changed) }
    }

    /// Parses the header of a whole `file`, and verifies the data after the index. Returns the
    /// header and the bytes of the index.
    fn of_file(file: &[u8]) -> Result<(Header, &[u8]), DamagedPart> {
        let header = Header::parse(file, file.len() as u64)?;
        let (index, rest) = file[INDEX_START..].split_at(header.index_bytes as usize);
        if Digest::of(rest).0 != header.rest_digest {
            return Err(DamagedPart::Changed);
        }
        Ok((header, index))
    }

    fn decode_index<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, DamagedPart> {
        if Digest::of(bytes).0 != self.index_digest {
            return Err(DamagedPart::Changed);
        }
        match decode_untrusted::<T, INDEX_BYTES_MAX>(self.version(), bytes) {
            Ok((index, size)) if size == bytes.len() => Ok(index),
            _ => Err(DamagedPart::Changed),
        }
    }

    /// Returns the version of the index's layout, which is the last digit of the magic number.
    fn version(&self) -> u8 {
        let [.., digit] = self.magic;
        digit.wrapping_sub(b'0')
    }

    /// Checks that the first fields of an index, which are `Start`, are small enough to decode.
    fn check_start<Start: DeserializeOwned>(&self, bytes: &[u8]) -> Result<(), DamagedPart> {
        let start = decode_untrusted::<Start, INDEX_START_BYTES_MAX>(self.version(), bytes);
        start.map(drop).or(Err(DamagedPart::Changed))
    }

    /// Parses the index of a part of a table. The parts of a job without `--out DIR/` have another
    /// kind of index, and are rejected.
    fn parse_index(&self, bytes: &[u8]) -> Result<PartIndex, DamagedPart> {
        if self.magic == STORED_MAGIC {
            return Err(DamagedPart::NoIndex);
        }
        let mut index: PartIndex = if self.version() == 1 {
            self.check_start::<(SourceColumns, Lengths)>(bytes)?;
            self.decode_index::<PartIndexV1>(bytes)?.into()
        } else {
            self.check_start::<IndexStart>(bytes)?;
            self.decode_index(bytes)?
        };
        if !index.is_plausible() {
            return Err(DamagedPart::Changed);
        }
        migrations::revise_urls(&mut index, self.version());
        Ok(index)
    }
}

/// Encodes `rows`, which are in input order, as a part of a job with this `format`.
///
/// # Errors
/// As for [`Encoder::encode`].
pub fn encode_part(
    encoder: &dyn Encoder,
    format: &PartFormat,
    rows: &[Row],
) -> Result<Vec<u8>, Cause> {
    let PartFormat { model, model_record, output, table } = format;
    let model_record = model_record.as_deref();
    let Some(table) = table else {
        let mut rows = rows.to_vec();
        let index = encode(&StoredIndex::take_from(&mut rows));
        let output = &without_kept(output);
        let layout = TableLayout { model, model_record, output, embedding_length: None };
        let mut file = encode_rows(encoder, layout, index.len(), &rows)?;
        write_head(&mut file, STORED_MAGIC, &index);
        return Ok(file);
    };
    // The schema declares the embedding length that these rows have in common. If the parts'
    // schemas turn out to differ, the writer rewrites them to match when it closes the table.
    let lengths = Lengths::of(encoder, output, rows);
    let embedding_length =
        if lengths == Lengths::None { table.embedding_length } else { lengths.common() };
    let columns = SourceColumns { input: table.input_column.clone(), kept: output.kept.clone() };
    let layout = TableLayout { model, model_record, output, embedding_length };
    PartIndex::new(rows, columns, lengths).encode_file(encoder, layout, rows)
}

/// Returns the rows of a part of a job with this `output`, from a table or from SDFS.
/// `decode_parquet` gets the columns that the file should have, and the file.
///
/// # Errors
/// Any byte of `file` is not as it was written, or `decode_parquet` fails.
pub fn decode_part<E: From<DamagedPart>>(
    file: Vec<u8>,
    output: &OutputSpec,
    decode_parquet: impl FnOnce(&OutputSpec, Vec<u8>) -> Result<Vec<Row>, E>,
) -> Result<Vec<Row>, E> {
    let (header, index) = Header::of_file(&file)?;
    if header.magic == STORED_MAGIC {
        let index: StoredIndex = header.decode_index(index)?;
        let rows = decode_parquet(&without_kept(output), file)?;
        return Ok(index.complete(rows).ok_or(DamagedPart::Changed)?);
    }
    let index = header.parse_index(index)?;
    Ok(index.complete(decode_parquet(output, file)?)?)
}

/// Returns the model that has computed the rows of a part of a table, if it is known.
///
/// # Errors
/// The header or the index of `file` is not as it was written.
pub fn read_model_record(file: &[u8]) -> Result<Option<ModelRecord>, DamagedPart> {
    Ok(PartIndex::of_head(head_of(file)?, file.len() as u64)?.model_record)
}

/// Returns the bytes up to the end of the index, of a `file` that [`encode_part`] has made.
pub(crate) fn head_of(file: &[u8]) -> Result<&[u8], DamagedPart> {
    let header = Header::parse(file, file.len() as u64)?;
    Ok(&file[..INDEX_START + header.index_bytes as usize])
}

/// Returns `output` without its kept columns.
fn without_kept(output: &OutputSpec) -> OutputSpec {
    OutputSpec { kept: Vec::new(), ..output.clone() }
}

/// Encodes `rows` as a Parquet file that has room for a header, and for an index of `index_bytes`.
/// Parquet has absolute offsets, so that room is reserved first and filled in last.
fn encode_rows(
    encoder: &dyn Encoder,
    layout: TableLayout,
    index_bytes: usize,
    rows: &[Row],
) -> Result<Vec<u8>, Cause> {
    if index_bytes > INDEX_BYTES_MAX {
        return Err(format!("a part's index would exceed {} MiB", INDEX_BYTES_MAX >> 20).into());
    }
    let file = encoder.encode(layout, &vec![0; INDEX_START - HEADER_START + index_bytes], rows)?;
    if file.len() as u64 > PART_BYTES_MAX {
        return Err(format!("a part would exceed {} MiB", PART_BYTES_MAX >> 20).into());
    }
    Ok(file)
}

/// Fills in the header and the `index` of a `file` from [`encode_rows`].
fn write_head(file: &mut [u8], magic: [u8; 8], index: &[u8]) {
    let index_end = INDEX_START + index.len();
    let header = Header {
        magic,
        file_bytes: file.len() as u64,
        rest_digest: Digest::of(&file[index_end..]).0,
        index_bytes: index.len() as u64,
        index_digest: Digest::of(index).0,
    };
    file[HEADER_START..INDEX_START].copy_from_slice(&encode(&header));
    file[INDEX_START..index_end].copy_from_slice(index);
}

/// Returns the size of the index of the part that begins with `start`, or 0 if it has no index.
pub(crate) fn announced_index_bytes(start: &[u8]) -> u64 {
    Header::of_start(start).map_or(0, |header| header.index_bytes)
}

impl PartIndex {
    /// Returns the index of a whole `file`.
    ///
    /// # Errors
    /// The file is not a part of a table, or was changed after it was written.
    pub fn of_file(file: &[u8]) -> Result<PartIndex, DamagedPart> {
        let (header, index) = Header::of_file(file)?;
        header.parse_index(index)
    }

    /// Parses the index in `head`, the bytes up to the end of the index in a file of `file_bytes`.
    pub(crate) fn of_head(head: &[u8], file_bytes: u64) -> Result<PartIndex, DamagedPart> {
        Header::parse(head, file_bytes)?.parse_index(&head[INDEX_START..])
    }

    /// Iterates over the identity of each row's input, and its true label.
    pub fn into_inputs(self) -> impl Iterator<Item = (Identity, Option<String>)> {
        let mut truths = self.truths.into_iter();
        let spans = self.spans.into_iter();
        let identities = spans.flat_map(|span| (0..span.rows).map(move |at| span.identity(at)));
        identities.map(move |identity| (identity, truths.next().flatten()))
    }

    /// Adds the inputs' identities and the true labels to the decoded `rows` of its part.
    ///
    /// # Errors
    /// The number of `rows` differs from the number in the index.
    pub fn complete(self, mut rows: Vec<Row>) -> Result<Vec<Row>, DamagedPart> {
        if rows.len() as u64 != self.rows() {
            return Err(DamagedPart::Changed);
        }
        let mut truths = self.truths.into_iter();
        let places = self.spans.iter().flat_map(|span| (0..span.rows).map(move |at| (span, at)));
        for (row, (span, offset)) in rows.iter_mut().zip(places) {
            // Only the index records the kind of an error.
            if let Outcome::Error(reason) = &mut row.outcome {
                row.outcome = span.error(std::mem::take(reason));
            }
            row.identity = Some(span.identity(offset));
            row.truth = truths.next().flatten();
        }
        Ok(rows)
    }

    /// Reads only the index of `part`, and checks the size of the file.
    pub(crate) fn read(part: &PartReader) -> Result<Result<PartIndex, DamagedPart>, StorageError> {
        let header = match Header::parse(part.start(), part.file_bytes()) {
            Ok(header) => header,
            Err(damage) => return Ok(Err(damage)),
        };
        let start = INDEX_START as u64;
        Ok(header.parse_index(&part.read(start, start + header.index_bytes)?))
    }

    /// Encodes `rows` as a part, and embeds this index before the rows.
    pub(crate) fn encode_file(
        &mut self,
        encoder: &dyn Encoder,
        layout: TableLayout,
        rows: &[Row],
    ) -> Result<Vec<u8>, Cause> {
        self.declared_length = layout.embedding_length;
        self.model_record = layout.model_record.cloned();
        // The placeholder has the same size as the footer's digest.
        self.footer = Some(FooterDigest::default());
        let mut file = encode_rows(encoder, layout, encode(self).len(), rows)?;
        self.footer = Some(FooterDigest::of(&file));
        write_head(&mut file, MAGIC, &encode(self));
        Ok(file)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use dlc_types::model::ModelKey;
    use dlc_types::parts::{Identity, IdentityKind};
    use dlc_types::source::kept::{KeptColumn, KeptType};
    use dlc_types::source::listing::{ListedFile, Locator};

    use super::*;

    const FILE_BYTES: u64 = PART_BYTES_MAX;

    /// Returns a header that announces `index_bytes` and has the digest of `index`, and `index`.
    pub(crate) fn forge_head(index: &PartIndex, index_bytes: Option<u64>) -> Vec<u8> {
        let index = encode(index);
        let header = Header {
            magic: MAGIC,
            file_bytes: FILE_BYTES,
            rest_digest: [0; 32],
            index_bytes: index_bytes.unwrap_or(index.len() as u64),
            index_digest: Digest::of(&index).0,
        };
        [&b"PAR1"[..], &encode(&header), &index].concat()
    }

    #[test]
    fn a_url_in_a_migrated_index_matches_its_next_signature() {
        let identity = |signature: &str, truth: &str| {
            let url = format!("https://host/a.jpg?X-Amz-Signature={signature}");
            let file = ListedFile::new(url.clone(), Ok(Locator::Address(url.as_str().into())));
            ListedFile { truth: Some(truth.into()), ..file }.entry_identity(&url)
        };
        // The stored revision is a hash of the whole URL.
        let rows = ["cat", "dog"].map(|truth| Row {
            index: 0,
            file: String::new(),
            truth: Some(truth.into()),
            kept: None,
            outcome: Outcome::Error(String::new()),
            identity: Some(Identity { revision: 7, ..identity("monday", truth) }),
        });
        let mut index = PartIndex::new(&rows, SourceColumns::default(), Lengths::None);
        migrations::revise_urls(&mut index, 4);
        let revised = Vec::from_iter(index.spans.iter().map(|span| span.first));
        assert_eq!(revised, [identity("tuesday", "cat"), identity("tuesday", "dog")]);
        assert_ne!(revised[0].revision, revised[1].revision);
    }

    #[test]
    fn a_forged_index_cannot_take_much_memory() {
        let accepts = |index| PartIndex::of_head(&forge_head(&index, None), FILE_BYTES).is_ok();
        let with_truths = |count| PartIndex { truths: vec![None; count], ..PartIndex::default() };
        assert!(accepts(with_truths(200_000)));
        assert!(!accepts(with_truths((1 << 20) + 1)));

        let with_columns = |count| {
            let column = KeptColumn { kind: KeptType::Text, ..KeptColumn::new(&"c".repeat(100)) };
            let columns = SourceColumns { input: None, kept: vec![column; count] };
            PartIndex { columns, ..PartIndex::default() }
        };
        assert!(accepts(with_columns(10_000)));
        assert!(!accepts(with_columns(40_000)));

        // The header decides how much is read.
        let announces = |bytes| {
            Header::parse(&forge_head(&PartIndex::default(), Some(bytes)), FILE_BYTES).is_ok()
        };
        assert!(announces(110 << 20));
        assert!(!announces(200 << 20));
    }

    #[test]
    fn an_index_that_does_not_fit_its_part_is_refused() {
        let row = |kind| Row {
            index: 0,
            file: String::new(),
            truth: None,
            kept: None,
            outcome: Outcome::Error(String::new()),
            identity: Some(Identity { number: 1, ..Identity::new(kind, b"a") }),
        };
        let index = |kind| PartIndex::new(&[row(kind)], SourceColumns::default(), Lengths::None);
        let read = |head: &[u8]| PartIndex::of_head(head, FILE_BYTES).err();
        let mut head = forge_head(&index(IdentityKind::File), None);
        assert_eq!(read(&head), None);
        // The digest of the index is the last field of the header.
        head[INDEX_START - 1] ^= 1;
        assert_eq!(read(&head), Some(DamagedPart::Changed));
        // A shard is looked up, but has no row.
        assert_eq!(
            read(&forge_head(&index(IdentityKind::Shard), None)),
            Some(DamagedPart::Changed)
        );
        // Someone has copied a part from SDFS into the table.
        head[HEADER_START..][..STORED_MAGIC.len()].copy_from_slice(&STORED_MAGIC);
        assert_eq!(read(&head), Some(DamagedPart::NoIndex));
        // The Parquet data has fewer rows than the index.
        assert_eq!(index(IdentityKind::File).complete(Vec::new()), Err(DamagedPart::Changed));
    }

    #[test]
    fn embeddings_of_two_lengths_are_mixed() {
        assert_eq!(Lengths::Equal(3).merge(Lengths::Equal(4)), Lengths::Mixed);
    }

    #[test]
    fn the_index_of_a_part_in_sdfs_must_have_an_entry_for_each_row() {
        let outcome = Outcome::Error(String::new());
        let row =
            Row { index: 0, file: "a".into(), truth: None, kept: None, outcome, identity: None };
        assert_eq!(StoredIndex::take_from(&mut [row]).complete(Vec::new()), None);
    }

    #[test]
    fn a_part_that_no_reader_would_accept_is_not_written() {
        struct Oversized;
        impl Encoder for Oversized {
            fn embedding_length(&self, _: &OutputSpec, _: &Row) -> Option<u32> {
                None
            }

            fn encode(&self, _: TableLayout, _: &[u8], _: &[Row]) -> Result<Vec<u8>, Cause> {
                Ok(vec![0; PART_BYTES_MAX as usize + 1])
            }
        }
        let model = &ModelKey {
            name: "m".parse().unwrap(),
            digest: Digest::of(b"m"),
            precision: Default::default(),
        };
        let output = &OutputSpec::embedding();
        let refusal = |index_bytes| {
            let layout = TableLayout { model, model_record: None, output, embedding_length: None };
            encode_rows(&Oversized, layout, index_bytes, &[]).err().map(|cause| cause.to_string())
        };
        assert_eq!(refusal(0).unwrap(), "a part would exceed 512 MiB");
        assert_eq!(refusal(INDEX_BYTES_MAX + 1).unwrap(), "a part's index would exceed 128 MiB");
    }
}
