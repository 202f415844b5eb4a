//! Validation of uploaded images.

use dlc_client::images::files;
use dlc_client::images::files::Image;
use dlc_image::ImageError;
use dlc_image::convert::{ConvertError, HeifDecoder};
use dlc_image::heif::HeifError;

use crate::HttpError;

/// Why an uploaded file cannot be used as an image.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UploadError {
    /// The file is not a supported image, or cannot be decoded.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// A HEIC or AVIF file cannot be converted.
    #[error(transparent)]
    Heif(#[from] HeifError),
    /// The image gets an error row with this message.
    #[error("{0}")]
    ErrorRow(String),
}

impl From<UploadError> for HttpError {
    fn from(error: UploadError) -> HttpError {
        use UploadError::{ErrorRow, Heif, Image};
        let (status, code) = match &error {
            Heif(HeifError::NotInstalled | HeifError::MissingFunction(_)) => {
                (500, "heif_unavailable")
            }
            Heif(HeifError::Undecodable(_)) => (400, "heif_invalid"),
            // Not 503: clients would retry forever with an image that never fits.
            Heif(HeifError::OutOfMemory(_)) | Image(ImageError::OutOfMemory(_)) => {
                (500, "out_of_memory")
            }
            Heif(HeifError::Sandbox(failure)) if !failure.is_death() => (500, "internal"),
            Image(ImageError::NoDecoder(_)) => (500, "internal"),
            Heif(_) | Image(_) | ErrorRow(_) => (400, "invalid_image"),
        };
        HttpError::new(status, code, error)
    }
}

/// Turns an uploaded file into a job input. HEIF is converted to JPEG in a sandboxed subprocess.
///
/// # Errors
///
/// Fails if nodes cannot process the file.
pub(crate) fn to_image(file: Vec<u8>) -> Result<Image, UploadError> {
    files::image(file, HeifDecoder::Sandboxed).map_err(|error| match error {
        ConvertError::Image(error) => error.into(),
        ConvertError::Heif(error) => error.into(),
        error => UploadError::ErrorRow(error.to_string()),
    })
}
