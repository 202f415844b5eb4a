//! Errors in the content of a shard. They are defined here and not in the module `shards`, because
//! the module `error` needs them too.

use dlc_types::source::address::redact;
use dlc_types::source::kept::TypeConflict;
use parquet::errors::ParquetError;
use serde::{Deserialize, Serialize};

/// An error names at most this many columns.
const NAMES_MAX: usize = 30;
/// An error quotes at most this many characters of a library's message.
const DETAIL_CHARS_MAX: usize = 200;

/// What is wrong with the content of a shard (a tar archive, a Parquet file or a text list). Each
/// message is worded to be printed after the shard's name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ContentError {
    /// The first header of an archive is invalid.
    #[error("it is not a tar archive: copy or write it again")]
    NotTar,
    /// The shard ends within a member, or without its end marker.
    #[error("it is truncated: copy or write it again")]
    Truncated,
    /// The header at this offset is invalid.
    #[error("it is damaged at byte {0} (an invalid tar header): copy or write it again")]
    DamagedTar(u64),
    /// There are only zeros between these offsets, where a header should be.
    #[error(
        "it has zeros instead of members from byte {0} to {1}: copy it again, or join archives with \
         `tar --concatenate`"
    )]
    ZerosInTar(u64, u64),
    /// The decoder of gzip or zstd has failed, with this message.
    #[error("it cannot be decompressed ({0}): copy it again, or compress it with default settings")]
    DamagedStream(String),
    /// The shard is a decompression bomb: it expands by more than this factor.
    #[error("it expands to more than {0} times its size: if that is intended, decompress it")]
    ExcessiveExpansion(u64),
    /// A record of a text list is malformed. Contains the 1-based line on which the record begins.
    #[error("line {0} {1}")]
    Line(u64, LineError),
    /// A list begins like UTF-32, or like UTF-16 that is compressed or has no byte order mark.
    #[error("it is no text, or has an unusual encoding: save it as UTF-8")]
    NotUtf8,
    /// A list begins like a compressed file even after it was decompressed.
    #[error("it is compressed twice: decompress it")]
    NotText,
    /// An archive or a list has the compression with this name.
    #[error("it is compressed with {0}, which dlc cannot read: decompress it, or use gzip or zstd")]
    UnsupportedCompression(String),
    /// A `.json` file is an array, or has an object on several lines.
    #[error("it is not JSON Lines: write one object per line, as `jq -c '.[]'` does")]
    JsonDocument,
    /// The Parquet decoder has failed, with this message.
    #[error("it is damaged, or no Parquet file ({0})")]
    DamagedParquet(String),
    /// Decoding the Parquet file would take work out of all proportion to its size.
    #[error("it has too many rows or pages for its size: write it again, in several files")]
    ParquetTooLarge,
    /// The pages of a Parquet file use this unsupported codec.
    #[error("it is compressed with {0}, which dlc cannot read: write it with zstd or Snappy")]
    ParquetCodec(String),
    /// The shard has no rows, so there are no values from which to detect the input column.
    #[error("it has no rows")]
    NoRows,
    /// Several columns have this name.
    #[error("it has several columns named `{0}`: rename them")]
    RepeatedColumn(String),
    /// A file that the client has uploaded as a list of addresses contains the images themselves.
    #[error("it has images, which the nodes must read in place: share its directory with --share")]
    UploadedImages,
    /// The first line of a CSV file has an image's path or URL instead of column names.
    #[error("it has no header: add a line with the names of its columns")]
    NoHeader,
    /// The first line of a CSV file looks neither like a column name nor like a path or URL.
    #[error(
        "its first line may be a header or an entry: name the column with --column, or add the \
         header `path`"
    )]
    AmbiguousHeader,
    /// This column of a text list has images in base64.
    #[error(
        "its column `{0}` has encoded images: convert the file to Parquet, or choose a column of \
         addresses with --column"
    )]
    ImagesInText(String),
    /// `--column` or `--keep` was given for a format without columns.
    #[error("it has no columns to name")]
    NoColumns,
    /// The input column cannot be detected. Contains the candidates, which may be none.
    #[error("{}", describe_choice(.0))]
    AmbiguousColumn(Vec<String>),
    /// A column does not exist.
    #[error("it has no column `{name}`, only {}", quote(.found))]
    MissingColumn {
        /// The name of the requested column.
        name: String,
        /// The names of the columns that exist.
        found: Vec<String>,
    },
    /// The first samples of an archive lack a member that `--keep` names.
    #[error("its first samples have no `{name}` member to keep. Beside images, they have {}", quote(.found))]
    MissingMember {
        /// The member's extension.
        name: String,
        /// The extensions that occur.
        found: Vec<String>,
    },
    /// The column of `--column` holds neither text nor bytes.
    #[error("its column `{0}` holds neither images nor addresses")]
    NotAnInputColumn(String),
    /// This column has a type that `--keep` cannot copy to the output.
    #[error(
        "its column `{0}` cannot be kept, because its type has an interval, a repeated field name, \
         or too many fields or levels: convert it"
    )]
    UnsupportedType(String),
    /// The type of a kept column cannot be unified with its type in the other shards.
    #[error(transparent)]
    OtherType(#[from] TypeConflict),
}

/// What is wrong with a record of a text list. Each message completes a sentence that starts with
/// "line N".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum LineError {
    /// The record has more or fewer fields than the first record.
    #[error(
        "has another number of fields ({found}) than the first line ({expected}): complete it, or \
         quote the values that contain the delimiter"
    )]
    Ragged { found: usize, expected: usize },
    /// Text follows the quote that closes a field.
    #[error(
        "has a misplaced quote: put the value in quotes, and double each quote in it. Spark does \
         that with the option escape='\"'"
    )]
    MisplacedQuote,
    /// A quoted field does not end.
    #[error("opens a quote and never closes it: correct that line")]
    UnclosedQuote,
    /// The record contains zero bytes, as an unfinished copy of a file does.
    #[error("has zero bytes instead of text: copy or write the file again")]
    Zeros,
    /// The record exceeds the limit on its bytes or on its fields.
    #[error("exceeds {} MiB or {fields} fields: remove the columns that you do not need", .bytes >> 20)]
    TooLarge { bytes: usize, fields: usize },
    /// No record ends within this many bytes.
    #[error("is reached after {} MiB without a complete record: check that the file is a list", .0 >> 20)]
    Endless(u64),
    /// A value that the job needs is not valid UTF-8.
    #[error("is not valid UTF-8: save the file as UTF-8")]
    NotUtf8,
    /// The line has a JSON syntax error, or its value is not an object.
    #[error("is not a valid JSON object: write exactly one per line")]
    NotJson,
    /// The record's arrays and objects have more than this many levels.
    #[error("is nested more than {0} levels deep: flatten it")]
    TooDeep(usize),
    /// The value of this kept column has no common type with its values in other lines.
    #[error(
        "has a value of `{0}` whose type differs from that in other lines, is mixed, or is too \
         large: write the column with one type"
    )]
    OtherType(String),
    /// With this line, a value of a kept column would be too large for a table.
    #[error("cannot be kept, because {0}")]
    KeptColumnTooLarge(TypeConflict),
    /// The record's kept values exceed this many bytes, when counted once for each image address in
    /// the record.
    #[error("has more than {0} bytes of kept values: keep less")]
    KeptTooLarge(usize),
    /// The record's array of addresses is longer than this.
    #[error("has more than {0} addresses: split it into several lines")]
    TooManyEntries(usize),
}

impl ContentError {
    /// Returns whether this error says that the shard has no column or tar member named `column`.
    pub(crate) fn is_lack_of(&self, column: &str) -> bool {
        match self {
            Self::MissingColumn { name, .. } | Self::MissingMember { name, .. } => name == column,
            _ => *self == Self::NoColumns,
        }
    }

    /// Returns whether the options of the job are at fault, rather than the file.
    pub(crate) fn is_about_selection(&self) -> bool {
        use ContentError::*;
        let is_about_bytes = matches!(
            self,
            Truncated | DamagedStream(_) | ExcessiveExpansion(_) | UnsupportedCompression(_)
        );
        let is_about_text = matches!(self, Line(..) | NotUtf8 | NotText | NoRows);
        !is_about_bytes
            && !is_about_text
            && !matches!(self, NotTar | DamagedTar(_) | DamagedParquet(_) | ParquetTooLarge)
    }
}

impl From<ParquetError> for ContentError {
    fn from(error: ParquetError) -> ContentError {
        let message = error.to_string();
        let detail = message.trim_start_matches("Parquet error: ");
        ContentError::DamagedParquet(detail.chars().take(DETAIL_CHARS_MAX).collect())
    }
}

fn describe_choice(names: &[String]) -> String {
    match names {
        [] => "it has no column of images or addresses".into(),
        _ => format!("its inputs could be in {}: choose one with --column", quote(names)),
    }
}

fn quote(names: &[String]) -> String {
    // In a list without a header, a URL may be taken for a name.
    let quote = |name: &String| format!("`{}`", String::from_iter(redact(name).chars().take(64)));
    match Vec::from_iter(names.iter().take(NAMES_MAX).map(quote)) {
        quoted if quoted.is_empty() => "none".into(),
        quoted => quoted.join(", "),
    }
}
