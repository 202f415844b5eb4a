//! How a graph takes a batch of images, and whether its outputs can be split by image.

use std::ops::RangeInclusive;

use dlc_image::{InputImage, InputTensor, Normalization};
use dlc_model::backend::BackendError;
use dlc_model::compare;
use dlc_model::manifest::InputSpec;
use dlc_model::onnx::GraphInfo;
use dlc_model::tensor::Tensor;
use dlc_types::Rng;
use ort::session::Session;
use ort::value::DynValue;
use rayon::prelude::*;

use super::session::{Arena, check_input, evaluate, takes_levels, to_input};
use crate::findings::Batching;
use crate::runner::OutputBatch;
use crate::test_image::{test_image, test_size};

/// The maximum number of input values in a batch, which take 4 GiB. It guards against a graph that
/// declares a huge fixed batch size.
const VALUES_MAX: usize = 1 << 30;
/// An image's neighbors may change its outputs by this many times as much as a mere repetition of
/// the batch does. Some kernels of GPUs sum in another order each time.
const NOISE_FACTOR: f64 = 4.0;

/// How a graph takes its input and batches its outputs, as found by running it on a test image.
pub(super) struct Signature {
    channels: usize,
    normalization: Normalization,
    /// Whether the graph takes 8-bit pixel values and normalizes them itself.
    pub(super) takes_levels: bool,
    /// Whether the graph has a second input, a mask that is 1 for the image and 0 for its padding.
    takes_mask: bool,
    /// The only batch size that the graph accepts, if there is one.
    pub(super) fixed_batch: Option<usize>,
    pub(super) batching: Batching,
}

impl Signature {
    /// Returns the signature of the graph of `session`, whose `batching` is known.
    pub(super) fn new(
        session: &Session,
        input: &InputSpec,
        normalization: &Normalization,
        batching: Batching,
    ) -> Result<Signature, BackendError> {
        Ok(Signature {
            channels: input.channels as usize,
            normalization: normalization.clone(),
            takes_levels: takes_levels(session.inputs()),
            takes_mask: session.inputs().len() > 1,
            fixed_batch: check_input(session.inputs(), input)?,
            batching,
        })
    }

    /// Finds the signature of a graph on the CPU by running `session` on noise, which also warms it
    /// up. A graph with a dynamic batch size gets two images if it can take them.
    pub(super) fn discover(
        session: &Session,
        input: &InputSpec,
        normalization: &Normalization,
        graph: &GraphInfo,
    ) -> Result<Signature, BackendError> {
        let mut signature = Signature::new(session, input, normalization, Batching::default())?;
        let image = [noise(input)];
        let run = |size, names: &[&str]| {
            signature.check_size(input, size)?;
            signature.evaluate(session, &image, size, names, Arena::Keep)
        };
        signature.batching = discover_batching(session, graph, signature.fixed_batch, 2, run)?;
        Ok(signature)
    }

    /// Fails if a batch of this `size` would be unreasonably large.
    pub(super) fn check_size(&self, input: &InputSpec, size: usize) -> Result<(), BackendError> {
        if size.saturating_mul(input.len()) > VALUES_MAX {
            return Err(BackendError::BatchOutOfMemory);
        }
        Ok(())
    }

    /// Returns the batch size that each pass must have, or `None` if any size works.
    pub(super) fn required_batch_size(&self) -> Option<usize> {
        let takes_batches = self.batching.takes_batches
            && self.batching.is_batched.values().any(|is_batched| *is_batched);
        if takes_batches { self.fixed_batch } else { Some(1) }
    }

    /// Returns whether a `session` on the CPU [keeps its images apart](keeps_images_apart).
    pub(super) fn keeps_images_apart(&self, session: &Session, input: &InputSpec) -> bool {
        let names = self.batched_outputs(2);
        keeps_images_apart(input, 2, |images| self.run(session, images, &names, Arena::Keep))
    }

    /// Returns the names of the outputs whose first dimension is the batch, or of all outputs if
    /// `images` is 1.
    pub(super) fn batched_outputs(&self, images: usize) -> Vec<&str> {
        let outputs =
            self.batching.is_batched.iter().filter(|(_, is_batched)| **is_batched || images == 1);
        outputs.map(|(name, _)| name.as_str()).collect()
    }

    /// Returns whether all these outputs can be computed for several images at once.
    ///
    /// # Errors
    ///
    /// Fails if the graph has no output of such a name.
    pub(super) fn can_split(&self, names: &[&str]) -> Result<bool, BackendError> {
        let mut can_split = true;
        for name in names {
            let Some(is_batched) = self.batching.is_batched.get(*name) else {
                let known = self.batching.is_batched.keys().cloned().collect();
                return Err(BackendError::UnknownOutput { name: name.to_string(), known });
            };
            can_split &= *is_batched;
        }
        Ok(can_split)
    }

    /// Returns the useful batch sizes up to `size_max` for the outputs `names`.
    pub(super) fn batch_sizes(
        &self,
        names: &[&str],
        size_max: usize,
    ) -> Result<RangeInclusive<usize>, BackendError> {
        let size_max = if self.can_split(names)? { size_max } else { 1 };
        // A graph with a fixed batch size takes as long for fewer images.
        Ok(self.fixed_batch.unwrap_or(1).min(size_max)..=size_max)
    }

    /// Runs images of one size as one batch on the CPU, and returns the outputs `names`.
    pub(super) fn run(
        &self,
        session: &Session,
        images: &[InputImage],
        names: &[&str],
        arena: Arena,
    ) -> Result<OutputBatch, BackendError> {
        let size = self.fixed_batch.unwrap_or(images.len());
        let tensors = self.evaluate(session, images, size, names, arena)?;
        Ok(OutputBatch::new(tensors, size, images.len())?)
    }

    fn evaluate(
        &self,
        session: &Session,
        images: &[InputImage],
        size: usize,
        names: &[&str],
        arena: Arena,
    ) -> Result<Vec<Tensor>, BackendError> {
        let mut inputs = vec![self.pixels(images, size)?];
        inputs.extend(self.mask(images, size)?);
        evaluate(session, &inputs, names, arena)
    }

    /// Returns the shape of the first input, for a batch of this `size`.
    pub(super) fn shape(&self, images: &[InputImage], size: usize) -> [usize; 4] {
        [size, self.channels, images[0].layout.height as usize, images[0].layout.width as usize]
    }

    /// Returns the first input of a batch of this `size`, which `images` fill by repeating.
    pub(super) fn pixels(
        &self,
        images: &[InputImage],
        size: usize,
    ) -> Result<DynValue, BackendError> {
        let shape = self.shape(images, size);
        if self.takes_levels {
            let mut levels = vec![0; shape.iter().product()];
            self.write_levels(images, &mut levels);
            return to_input(&shape, levels);
        }
        let images = Vec::from_iter(images.iter().map(InputImage::borrowed).cycle().take(size));
        to_input(&shape, self.normalization.batch(&images))
    }

    /// Fills `levels` with the 8-bit planes of `images`, and repeats them if there is room left.
    pub(super) fn write_levels(&self, images: &[InputImage], levels: &mut [u8]) {
        let image_bytes = self.channels * images[0].layout.area();
        let (originals, copies) = levels.split_at_mut(images.len() * image_bytes);
        originals.par_chunks_mut(image_bytes).zip(images).for_each(|(planes, image)| {
            planes.copy_from_slice(&self.normalization.levels(std::slice::from_ref(image)));
        });
        let copies = copies.par_chunks_mut(originals.len());
        copies.for_each(|copy| copy.copy_from_slice(&originals[..copy.len()]));
    }

    /// Returns the second input of such a batch, if the graph has one.
    pub(super) fn mask(
        &self,
        images: &[InputImage],
        size: usize,
    ) -> Result<Option<DynValue>, BackendError> {
        if !self.takes_mask {
            return Ok(None);
        }
        let [_, _, height, width] = self.shape(images, size);
        let masks = images.iter().cycle().take(size).flat_map(mask_of).collect();
        to_input(&[size, height, width], masks).map(Some)
    }
}

/// Finds out how a graph batches its outputs. `run` computes a batch of the given size, which is
/// `size` unless the graph or the memory allows only less.
pub(super) fn discover_batching(
    session: &Session,
    graph: &GraphInfo,
    fixed_batch: Option<usize>,
    size: usize,
    run: impl Fn(usize, &[&str]) -> Result<Vec<Tensor>, BackendError>,
) -> Result<Batching, BackendError> {
    let exists = |name: &&str| session.outputs().iter().any(|outlet| outlet.name() == *name);
    let names = graph.outputs.iter().map(|output| output.name.as_str());
    let names: Vec<&str> = names.filter(exists).collect();
    let may_share = !graph.depends_on_batch;
    let mut size = fixed_batch.unwrap_or(if may_share { size } else { 1 });
    let tensors = loop {
        match run(size, &names) {
            Ok(tensors) => break tensors,
            Err(error) if size == 1 || fixed_batch.is_some() => return Err(error),
            Err(BackendError::BatchOutOfMemory) => size /= 2,
            Err(_) => size = 1,
        }
    };
    let is_batched = tensors.iter().map(|tensor| tensor.shape.first() == Some(&size));
    Ok(Batching {
        takes_batches: may_share && size > 1,
        warm_up_images: size,
        is_batched: names.into_iter().map(String::from).zip(is_batched).collect(),
    })
}

/// Returns whether the images of a batch of this `size` are independent: the outputs for a pale
/// image must not change when its neighbors have a high contrast. They change if the graph has
/// `x / x.max()`, or attends over the wrong axis. Also returns `false` if `run` fails.
pub(super) fn keeps_images_apart(
    input: &InputSpec,
    size: usize,
    run: impl Fn(&[InputImage]) -> Result<OutputBatch, BackendError>,
) -> bool {
    let vivid = test_image(input);
    let bytes = vivid.bytes.iter().map(|level| 64 + level / 4).collect();
    let pale = InputImage { layout: vivid.layout, bytes };
    let beside = |neighbor: &InputImage| {
        let mut images = vec![neighbor.borrowed(); size - 1];
        images.push(pale.borrowed());
        Some(run(&images).ok()?.tensors_of(size - 1))
    };
    let (Some(alone), Some(mixed)) = (beside(&pale), beside(&vivid)) else { return false };
    if alone == mixed {
        return true;
    }
    let Some(repeated) = beside(&pale) else { return false };
    let mut outputs = alone.into_iter().zip(mixed).zip(repeated);
    outputs.all(|((alone, mixed), repeated)| {
        let expected = alone.into_floats();
        let distance = |other: Tensor| compare::distance(&other.into_floats(), &expected);
        distance(mixed) <= NOISE_FACTOR * distance(repeated)
    })
}

/// Returns an image of noise from -2 to 2, which is about the range of normalized pixels.
fn noise(input: &InputSpec) -> InputImage<'static> {
    let mut rng = Rng::new(2);
    let (width, height) = test_size(input);
    let length = input.channels * height * width;
    let values = (0..length).map(|_| 4.0 * rng.next_f32() - 2.0).collect();
    InputTensor { height, width, values }.into()
}

fn mask_of(InputImage { layout, .. }: &InputImage) -> Vec<f32> {
    let mut mask = vec![1.0; layout.area()];
    layout.fill_padding(&mut mask, 0.0);
    mask
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn kernels_that_round_differently_each_time_do_not_end_batching() {
        let input = InputSpec { channels: 3, height: 8, width: 8, ..InputSpec::default() };
        let is_apart = |leak: f32| {
            let runs = Cell::new(0.0);
            keeps_images_apart(&input, 2, |images| {
                runs.set(runs.get() + 1.0);
                let value = 1.0 + 1e-4 * runs.get() + leak * f32::from(images[0].bytes[0]);
                Ok(OutputBatch::new(vec![Tensor::vector(vec![value; 2])], 2, 2)?)
            })
        };
        assert!(is_apart(0.0));
        assert!(!is_apart(1e-3));
    }
}
