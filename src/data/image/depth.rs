//! Reduces samples of 16 bits, and floats, to 8 bits.
//!
//! Microscopes and X-ray machines often store 10 or 12 bits in the low end of 16. The high bytes of
//! such an image are nearly black, and only its file can say what white is.

use image::DynamicImage;

use crate::error::ImageError;
use crate::pixels::from_pixels;
use crate::tiff_directory::tiff_integer;

/// An image whose samples are all below this would be seen as black.
const BLACK_BELOW: u16 = 1 << 12;

/// Converts an image to 8 bits per channel. `significant_bits` is what the file says about its
/// 16-bit samples.
///
/// # Errors
///
/// Fails if the range of the samples is unclear.
pub(crate) fn to_8_bit(
    image: DynamicImage,
    significant_bits: Option<u8>,
) -> Result<DynamicImage, ImageError> {
    // White is 1.0, but allow some more, because an image editor's filters may overshoot.
    if image.as_flat_samples_f32().is_some_and(|flat| flat.samples.iter().any(|value| *value > 2.0))
    {
        return Err(ImageError::FloatRange);
    }
    Ok(match image {
        DynamicImage::ImageRgb32F(_) => image.into_rgb8().into(),
        DynamicImage::ImageRgba32F(_) => image.into_rgba8().into(),
        _ if image.as_flat_samples_u16().is_some() => {
            let channels = image.color().channel_count();
            let samples = image.as_bytes().as_chunks().0;
            let pixels = narrow(samples, u16::from_ne_bytes, channels, significant_bits)?;
            let size = (image.width(), image.height());
            from_pixels(channels, size, pixels).expect("the sample count is unchanged")
        }
        _ => image,
    })
}

/// Returns the highest 8 significant bits of each 16-bit sample, which `read` decodes.
///
/// # Errors
///
/// Fails if the image would be seen as black, and its file does not say that it is.
pub(crate) fn narrow(
    samples: &[[u8; 2]],
    read: impl Fn([u8; 2]) -> u16,
    channels: u8,
    significant_bits: Option<u8>,
) -> Result<Vec<u8>, ImageError> {
    let channels = usize::from(channels);
    let colors = if channels < 3 { 1 } else { 3 };
    let mut used = 0;
    for pixel in samples.chunks_exact(channels) {
        used = pixel[..colors].iter().fold(used, |used, sample| used | read(*sample));
    }
    let shift = match significant_bits.map(|bits| 16 - u32::from(bits.clamp(1, 16))) {
        // PNG wants the spare bits at the low end. A dark image has only its rounding there.
        Some(spare) if used.leading_zeros() >= spare && used % (1 << spare) > 1 => spare,
        None if (1..BLACK_BELOW).contains(&used) => return Err(ImageError::UnusedBits),
        _ => 0,
    };
    let mut pixels = Vec::with_capacity(samples.len());
    for pixel in samples.chunks_exact(channels) {
        let (color, alpha) = pixel.split_at(colors);
        pixels.extend(color.iter().map(|sample| (read(*sample) << shift >> 8) as u8));
        pixels.extend(alpha.iter().map(|sample| (read(*sample) >> 8) as u8));
    }
    Ok(pixels)
}

/// Returns the number of bits whose range a TIFF file declares in its tag `MaxSampleValue`. Any
/// other value of that tag describes the brightest pixel, and not the range.
pub(crate) fn bits_of_tiff(file: &[u8]) -> Option<u8> {
    const MAX_SAMPLE_VALUE: u16 = 281;
    let levels = tiff_integer(file, MAX_SAMPLE_VALUE)?.checked_add(1)?;
    (levels.is_power_of_two() && levels >= 256).then_some(levels.ilog2() as u8)
}
