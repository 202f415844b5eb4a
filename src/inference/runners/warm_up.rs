//! Checks a loaded model against its [manifest](dlc_model::manifest), before it gets real images.

use dlc_image::{Geometry, InputImage};
use dlc_model::backend::{BackendError, SignatureError};
use dlc_model::manifest::{Activation, InputSpec, Manifest};
use dlc_model::postprocess::{OutputRequest, StopSignal, maps, postprocessor, resolve};
use dlc_model::tensor::{InputTensor, NamedTensors};
use dlc_model::vector;
use dlc_types::model::OutputKind;
use dlc_types::outcome::Outcome;
use dlc_types::{Digest, Rng};
use serde::{Deserialize, Serialize};

use crate::findings::Subject;
use crate::health_check::{CheckedOutputs, HealthCheck};
use crate::runner::Runner;
use crate::test_image::test_image;
use crate::test_image::test_size;

/// What the warm-up of a model has found.
#[derive(Serialize, Deserialize)]
struct Finding {
    /// The activation of each output of the manifest.
    activations: Vec<Option<Activation>>,
    outputs: CheckedOutputs,
}

/// Checks that the model gives a result for a blank image. Also finds out whether outputs without a
/// declared activation hold logits or probabilities, and records that in `manifest`.
///
/// A later start of the model with these `weights` takes all that from its
/// [finding](crate::findings). Returns the check that tells later whether a runner of the model
/// still works.
pub(crate) fn warm_up(
    runner: &Runner,
    manifest: &mut Manifest,
    weights: Digest,
) -> Result<HealthCheck, BackendError> {
    let blank = image(&manifest.input, || 0.0);
    let settings = Digest::of(&manifest.to_bytes()).to_string();
    let subject = Subject::new("warm-up", weights, &settings);
    let Some(Finding { activations, outputs }) = subject.recall() else {
        let finding = find(runner, manifest, &blank)?;
        subject.remember(&finding);
        return Ok(HealthCheck::new(blank, finding.outputs));
    };
    for (output, activation) in manifest.outputs.iter_mut().zip(activations) {
        output.activation = activation;
    }
    let health_check = HealthCheck::new(blank, outputs);
    // libtorch prepares its kernels in its first pass.
    if !runner.was_measured_before {
        health_check.run(runner)?;
    }
    Ok(health_check)
}

/// Runs the test passes, and completes `manifest`.
fn find(
    runner: &Runner,
    manifest: &mut Manifest,
    blank: &InputImage,
) -> Result<Finding, BackendError> {
    let names = Vec::from_iter(manifest.outputs.iter().map(|output| output.name.as_str()));
    let tensors = runner.request(&[blank.borrowed()], &names)?;
    let outputs = CheckedOutputs::of(&tensors[0]);
    decide_activations(runner, manifest, &tensors[0])?;
    decide_opacities(runner, manifest, &tensors[0])?;
    // Raw outputs have no meaning to check, and a job may select only some of them.
    if manifest.task != OutputKind::Raw {
        check_row(manifest, tensors, Geometry::new(blank.layout.width, blank.layout.height))?;
    }
    let activations = manifest.outputs.iter().map(|output| output.activation).collect();
    Ok(Finding { activations, outputs })
}

/// Fails if the `tensors` of the blank image give an error row.
fn check_row(
    manifest: &Manifest,
    tensors: Vec<NamedTensors>,
    geometry: Geometry,
) -> Result<(), BackendError> {
    let unusable = |reason: String| SignatureError::WarmUpRow(reason).into();
    let spec = resolve(&OutputRequest::default(), manifest);
    let spec = spec.map_err(|error| unusable(format!("the model {error}")))?;
    match postprocessor(&spec, manifest, None)
        .rows(tensors, &[geometry], &StopSignal::default())
        .pop()
    {
        Some(Outcome::Error(reason)) => Err(unusable(reason)),
        _ => Ok(()),
    }
}

/// Replaces [`Activation::Auto`] by [`Activation::None`] for each output that already holds
/// probabilities. A graph can compute a softmax in many ways, so this tests whether the scores for
/// the `blank` image and for noise are all distributions.
fn decide_activations(
    runner: &Runner,
    manifest: &mut Manifest,
    blank: &NamedTensors,
) -> Result<(), BackendError> {
    for output in &mut manifest.outputs {
        if output.activation == Some(Activation::Auto) && is_distribution(blank, &output.name) {
            let mut rng = Rng::new(2);
            // Two images of noise from -2 to 2, which is about the range of normalized pixels.
            let noise = [(); 2].map(|()| image(&manifest.input, || 4.0 * rng.next_f32() - 2.0));
            let tensors = runner.request(&noise, &[&output.name])?;
            if tensors.iter().all(|tensors| is_distribution(tensors, &output.name)) {
                output.activation = Some(Activation::None);
            }
        }
    }
    Ok(())
}

/// Sets the activation of each output that has one value per pixel, depending on whether it holds
/// logits or the opacities of a mask. This uses a synthetic test image, because noise does not
/// consist of valid pixel values.
fn decide_opacities(
    runner: &Runner,
    manifest: &mut Manifest,
    blank: &NamedTensors,
) -> Result<(), BackendError> {
    if !matches!(manifest.task, OutputKind::Segmentation | OutputKind::Matting | OutputKind::Raw) {
        return Ok(());
    }
    for output in &mut manifest.outputs {
        let name = output.name.as_str();
        if matches!(output.activation, None | Some(Activation::Auto))
            && maps::is_plane(&blank[name])
        {
            let colorful = runner.request(&[test_image(&manifest.input)], &[name])?;
            let values = [blank, &colorful[0]].map(|tensors| tensors[name].clone().into_floats());
            output.activation = maps::activation_of(&values.concat());
        }
    }
    Ok(())
}

fn is_distribution(tensors: &NamedTensors, name: &str) -> bool {
    vector::is_distribution(&tensors[name].clone().into_floats())
}

fn image(input: &InputSpec, value: impl FnMut() -> f32) -> InputImage<'static> {
    let (width, height) = test_size(input);
    let length = (input.channels * height * width) as usize;
    let values = std::iter::repeat_with(value).take(length).collect();
    InputTensor { height, width, values }.into()
}
