//! The outputs of a batch, which stay flat until the node has received them.
//!
//! A response has, for each batch, its number of images and then its [tensors].

use bytemuck::bytes_of;
use dlc_model::backend::SignatureError;
use dlc_model::tensor::{NamedTensors, Tensor};

use super::tensors;

/// The requested outputs for consecutive images.
pub struct OutputBatch {
    images: usize,
    /// One tensor per output. The size of its first axis is `images`.
    tensors: Vec<Tensor>,
}

impl OutputBatch {
    /// Takes the outputs of a batch of this `size`, of which the first `images` are no padding.
    /// For a single image, an output need not have an axis for the batch.
    ///
    /// # Errors
    ///
    /// Fails if an output cannot be split by image.
    pub fn new(
        mut tensors: Vec<Tensor>,
        size: usize,
        images: usize,
    ) -> Result<OutputBatch, SignatureError> {
        for tensor in &mut tensors {
            match tensor.shape.first() {
                Some(first) if *first == size => tensor.truncate(images),
                _ if size == 1 => tensor.shape.insert(0, 1),
                _ => return Err(SignatureError::OutputShape(tensor.shape.clone())),
            }
        }
        Ok(OutputBatch { images, tensors })
    }

    /// Returns the outputs for the image at this `index`, without the axis of the batch.
    pub fn tensors_of(&self, index: usize) -> Vec<Tensor> {
        self.tensors.iter().map(|tensor| tensor.slice(index)).collect()
    }

    /// Iterates over [the outputs](OutputBatch::tensors_of) for each image.
    pub fn split(&self) -> impl Iterator<Item = Vec<Tensor>> {
        (0..self.images).map(|index| self.tensors_of(index))
    }
}

pub(super) fn encode(batches: &[OutputBatch]) -> Vec<u8> {
    // A detector's outputs have megabytes per image, which a growing vector would copy again.
    let tensors = batches.iter().flat_map(|batch| &batch.tensors);
    let length: usize = tensors.map(tensors::encoded_length).sum();
    let mut bytes = Vec::with_capacity(batches.len() * size_of::<usize>() + length);
    for batch in batches {
        bytes.extend_from_slice(bytes_of(&batch.images));
        tensors::append(&batch.tensors, &mut bytes);
    }
    bytes
}

/// Decodes untrusted `bytes`. Returns `None` unless they are exactly the outputs `names` for
/// `count` images.
pub(super) fn decode(mut bytes: &[u8], count: usize, names: &[&str]) -> Option<Vec<NamedTensors>> {
    let mut images = Vec::with_capacity(count);
    while images.len() < count {
        let size = tensors::take::<usize>(&mut bytes, 1)?[0];
        let tensors = tensors::take_tensors(&mut bytes, names.len())?;
        let has_batch = tensors.iter().all(|tensor| tensor.shape.first() == Some(&size));
        if !has_batch || !(1..=count - images.len()).contains(&size) {
            return None;
        }
        for index in 0..size {
            let outputs = tensors.iter().map(|tensor| tensor.slice(index).decode());
            images.push(names.iter().map(|name| name.to_string()).zip(outputs).collect());
        }
    }
    bytes.is_empty().then_some(images)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padding_is_dropped_and_only_the_expected_images_are_decoded() {
        let padded = Tensor::new(vec![3, 1], vec![1.0, 2.0, 1.0]);
        let without_batch = Tensor::vector(vec![3.0, 4.0]);
        let batches =
            [OutputBatch::new(vec![padded], 3, 2), OutputBatch::new(vec![without_batch], 1, 1)];
        let bytes = encode(&batches.map(Result::unwrap));
        let image = |values: &[f32]| [("y".into(), Tensor::vector(values.into()))].into();
        let expected = vec![image(&[1.0]), image(&[2.0]), image(&[3.0, 4.0])];
        assert_eq!(decode(&bytes, 3, &["y"]), Some(expected));
        for count in [1, 2, 4] {
            assert_eq!(decode(&bytes, count, &["y"]), None);
        }
        assert!((0..bytes.len()).all(|end| decode(&bytes[..end], 3, &["y"]).is_none()));
    }
}
