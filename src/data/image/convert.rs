//! Converts HEIC and AVIF files and camera raw files to a common format.

use std::borrow::Cow;

use crate::decode::Format;
use crate::error::ImageError;
use crate::heif::{self, HeifError};
use crate::limits::FILE_BYTES_MAX;
use crate::raw::extract_preview;

/// Size limit in bytes of an original image file in a directory or in SDFS, enough for 400
/// megapixels of uncompressed RGBA. The smaller `FILE_BYTES_MAX` limits the JPEG or PNG that a
/// conversion produces.
pub const UNCONVERTED_BYTES_MAX: u64 = 26 * FILE_BYTES_MAX;

/// Why a file cannot be converted. The message goes into the file's row of the result table.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConvertError {
    /// The file is not a supported image, or cannot be decoded.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// A HEIC or AVIF file cannot be decoded.
    #[error(transparent)]
    Heif(#[from] HeifError),
    /// A raw file has no embedded JPEG.
    #[error("this raw file has no preview: convert it to JPEG and try again")]
    NoPreview,
    /// The file exceeds the size limit, before or after its conversion. The value is its size in
    /// bytes.
    #[error("the file is too large ({} MiB): convert it to JPEG", .0 >> 20)]
    TooLarge(u64),
}

/// Returns a file that can be decoded: `file` itself, or a JPEG or PNG of it. The running
/// executable must handle `--sandbox heif`, because a subprocess decodes HEIC and AVIF files.
///
/// # Errors
/// Fails if the file is not an image, cannot be converted, or is still too large.
pub fn convert(file: &[u8]) -> Result<Cow<'_, [u8]>, ConvertError> {
    let converted = match Format::detect(file)? {
        Format::Heif => heif::transcode_sandboxed(file)?,
        Format::Raw => extract_preview(file).ok_or(ConvertError::NoPreview)?,
        Format::Tiff if let Some(preview) = extract_preview(file) => preview,
        _ => return Ok(file.into()),
    };
    match converted.len() as u64 {
        0..=FILE_BYTES_MAX => Ok(converted.into()),
        bytes => Err(ConvertError::TooLarge(bytes)),
    }
}
