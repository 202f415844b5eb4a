//! Bounds the memory and the time that an untrusted image file can make a decoder use.

use std::time::Duration;

use dlc_os::memory::available_memory;

use crate::error::ImageError;
use crate::permit::Permit;

/// Maximum size in bytes of an image file that is downloaded, or held in memory together with other
/// files. Larger files in a directory or in SDFS can still be read on their own.
pub const FILE_BYTES_MAX: u64 = 64 << 20;
/// Maximum width or height of an image in pixels.
pub(crate) const SIDE_MAX: u32 = 65_535;
/// Maximum number of pixels of a decoded image.
pub(crate) const PIXELS_MAX: u64 = 64 << 20;
/// Maximum number of pixels of a decoded image that is cut into regions, such as tiles.
pub(crate) const TILED_PIXELS_MAX: u64 = 400 << 20;
/// Maximum memory in bytes per pixel for a decoded image and the decoder's buffers. It allows two
/// copies of a pixel with four 32-bit channels.
const BYTES_PER_PIXEL_MAX: u64 = 32;
/// Maximum memory in bytes for decoding an image that is not cut into regions.
pub const DECODED_BYTES_MAX: u64 = BYTES_PER_PIXEL_MAX * PIXELS_MAX;
/// The memory in bytes above which an image counts as large, and must reserve its memory with a
/// [`Permit`].
const LARGE_IMAGE_BYTES: u64 = PIXELS_MAX;
/// The decoding rate that time limits assume, in bytes per second. Even slow decoders read files
/// and write pixels far faster.
const BYTES_PER_SECOND_MIN: f64 = (4 << 20) as f64;

/// Returns the CPU time limit for decoding `file`, which grows with the file's size. The slowest
/// valid images, WebP files of 64 megapixels, take about 10 s and have many megabytes.
pub fn decoding_time_max(file: &[u8]) -> Duration {
    let mebibytes = file.len() as u64 >> 20;
    Duration::from_secs((20 + 2 * mebibytes).min(180))
}

/// Returns the CPU time in which even a slow machine decodes this many bytes.
pub(crate) fn time_for(bytes: u64) -> Duration {
    Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND_MIN)
}

/// A memory reservation that limits how many large images a process holds at once. `None` for small
/// images.
pub(crate) type DecodePermit = Option<Permit>;

/// Checks an image's dimensions before its pixels are decoded. `bytes` is the peak memory that
/// decoding needs. For a large image, this blocks until the other large images leave room for it.
///
/// # Errors
///
/// [`ImageError::TooLarge`] if a limit is exceeded, or [`ImageError::OutOfMemory`] if too little
/// memory is free.
pub(crate) fn check_size(
    (width, height): (u32, u32),
    bytes: u64,
    pixels_max: u64,
) -> Result<DecodePermit, ImageError> {
    let pixels = u64::from(width) * u64::from(height);
    let bytes_max = BYTES_PER_PIXEL_MAX * pixels_max;
    if width.max(height) > SIDE_MAX || pixels > pixels_max || bytes > bytes_max {
        return Err(ImageError::TooLarge { width, height });
    }
    let permit = if bytes > LARGE_IMAGE_BYTES { Some(Permit::acquire(bytes)?) } else { None };
    check_memory(bytes)?;
    Ok(permit)
}

/// Checks that enough memory is free to allocate `bytes` for an image or its file. Sizes up to 64
/// MiB always pass.
///
/// # Errors
///
/// [`ImageError::OutOfMemory`] if too little memory is free.
pub fn check_memory(bytes: u64) -> Result<(), ImageError> {
    // The model needs some memory too, and the OOM killer would end the whole node.
    let needed = bytes + bytes / 8;
    if bytes > LARGE_IMAGE_BYTES && available_memory().is_some_and(|free| free < needed) {
        return Err(ImageError::OutOfMemory(needed >> 20));
    }
    Ok(())
}
