//! Compares a GPU's result for a test image with the CPU's, before the GPU gets real images.
//!
//! Each result comes from a [runner](crate::runner) on one device.

use dlc_image::{InputImage, Layout, Samples};
use dlc_model::backend::{BackendError, GpuError};
use dlc_model::manifest::{InputSpec, Manifest};
use dlc_model::tensor::{NamedTensors, Tensor};
use dlc_types::model::OutputKind;

use crate::runner::Runner;
use crate::test_size::test_size;

/// The largest accepted relative error between a GPU's output and the CPU's. Half precision stays
/// below it, and a wrong kernel does not.
const ERROR_MAX: f64 = 0.02;

/// Returns all outputs of the model for the test image.
pub(crate) fn compute(runner: &Runner, manifest: &Manifest) -> Result<NamedTensors, BackendError> {
    let names = Vec::from_iter(manifest.outputs.iter().map(|output| output.name.as_str()));
    Ok(runner.request(&[test_image(&manifest.input)], &names)?.remove(0))
}

/// Fails unless the model process `runner` computes about the `expected` outputs for the test
/// image.
pub(crate) fn check(
    runner: &Runner,
    manifest: &Manifest,
    expected: &NamedTensors,
) -> Result<(), BackendError> {
    for (output, actual) in compute(runner, manifest)? {
        // The boxes of a detector are ranked by nearly equal scores, so they change places.
        let is_ordered = manifest.task != OutputKind::Detection;
        let error = relative_error(actual, expected[&output].clone(), is_ordered);
        if error > ERROR_MAX {
            let percent = (100.0 * error).min(999.0) as u32;
            return Err(GpuError::Disagrees { output, percent }.into());
        }
    }
    Ok(())
}

/// Returns a synthetic image with gradients and edges, and a different pattern in each channel.
pub(crate) fn test_image(input: &InputSpec) -> InputImage<'static> {
    let (width, height) = test_size(input);
    let pixel = |index: u32| {
        let x = index % width * 255 / width;
        let y = index / width * 255 / height;
        [x, y, x ^ y].map(|value| value as u8)
    };
    let layout = Layout::new(height, width, Samples::Pixels(3));
    InputImage { layout, bytes: (0..width * height).flat_map(pixel).collect() }
}

/// Returns the L2 distance between two tensors, relative to the norm of `expected`. The result is
/// never NaN. Unless `is_ordered`, the values are sorted first.
fn relative_error(actual: Tensor, expected: Tensor, is_ordered: bool) -> f64 {
    if actual.shape != expected.shape {
        return f64::INFINITY;
    }
    let [actual, expected] = [actual, expected].map(|tensor| {
        let mut values = tensor.into_floats();
        if !is_ordered {
            values.sort_by(f32::total_cmp);
        }
        values.into_iter().map(f64::from)
    });
    let mut distance = 0.0;
    let mut length = f64::from(f32::EPSILON);
    for (actual, expected) in actual.zip(expected) {
        match (actual.is_finite(), expected.is_finite()) {
            (true, true) => {
                distance += (actual - expected).powi(2);
                length += expected.powi(2);
            }
            (false, false) => {}
            _ => return f64::INFINITY,
        }
    }
    (distance / length).sqrt()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agree(actual: &[f32], expected: &[f32], is_ordered: bool) -> bool {
        let [actual, expected] = [actual, expected].map(|values| Tensor::vector(values.into()));
        relative_error(actual, expected, is_ordered) <= ERROR_MAX
    }

    #[test]
    fn only_rounding_and_the_order_of_boxes_may_differ() {
        assert!(agree(&[1.01, -2.0, f32::NAN], &[1.0, -2.0, f32::NAN], true));
        assert!(agree(&[0.0], &[0.0], true) && agree(&[2.0, 1.0], &[1.0, 2.0], false));
        assert!(!agree(&[2.0, 1.0], &[1.0, 2.0], true) && !agree(&[1.0], &[1.0, 2.0], true));
        assert!(!agree(&[1.0, f32::NAN], &[1.0, 0.0], true));
    }
}
