//! What can be wrong with the content of a shard. It is below `shards`, whose formats all raise it,
//! because the errors of a source contain it.

use dlc_protocol::kept::TypeConflict;
use parquet::errors::ParquetError;
use serde::{Deserialize, Serialize};

/// An error names at most this many columns.
const NAMES_MAX: usize = 30;
/// It quotes at most this many characters of a library's message.
const DETAIL_CHARS_MAX: usize = 200;

/// What is wrong with the content of a shard. Each message can follow the shard's name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ContentError {
    /// Its first header is invalid.
    #[error("it is not a tar archive. If it is compressed, decompress it")]
    NotTar,
    /// It ends within a member, or without the marker for the end.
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
    /// The record of a CSV file with this number, from 1, reaches to the end of the file.
    #[error("its record {0} opens a quote and never closes it: correct that line")]
    UnclosedQuote(u64),
    /// The decoder has failed, with this message.
    #[error("it is damaged, or no Parquet file ({0})")]
    DamagedParquet(String),
    /// It would take work out of all proportion to its size.
    #[error("it has too many rows or pages for its size: write it again, in several files")]
    ParquetTooLarge,
    /// Its pages have this compression.
    #[error("it is compressed with {0}, which dlc cannot read: write it with zstd or Snappy")]
    ParquetCodec(String),
    /// It is empty, so its values cannot show which column has the inputs.
    #[error("it has no rows")]
    NoRows,
    /// Several columns have this name.
    #[error("it has several columns named `{0}`: rename them")]
    RepeatedColumn(String),
    /// A file that the client has uploaded as a list has images.
    #[error("it has images, which the nodes must read in place: share its directory with --share")]
    UploadedImages,
    /// The first line of a CSV file has an address.
    #[error("it has several columns, but no header: add a line with their names")]
    NoHeader,
    /// `--column` or `--keep` was given for a format without columns.
    #[error("it has no columns to name")]
    NoColumns,
    /// These columns could all be meant.
    #[error("{}", describe_choice(.0))]
    AmbiguousColumn(Vec<String>),
    /// A column does not exist.
    #[error("it has no column `{name}`, only {}", quote(.found))]
    MissingColumn {
        /// The column.
        name: String,
        /// Those that exist.
        found: Vec<String>,
    },
    /// The first samples of an archive lack a member to keep.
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
    /// The type of this column cannot be kept.
    #[error(
        "its column `{0}` cannot be kept, because its type has an interval, a repeated field name, \
         or too many fields or levels: convert it"
    )]
    UnsupportedType(String),
    /// A kept column cannot be unified with that of the other shards.
    #[error(transparent)]
    OtherType(#[from] TypeConflict),
}

impl ContentError {
    /// Returns whether it says that the shard has nothing to keep under the name `column`.
    pub(crate) fn is_lack_of(&self, column: &str) -> bool {
        match self {
            Self::MissingColumn { name, .. } | Self::MissingMember { name, .. } => name == column,
            _ => *self == Self::NoColumns,
        }
    }

    /// Returns whether the options of the job are at fault, rather than the file.
    pub(crate) fn is_about_selection(&self) -> bool {
        use ContentError::{
            DamagedParquet, DamagedTar, NoRows, NotTar, ParquetTooLarge, Truncated,
        };
        !matches!(
            self,
            NotTar | Truncated | DamagedTar(_) | DamagedParquet(_) | ParquetTooLarge | NoRows
        )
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
    let quote = |name: &String| format!("`{}`", String::from_iter(name.chars().take(64)));
    match Vec::from_iter(names.iter().take(NAMES_MAX).map(quote)) {
        quoted if quoted.is_empty() => "none".into(),
        quoted => quoted.join(", "),
    }
}
