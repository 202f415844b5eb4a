//! Versioned encodings of the values that outlive a process, and so an upgrade.
//!
//! A stored value is three bytes that say what it is, one byte for the version of its layout, and its
//! bincode. Bincode identifies fields and variants by position, so any change to a type inside a
//! stored value needs a new version. `src/FORMATS.md` describes the steps.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::frame::{WireError, decode_large, encode};

/// Identifies a kind of stored value, and the layout that this version of the program writes.
#[derive(Clone, Copy, Debug)]
pub struct StoredFormat {
    /// What messages call it.
    pub name: &'static str,
    /// Its first bytes.
    pub tag: [u8; 3],
    /// Counts from 1.
    pub version: u8,
}

/// Why a stored value cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// It does not begin with the tag of the format with this name.
    #[error("it is not a {0}")]
    OtherContent(&'static str),
    /// This program does not know its layout.
    #[error(
        "it is a {} of version {found}, but this program reads version {}: use the release of dlc \
         that wrote it, or a newer one",
        .format.name,
        .format.version
    )]
    UnknownVersion {
        /// What this program writes.
        format: StoredFormat,
        /// The version of the value.
        found: u8,
    },
    /// It does not have the layout that it claims.
    #[error(transparent)]
    Damaged(#[from] WireError),
}

/// A value that is kept in the log or in SDFS.
pub trait Stored: Serialize + DeserializeOwned {
    /// Its tag and its current version.
    const FORMAT: StoredFormat;

    /// Encodes it in the current version.
    fn to_stored(&self) -> Vec<u8> {
        encode(&(Self::FORMAT.tag, Self::FORMAT.version, self))
    }

    /// Decodes the result of [`Stored::to_stored`], by this or an earlier release.
    ///
    /// # Errors
    /// The bytes are something else, have an unknown version, or are damaged.
    fn from_stored(bytes: &[u8]) -> Result<Self, FormatError> {
        match bytes.strip_prefix(&Self::FORMAT.tag).and_then(<[u8]>::split_first) {
            Some((version, body)) if *version == Self::FORMAT.version => Ok(decode_large(body)?),
            Some((version, body)) => Self::migrate(*version, body),
            None => Err(FormatError::OtherContent(Self::FORMAT.name)),
        }
    }

    /// Converts the body of another version. A format that has had earlier ones overrides this.
    ///
    /// # Errors
    /// The version is unknown, or the body is damaged.
    fn migrate(version: u8, _body: &[u8]) -> Result<Self, FormatError> {
        Err(FormatError::UnknownVersion { format: Self::FORMAT, found: version })
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Old(u8);

    impl Stored for Old {
        const FORMAT: StoredFormat = StoredFormat { name: "count", tag: *b"cnt", version: 1 };
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct New(u64);

    impl Stored for New {
        const FORMAT: StoredFormat = StoredFormat { version: 2, ..Old::FORMAT };

        fn migrate(version: u8, body: &[u8]) -> Result<New, FormatError> {
            match version {
                1 => Ok(New(decode_large::<Old>(body)?.0.into())),
                found => Err(FormatError::UnknownVersion { format: Self::FORMAT, found }),
            }
        }
    }

    #[test]
    fn a_newer_release_migrates_a_value() {
        assert_eq!(Old(7).to_stored(), b"cnt\x01\x07");
        assert_eq!(New::from_stored(&Old(7).to_stored()).unwrap(), New(7));
    }

    #[test]
    fn an_older_release_names_both_versions() {
        let error = Old::from_stored(&New(7).to_stored()).unwrap_err().to_string();
        assert!(error.contains("count of version 2, but this program reads version 1"), "{error}");
    }

    #[test]
    fn other_and_truncated_bytes_are_refused() {
        for bytes in [&b""[..], b"cnt", b"abc\x01\x07"] {
            assert!(matches!(Old::from_stored(bytes), Err(FormatError::OtherContent(_))));
        }
        assert!(matches!(Old::from_stored(b"cnt\x01"), Err(FormatError::Damaged(_))));
    }
}
