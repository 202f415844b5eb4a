//! How a graph takes a batch of images, and how its outputs are split by image.

use std::ops::RangeInclusive;

use dlc_image::{InputImage, InputTensor, Normalization};
use dlc_model::backend::{BackendError, SignatureError};
use dlc_model::manifest::InputSpec;
use dlc_model::onnx::GraphInfo;
use dlc_model::tensor::{NamedTensors, Tensor};
use dlc_types::Rng;
use ort::session::Session;
use ort::value::DynValue;

use super::session::{Arena, check_input, evaluate, takes_levels, to_input};
use crate::agreement::test_image;
use crate::findings::Batching;
use crate::test_size::test_size;

/// The maximum number of input values in a batch, which take 4 GiB. It guards against a graph that
/// declares a huge fixed batch size.
const VALUES_MAX: usize = 1 << 30;

/// How a graph takes its input and batches its outputs, as found by running it on noise.
pub(super) struct Signature {
    channels: usize,
    normalization: Normalization,
    /// Whether the graph takes 8-bit pixel values and normalizes them itself.
    takes_levels: bool,
    /// Whether the graph has a second input, a mask that is 1 for the image and 0 for its padding.
    takes_mask: bool,
    /// The only batch size that the graph accepts, if there is one.
    pub(super) fixed_batch: Option<usize>,
    pub(super) batching: Batching,
}

/// The inputs of one pass.
pub(super) struct Batch {
    inputs: Vec<DynValue>,
    /// The number of real images in the batch.
    count: usize,
    /// The size of the batch dimension, including the copies that pad a fixed batch size.
    size: usize,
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

    /// Finds a graph's signature by running `session` on noise images of the [`test_size`], which
    /// also warms it up. A graph with a dynamic batch size gets two images if it can take them.
    pub(super) fn discover(
        session: &Session,
        input: &InputSpec,
        normalization: &Normalization,
        graph: &GraphInfo,
    ) -> Result<Signature, BackendError> {
        let mut signature = Signature::new(session, input, normalization, Batching::default())?;
        let fixed_batch = signature.fixed_batch;
        let exists = |name: &&str| session.outputs().iter().any(|outlet| outlet.name() == *name);
        let names = graph.outputs.iter().map(|output| output.name.as_str());
        let names: Vec<&str> = names.filter(exists).collect();
        let run = |images: usize| {
            let noise = signature.noise(input, images)?;
            let tensors = evaluate(session, &noise.inputs, &names, Arena::Keep)?;
            let has_batch = |tensor: Tensor| tensor.shape.first() == Some(&images);
            Ok::<_, BackendError>((images, Vec::from_iter(tensors.into_iter().map(has_batch))))
        };
        let may_share = !graph.depends_on_batch;
        let (images, is_batched) = match fixed_batch {
            None if may_share => run(2).or_else(|_| run(1))?,
            _ => run(fixed_batch.unwrap_or(1))?,
        };
        signature.batching = Batching {
            takes_batches: may_share && images > 1,
            warm_up_images: images,
            is_batched: names.into_iter().map(String::from).zip(is_batched).collect(),
        };
        Ok(signature)
    }

    /// Returns a batch of `count` copies of a noise image.
    pub(super) fn noise(&self, input: &InputSpec, count: usize) -> Result<Batch, BackendError> {
        if count.saturating_mul(input.len()) > VALUES_MAX {
            return Err(BackendError::BatchOutOfMemory);
        }
        let mut rng = Rng::new(2);
        // Noise from -2 to 2, which is about the range of normalized pixels.
        let (width, height) = test_size(input);
        let length = input.channels * height * width;
        let values = (0..length).map(|_| 4.0 * rng.next_f32() - 2.0).collect();
        let image = InputImage::from(InputTensor { height, width, values });
        self.batch(&vec![image.borrowed(); count])
    }

    /// Returns the batch size that each pass must have, or `None` if any size works.
    pub(super) fn required_batch_size(&self) -> Option<usize> {
        let takes_batches = self.batching.takes_batches
            && self.batching.is_batched.values().any(|is_batched| *is_batched);
        if takes_batches { self.fixed_batch } else { Some(1) }
    }

    /// Returns whether the images of a batch are independent: the outputs for a pale image must not
    /// change when it is batched with a high-contrast image. They change if the graph has
    /// `x / x.max()`, or attends over the wrong axis. Also returns `false` if the model fails on
    /// such a batch.
    pub(super) fn keeps_images_apart(&self, session: &Session, input: &InputSpec) -> bool {
        let vivid = test_image(input);
        let bytes = vivid.bytes.iter().map(|level| 64 + level / 4).collect();
        let pale = InputImage { layout: vivid.layout, bytes };
        let beside = |other: &InputImage| {
            let batch = self.batch(&[other.borrowed(), pale.borrowed()]).ok()?;
            batch.run(session, &self.batched_outputs(2), Arena::Keep).ok()?.pop()
        };
        beside(&pale).is_some_and(|outputs| beside(&vivid) == Some(outputs))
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

    /// Builds the model's inputs from images of one size. A fixed batch size is reached by
    /// repeating the images.
    pub(super) fn batch(&self, images: &[InputImage]) -> Result<Batch, BackendError> {
        let count = images.len();
        let size = self.fixed_batch.unwrap_or(count);
        let images = Vec::from_iter(images.iter().map(InputImage::borrowed).cycle().take(size));
        let [height, width] =
            [images[0].layout.height, images[0].layout.width].map(|side| side as usize);
        let shape = [size, self.channels, height, width];
        let pixels = if self.takes_levels {
            to_input(&shape, self.normalization.levels(&images))?
        } else {
            to_input(&shape, self.normalization.batch(&images))?
        };
        let mut inputs = vec![pixels];
        if self.takes_mask {
            let masks = images.iter().flat_map(mask_of).collect();
            inputs.push(to_input(&[size, height, width], masks)?);
        }
        Ok(Batch { inputs, count, size })
    }
}

impl Batch {
    /// Returns the outputs `names` for each image.
    pub(super) fn run(
        &self,
        session: &Session,
        names: &[&str],
        arena: Arena,
    ) -> Result<Vec<NamedTensors>, BackendError> {
        let mut images = vec![NamedTensors::new(); self.count];
        for (name, batch) in names.iter().zip(evaluate(session, &self.inputs, names, arena)?) {
            for (image, tensor) in images.iter_mut().zip(split(batch, self.size)?) {
                image.insert(name.to_string(), tensor);
            }
        }
        Ok(images)
    }
}

fn mask_of(InputImage { layout, .. }: &InputImage) -> Vec<f32> {
    let mut mask = vec![1.0; layout.area()];
    layout.fill_padding(&mut mask, 0.0);
    mask
}

/// Returns one tensor per image. For a single image, an output need not have a batch dimension.
fn split(mut batch: Tensor, images: usize) -> Result<Vec<Tensor>, SignatureError> {
    let has_batch = batch.shape.first() == Some(&images);
    if images == 1 {
        if has_batch {
            batch.shape.remove(0);
        }
        return Ok(vec![batch]);
    }
    if !has_batch {
        return Err(SignatureError::OutputShape(batch.shape));
    }
    Ok((0..images).map(|index| batch.slice(index)).collect())
}
