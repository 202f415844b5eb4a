//! The encoding of tensors between processes. For each tensor, it has the number of dimensions,
//! their sizes, whether the elements are integers, and the elements, all in native byte order.

use bytemuck::{Pod, bytes_of, cast_slice, pod_collect_to_vec};
use dlc_model::tensor::{Elements, Tensor};

const FLOATS: u8 = 0;
const INTEGERS: u8 = 1;
/// The most axes of a tensor, as in NumPy. Each image gets a copy of the shape.
const AXES_MAX: usize = 64;

pub(crate) fn encode(tensors: &[Tensor]) -> Vec<u8> {
    let mut bytes = Vec::new();
    append(tensors, &mut bytes);
    bytes
}

pub(super) fn append(tensors: &[Tensor], bytes: &mut Vec<u8>) {
    for tensor in tensors {
        bytes.extend_from_slice(bytes_of(&tensor.shape.len()));
        bytes.extend_from_slice(cast_slice(&tensor.shape));
        let (kind, elements) = kind_and_bytes(tensor);
        bytes.push(kind);
        bytes.extend_from_slice(elements);
    }
}

pub(super) fn encoded_length(tensor: &Tensor) -> usize {
    (1 + tensor.shape.len()) * size_of::<usize>() + 1 + kind_and_bytes(tensor).1.len()
}

fn kind_and_bytes(tensor: &Tensor) -> (u8, &[u8]) {
    match &tensor.elements {
        Elements::Floats(values) => (FLOATS, cast_slice(values)),
        Elements::Integers(values) => (INTEGERS, cast_slice(values)),
    }
}

/// A tensor whose elements are still in the bytes of its message.
pub(super) struct EncodedTensor<'a> {
    pub(super) shape: Vec<usize>,
    has_integers: bool,
    bytes: &'a [u8],
}

impl EncodedTensor<'_> {
    /// Returns the part at this `index` of the first axis, without that axis.
    pub(super) fn slice(&self, index: usize) -> EncodedTensor<'_> {
        let length = self.bytes.len() / self.shape[0];
        let bytes = &self.bytes[index * length..][..length];
        EncodedTensor { shape: self.shape[1..].to_vec(), bytes, ..*self }
    }

    pub(super) fn decode(self) -> Tensor {
        let elements = if self.has_integers {
            Elements::Integers(
                self.bytes.as_chunks().0.iter().copied().map(i64::from_ne_bytes).collect(),
            )
        } else {
            Elements::Floats(
                self.bytes.as_chunks().0.iter().copied().map(f32::from_ne_bytes).collect(),
            )
        };
        Tensor { shape: self.shape, elements }
    }
}

/// Decodes untrusted `bytes`. Returns `None` unless they are exactly `count` tensors.
pub(crate) fn decode(mut bytes: &[u8], count: usize) -> Option<Vec<Tensor>> {
    let tensors = take_tensors(&mut bytes, count).filter(|_| bytes.is_empty())?;
    Some(tensors.into_iter().map(EncodedTensor::decode).collect())
}

/// Finds `count` tensors at the start of `bytes`, and advances past them.
pub(super) fn take_tensors<'a>(
    bytes: &mut &'a [u8],
    count: usize,
) -> Option<Vec<EncodedTensor<'a>>> {
    (0..count).map(|_| take_tensor(bytes)).collect()
}

fn take_tensor<'a>(bytes: &mut &'a [u8]) -> Option<EncodedTensor<'a>> {
    let dimensions = take::<usize>(bytes, 1)?[0];
    if dimensions > AXES_MAX {
        return None;
    }
    let shape = take::<usize>(bytes, dimensions)?;
    let length = shape.iter().try_fold(1, |length: usize, size| length.checked_mul(*size))?;
    let kind = take::<u8>(bytes, 1)?[0];
    let element_bytes = match kind {
        FLOATS => size_of::<f32>(),
        INTEGERS => size_of::<i64>(),
        _ => return None,
    };
    let bytes = bytes.split_off(..length.checked_mul(element_bytes)?)?;
    Some(EncodedTensor { shape, has_integers: kind == INTEGERS, bytes })
}

pub(super) fn take<T: Pod>(bytes: &mut &[u8], count: usize) -> Option<Vec<T>> {
    Some(pod_collect_to_vec(bytes.split_off(..count.checked_mul(size_of::<T>())?)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_encoding_is_decoded() {
        let matrix = Tensor { shape: vec![2, 1], elements: Elements::Integers(vec![1, 2]) };
        let empty = Tensor::new(vec![0, 4], vec![]);
        let tensors = vec![matrix, empty];
        let bytes = encode(&tensors);
        assert_eq!(decode(&bytes, 2), Some(tensors));
        assert_eq!(decode(&bytes, 1), None);
        assert!((0..bytes.len()).all(|end| decode(&bytes[..end], 2).is_none()));
        assert_eq!(decode(&encode(&[Tensor::new(vec![1; AXES_MAX + 1], vec![0.0])]), 1), None);
        for overflowing in [&[usize::MAX][..], &[2, 1 << 32, 1 << 32], &[1, 1 << 62]] {
            assert_eq!(decode(cast_slice(overflowing), 1), None);
        }
    }
}
