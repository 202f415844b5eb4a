//! Converts the image files that [`preprocess`](crate::preprocess) does not take to JPEG: HEIC and
//! AVIF, camera raw files, and very large ones.
//!
//! Clients and nodes both convert here, so a file gets the same row on every path.

use std::borrow::Cow;

use crate::heif::{self, HeifError};
use crate::jpeg_encoder::{TRANSCODE_QUALITY, to_jpeg};
use crate::{FILE_BYTES_MAX, Format, ImageError, decode, extract_preview};

/// Size limit of an image file in bytes, enough for 64 megapixels in any format. Files between
/// [`FILE_BYTES_MAX`] and this limit are converted.
pub const UNCONVERTED_BYTES_MAX: u64 = 17 * FILE_BYTES_MAX;

/// Why a file cannot be converted. The message is meant for its error row.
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
    /// The file has this many bytes, before or after its conversion.
    #[error("the file is too large ({} MiB): convert it to JPEG", .0 >> 20)]
    TooLarge(u64),
}

/// Where libheif runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeifDecoder {
    /// In this process, for a user's own files.
    InProcess,
    /// In a sandbox, so that no file can crash a node.
    Sandboxed,
}

/// Returns a file that can be preprocessed: `file` itself, or a JPEG of it.
///
/// # Errors
/// It is not an image, cannot be converted, or is still too large.
pub fn convert(file: &[u8], heif: HeifDecoder) -> Result<Cow<'_, [u8]>, ConvertError> {
    let jpeg = match Format::detect(file)? {
        Format::Heif if heif == HeifDecoder::Sandboxed => heif::to_jpeg_sandboxed(file)?,
        Format::Heif => heif::to_jpeg(file)?,
        Format::Raw => extract_preview(file).ok_or(ConvertError::NoPreview)?,
        Format::Tiff if let Some(preview) = extract_preview(file) => preview,
        _ if file.len() as u64 > FILE_BYTES_MAX => match decode(file)? {
            image if image.as_bytes().is_empty() => return Err(ImageError::Empty.into()),
            image => to_jpeg(image, TRANSCODE_QUALITY),
        },
        _ => return Ok(file.into()),
    };
    match jpeg.len() as u64 {
        0..=FILE_BYTES_MAX => Ok(jpeg.into()),
        bytes => Err(ConvertError::TooLarge(bytes)),
    }
}
