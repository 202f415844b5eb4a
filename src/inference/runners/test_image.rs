//! The synthetic images with which a runner is warmed up and checked.
//!
//! Their size is the model's largest input, unless it also takes panoramas. Attention needs time
//! and memory in proportion to the square of the pixels, so a warm-up on the widest input of Depth
//! Anything would take a minute and 9 GB, although most datasets have no such image.

use dlc_image::{InputImage, Plan};
use dlc_model::manifest::InputSpec;

/// The largest aspect ratio of a test image, if the model takes images of varying sizes.
const ASPECT_RATIO_MAX: u32 = 2;

/// Returns the width and the height of the tensor of a test image.
pub(crate) fn test_size(input: &InputSpec) -> (u32, u32) {
    let width_max =
        if input.has_variable_size() { ASPECT_RATIO_MAX * input.height } else { u32::MAX };
    Plan::new(input, (input.width.min(width_max), input.height)).tensor_size()
}

/// Returns an image with gradients and edges, and a different pattern in each channel.
pub(crate) fn test_image(input: &InputSpec) -> InputImage<'static> {
    let (width, height) = test_size(input);
    InputImage::pattern(width, height)
}

/// Returns how many times the time and memory of a test image the model's largest input may need.
pub(crate) fn growth(input: &InputSpec) -> f64 {
    growth_at(input, input.width as usize * input.height as usize)
}

/// Returns how many times the time and memory of a test image a tensor of `area` pixels may need.
/// The result is at least 1.
pub(crate) fn growth_at(input: &InputSpec, area: usize) -> f64 {
    let (width, height) = test_size(input);
    let test_area = f64::from(width) * f64::from(height);
    (area as f64 / test_area).max(1.0).powi(2)
}

#[cfg(test)]
mod tests {
    use dlc_model::manifest::Fit;

    use super::*;

    #[test]
    fn only_a_model_that_takes_panoramas_is_tested_on_a_smaller_image() {
        for (fit, width, tested_width, expected_growth) in [
            (Fit::Variable, 160, 160, 1.0),
            (Fit::Variable, 800, 200, 16.0),
            (Fit::Crop, 800, 800, 1.0),
        ] {
            let input = InputSpec { channels: 3, height: 100, width, fit, ..InputSpec::default() };
            assert_eq!((test_size(&input), growth(&input)), ((tested_width, 100), expected_growth));
        }
    }
}
