//! Validation of uploaded images.

use dlc_client::images::files;
use dlc_client::images::files::Image;
use dlc_model::heif::{self, HeifError};
use dlc_model::preprocess::{Format, ImageError};

use crate::HttpError;

/// Why an uploaded file cannot be used as an image.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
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
pub fn to_image(file: Vec<u8>) -> Result<Image, UploadError> {
    let image = match Format::detect(&file)? {
        Format::Heif => files::image(Format::Jpeg, heif::to_jpeg_sandboxed(&file)?),
        format => files::image(format, file),
    };
    image.map_err(UploadError::ErrorRow)
}
