//! Decodes image files, and preprocesses them for models.
//!
//! ```text
//! file ── decode ──► DecodedImage ── view(region, input) ──► View ── Normalization ──► floats
//! ```
//!
//! [`decode()`] keeps every pixel, so that many views can follow. For one view of the whole image,
//! [`prepare`] takes both steps, and is much faster on a large JPEG.
//!
//! An [`InputSpec`] has the [`steps`] of a view. A [`Plan`] applies their arithmetic to the size of
//! one image, and [`resample`] computes the pixels.
//!
//! Image files are untrusted. [`limits`] and [`inner_sizes`] check what a file declares, the
//! [`meter`] checks what its decoder uses, and [`isolated`] runs the decoders in a sandbox. HEIC
//! and AVIF files pass [`convert`] first, which always decodes them in a sandbox.
//!
//! A change to the decoded pixels of any file, or to which files are accepted, needs a new
//! `DECODER_VERSION` in `types/outcome.rs`. Exports are then verified again, and the next run of a
//! table retries its undecodable images.

pub mod convert;
mod decode;
mod depth;
mod encode;
mod error;
pub mod exif;
mod geo_tiff;
mod geometry;
mod headers;
pub mod heif;
mod inner_sizes;
mod input_image;
mod input_spec;
pub mod isolated;
mod jpeg;
mod jpeg_segments;
mod jpeg_tiff;
mod limits;
pub mod maps;
pub mod metadata;
mod meter;
mod modes;
mod orientation;
mod permit;
mod pixels;
mod plan;
mod raw;
mod resample;
mod steps;
mod taps;
mod tiff_directory;
mod tiff_pages;
mod view;

use std::sync::Arc;

pub use self::decode::{Format, decode};
pub use self::error::ImageError;
pub use self::geometry::Geometry;
pub use self::input_image::{InputImage, InputTensor, Layout, Normalization, Padding, Samples};
pub use self::input_spec::{Fit, InputSpec, InputSpecError, Resize};
pub use self::jpeg::preload as preload_libjpeg;
pub use self::limits::{DECODED_BYTES_MAX, FILE_BYTES_MAX, check_memory, decoding_time_max};
pub use self::modes::{Modes, Treatment};
pub use self::permit::revoke_permits;
pub use self::pixels::DecodedImage;
pub use self::plan::Plan;
pub use self::steps::{
    AxisOrder, Extent, Filter, Formula, Rounding, Scaling, Side, Step, Window, WindowEnd,
};
pub use self::view::View;

/// Decodes an image file, and resizes, crops and pads it for the model input `input`. A JPEG is
/// decoded at the scale that `input` allows, and without the parts that the crop discards.
///
/// # Errors
///
/// Fails if the file is not a supported image, is corrupt, or is too large.
pub fn prepare(file: &[u8], input: &InputSpec) -> Result<View, ImageError> {
    decode::decode_for(file, &[input], limits::PIXELS_MAX)?.into_view(input)
}

/// Returns for each model input in `inputs` exactly the preprocessed image that [`prepare`]
/// returns. The inputs that need the same scale share one decoded image, and equal inputs share
/// their result.
///
/// # Errors
///
/// Fails if [`prepare`] fails for one of the inputs.
pub fn prepare_all(file: &[u8], inputs: &[&InputSpec]) -> Result<Vec<Arc<View>>, ImageError> {
    // A single view can take over the decoded pixels, instead of copying them.
    if let [input] = inputs {
        return Ok(vec![prepare(file, input)?.into()]);
    }
    let mut views: Vec<Option<Arc<View>>> = vec![None; inputs.len()];
    while let Some(first) = views.iter().position(Option::is_none) {
        let image = decode::decode_for(file, &inputs[first..], limits::PIXELS_MAX)?;
        assert!(jpeg::suits(&image, inputs[first]), "an image is decoded for its first input");
        for (index, input) in inputs.iter().enumerate() {
            if !jpeg::suits(&image, input) {
                continue;
            }
            views[index] = match inputs[..index].iter().position(|earlier| earlier == input) {
                Some(earlier) => views[earlier].clone(),
                None => Some(image.view(image.geometry(), input)?.into()),
            };
        }
    }
    Ok(views.into_iter().flatten().collect())
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests;
