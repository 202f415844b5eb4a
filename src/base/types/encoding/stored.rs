//! Versioned encodings of the values that outlive a process, and so must survive an upgrade.
//!
//! A stored value is three bytes that say what it is, one byte for the version of its layout, and
//! its bincode. Bincode identifies fields and variants by position, so any change to a type inside
//! a stored value needs a new version. `src/FORMATS.md` describes the steps.

use std::cell::Cell;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};

use crate::encoding::binary::{DecodeError, decode_large, decode_start, encode};

/// The version of the binary layout that this program writes. All kinds of stored values have this
/// one version, because they have Rust types in common.
pub const VERSION: u8 = 6;

thread_local! {
    /// The version that [`in_version`] is decoding. Serde has no parameter to pass it down.
    static DECODED_VERSION: Cell<u8> = const { Cell::new(VERSION) };
}

/// Decodes a value in the layout `version` from the start of `bytes`, which anyone may have
/// written. Returns the value and its size.
///
/// # Errors
/// The value does not have that layout, or has more than `BYTES_MAX`.
pub fn decode_untrusted<T: DeserializeOwned, const BYTES_MAX: usize>(
    version: u8,
    bytes: &[u8],
) -> Result<(T, usize), DecodeError> {
    in_version(version, || decode_start::<T, BYTES_MAX>(bytes))
}

/// Runs `decode` for a value that was stored in the layout `version`.
fn in_version<T>(version: u8, decode: impl FnOnce() -> T) -> T {
    let outer = DECODED_VERSION.replace(version);
    let value = decode();
    DECODED_VERSION.set(outer);
    value
}

/// Deserializes a field that the version `ADDED` has added. In an older value the field has its
/// default.
///
/// # Errors
/// The value is not of the field's type.
pub fn since<'de, const ADDED: u8, T, D>(deserializer: D) -> Result<T, D::Error>
where
    T: Deserialize<'de> + Default,
    D: Deserializer<'de>,
{
    if DECODED_VERSION.get() < ADDED { Ok(T::default()) } else { T::deserialize(deserializer) }
}

/// Deserializes a field whose type the version `CHANGED` has changed. An older value has the type
/// `Old`, which is converted.
///
/// # Errors
/// The value is not of the type that its version has.
pub fn converted<'de, const CHANGED: u8, Old, T, D>(deserializer: D) -> Result<T, D::Error>
where
    Old: Deserialize<'de> + Into<T>,
    T: Deserialize<'de>,
    D: Deserializer<'de>,
{
    if DECODED_VERSION.get() < CHANGED {
        return Ok(Old::deserialize(deserializer)?.into());
    }
    T::deserialize(deserializer)
}

/// Identifies a kind of stored value.
#[derive(Clone, Copy, Debug)]
pub struct StoredFormat {
    /// The name of the format in error messages.
    pub name: &'static str,
    /// The bytes with which each value of the format begins.
    pub tag: [u8; 3],
}

/// Why a stored value cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// The value does not begin with the tag of the format with this name.
    #[error("it is not a {0}")]
    OtherContent(&'static str),
    /// The value has a version that this program does not know.
    #[error(
        "it is a {} of version {found}, but this program reads version {VERSION}: use release \
         0.{found} of dlc, or a newer one",
        .format.name
    )]
    UnknownVersion {
        /// The kind of the value.
        format: StoredFormat,
        /// The version of the value.
        found: u8,
    },
    /// The value does not decode in the layout of its version.
    #[error(transparent)]
    Damaged(#[from] DecodeError),
}

/// A value that is kept in the log or in SDFS.
pub trait Stored: Serialize + DeserializeOwned {
    /// The name and the tag of this type's format.
    const FORMAT: StoredFormat;

    /// Encodes the value with its tag, in the current version.
    fn to_stored(&self) -> Vec<u8> {
        encode(&(Self::FORMAT.tag, VERSION, self))
    }

    /// Decodes the result of [`Stored::to_stored`], by this or an earlier release.
    ///
    /// # Errors
    /// The bytes are something else, have an unknown version, or are damaged.
    fn from_stored(bytes: &[u8]) -> Result<Self, FormatError> {
        match bytes.strip_prefix(&Self::FORMAT.tag).and_then(<[u8]>::split_first) {
            Some((&version @ 1..=VERSION, body)) => Ok(in_version(version, || decode_large(body))?),
            Some((&found, _)) => Err(FormatError::UnknownVersion { format: Self::FORMAT, found }),
            None => Err(FormatError::OtherContent(Self::FORMAT.name)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Counts {
        #[serde(deserialize_with = "since::<5, _, _>")]
        new: u8,
        old: u8,
    }

    impl Stored for Counts {
        const FORMAT: StoredFormat = StoredFormat { name: "count", tag: *b"cnt" };
    }

    #[test]
    fn an_older_value_has_the_default_of_a_new_field() {
        assert_eq!(Counts::from_stored(b"cnt\x04\x07").unwrap(), Counts { new: 0, old: 7 });
        let counts = Counts { new: 3, old: 7 };
        assert_eq!(decode_large::<Counts>(&encode(&counts)).unwrap(), counts);
        assert_eq!(Counts::from_stored(&counts.to_stored()).unwrap(), counts);
    }

    #[test]
    fn a_newer_value_is_refused_with_both_versions() {
        let error = Counts::from_stored(b"cnt\x09\x07").unwrap_err().to_string();
        assert!(error.contains("count of version 9, but this program reads version 6"), "{error}");
    }

    #[test]
    fn other_and_truncated_bytes_are_refused() {
        for bytes in [&b""[..], b"cnt", b"abc\x01\x07"] {
            assert!(matches!(Counts::from_stored(bytes), Err(FormatError::OtherContent(_))));
        }
        assert!(matches!(Counts::from_stored(b"cnt\x04"), Err(FormatError::Damaged(_))));
    }
}
