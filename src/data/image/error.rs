//! The errors of decoding and preprocessing. A message ends up in the image's row of the result
//! table, so it is one short line that says what to do.

/// Decoder messages are truncated to this many characters.
const REASON_LENGTH_MAX: usize = 80;

/// The reason why an image cannot be decoded or preprocessed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    /// The file has a length of zero.
    #[error("the file is empty: use an intact copy")]
    Empty,
    /// The named format was recognized, but has no decoder.
    #[error("{0} images are not supported: convert the file to PNG or JPEG")]
    UnsupportedFormat(&'static str),
    /// The file uses a feature of the named format that the decoder lacks.
    #[error("this {0} variant is not supported: convert the file to PNG or JPEG")]
    UnsupportedVariant(&'static str),
    /// The image has floating-point samples far above 1, which is the value of white.
    #[error("the image has floats far above 1: scale them to 0 to 1, or convert it to 8 bits")]
    FloatRange,
    /// The image has 16-bit samples that are all below 4,096, and does not say what white is.
    #[error(
        "the 16-bit image uses at most 12 bits, so a model would see it as black: scale its values \
         to the full range, or convert it to 8 bits"
    )]
    UnusedBits,
    /// All pixels have one color, and the model's preprocessing drops their differing opacities.
    #[error(
        "the picture is only in the alpha channel, which this model drops, so it would see one \
         color: put the image on a background"
    )]
    OnlyAlpha,
    /// A TIFF file has pictures that would get no row.
    #[error(
        "the TIFF file has several pages: split it into one file per page, as `tiffsplit` does"
    )]
    SeveralPages,
    /// The file is HEIC or AVIF, and must first be transcoded by [`crate::convert`].
    #[error("HEIC and AVIF images are not decoded directly: convert the file to JPEG")]
    Heif,
    /// libjpeg-turbo could not be loaded, for the given reason.
    #[error(
        "this node cannot decode JPEG files ({0}): run `make deps` and restart the node, or \
         reinstall it"
    )]
    NoDecoder(String),
    /// The file has no known image signature.
    #[error("not an image: use JPEG, PNG, WebP, GIF, BMP, TIFF, PNM, TGA or HEIC")]
    NotAnImage,
    /// The image exceeds the limit of a side, of its pixels or of the decoder's memory.
    #[error(
        "the image is too large ({width}x{height} pixels): resize it to at most 65,535 pixels \
         per side and 64 megapixels, or 400 for a detector with --tile"
    )]
    TooLarge {
        /// Width in pixels.
        width: u32,
        /// Height in pixels.
        height: u32,
    },
    /// The model's preprocessing does not limit the size of its tensor enough.
    #[error(
        "the model's preprocessing would make a tensor of {width}x{height} pixels, but the limit \
         is {pixels_max} pixels: give it a resize that limits both sides"
    )]
    TensorTooLarge {
        /// Width in pixels.
        width: u32,
        /// Height in pixels.
        height: u32,
        /// The maximum number of pixels in the tensor.
        pixels_max: u64,
    },
    /// Decoding needs this many MiB, which are not available at the moment.
    #[error(
        "decoding needs {0} MiB of memory, which is more than is free: give the node more memory, or \
         make the image smaller"
    )]
    OutOfMemory(u64),
    /// Decoding takes far more CPU time than an image of its size needs.
    #[error("decoding takes too long, and has exceeded its time limit: encode the image again")]
    TimeLimit,
    /// The metadata, the tables or a frame of the file need far more memory than its pixels.
    #[error(
        "a part of the file is too large, and exceeds the memory limit: encode the image again"
    )]
    MemoryLimit,
    /// A file of the named format ends before its pixel data is complete.
    #[error("the {0} file is truncated: use the complete file")]
    Truncated(&'static str),
    /// The decoder rejected the file or panicked.
    #[error("the {format} file is corrupt ({reason}): use an intact copy")]
    Corrupt {
        /// Name of the format.
        format: &'static str,
        /// The decoder's message, shortened to one line.
        reason: String,
    },
    /// The requested region is empty, or is not within the image.
    #[error("the box covers no pixel of the image")]
    InvalidRegion,
    /// Resizing failed, for the given reason.
    #[error("the image cannot be resized ({0}): convert it to another size")]
    ResizeFailed(String),
}

impl ImageError {
    /// Returns whether the same bytes give this error on any machine, at any time, for any model.
    pub(crate) fn is_lasting(&self) -> bool {
        match self {
            ImageError::Empty
            | ImageError::UnsupportedFormat(_)
            | ImageError::UnsupportedVariant(_)
            | ImageError::FloatRange
            | ImageError::UnusedBits
            | ImageError::SeveralPages
            | ImageError::NotAnImage
            | ImageError::Truncated(_) => true,
            // The libraries report a failed allocation only in their text.
            ImageError::Corrupt { reason, .. } => !reason.to_lowercase().contains("memory"),
            ImageError::Heif
            | ImageError::OnlyAlpha
            | ImageError::NoDecoder(_)
            | ImageError::TooLarge { .. }
            | ImageError::TensorTooLarge { .. }
            | ImageError::OutOfMemory(_)
            | ImageError::TimeLimit
            | ImageError::MemoryLimit
            | ImageError::InvalidRegion
            | ImageError::ResizeFailed(_) => false,
        }
    }
}

/// Builds an [`ImageError::Corrupt`], reducing the decoder's message to one short line.
pub(crate) fn corrupt(format: &'static str, message: &str) -> ImageError {
    let reason = message
        .trim()
        .chars()
        .map(|c| if c.is_control() || c == '"' { ' ' } else { c })
        .take(REASON_LENGTH_MAX)
        .collect();
    ImageError::Corrupt { format, reason }
}

/// Aborts decoding by unwinding through the decoder. `decode_for` catches the payload.
pub(crate) fn reject(error: ImageError) -> ! {
    std::panic::resume_unwind(Box::new(error))
}
