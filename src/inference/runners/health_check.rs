//! Tells a broken runner from a bad input, by repeating a request that the runner has passed.

use dlc_image::InputImage;
use dlc_model::backend::BackendError;
use dlc_model::tensor::NamedTensors;
use serde::{Deserialize, Serialize};

use crate::runner::Runner;

/// The test image of a model, which is the blank image of its warm-up.
///
/// The values are not compared with the warm-up's values, because a model may draw random numbers.
pub(crate) struct HealthCheck {
    image: InputImage<'static>,
    outputs: CheckedOutputs,
}

/// The outputs that a healthy runner gives for the test image.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct CheckedOutputs {
    names: Vec<String>,
    /// The outputs that had only finite values. A faulty device may return NaN without an error.
    finite: Vec<String>,
}

impl CheckedOutputs {
    pub(crate) fn of(tensors: &NamedTensors) -> CheckedOutputs {
        let mut outputs = CheckedOutputs { names: Vec::new(), finite: Vec::new() };
        for (name, tensor) in tensors {
            outputs.names.push(name.clone());
            if tensor.is_finite() {
                outputs.finite.push(name.clone());
            }
        }
        outputs
    }
}

impl HealthCheck {
    /// Creates a check from an `image`, and the `outputs` that a healthy runner has given for it.
    pub(crate) fn new(image: InputImage<'static>, outputs: CheckedOutputs) -> HealthCheck {
        HealthCheck { image, outputs }
    }

    /// Runs the test image, and fails unless `runner` still computes it.
    pub(crate) fn run(&self, runner: &Runner) -> Result<(), BackendError> {
        let names = Vec::from_iter(self.outputs.names.iter().map(String::as_str));
        let tensors = runner.request(&[self.image.borrowed()], &names)?.remove(0);
        match self.outputs.finite.iter().find(|name| !tensors[*name].is_finite()) {
            Some(name) => Err(BackendError::NoLongerFinite(name.clone())),
            None => Ok(()),
        }
    }
}
