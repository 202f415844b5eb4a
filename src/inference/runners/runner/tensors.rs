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
        let (kind, elements) = match &tensor.elements {
            Elements::Floats(values) => (FLOATS, cast_slice(values)),
            Elements::Integers(values) => (INTEGERS, cast_slice(values)),
        };
        bytes.push(kind);
        bytes.extend_from_slice(elements);
    }
}

/// Decodes untrusted `bytes`. Returns `None` unless they are exactly `count` tensors.
pub(crate) fn decode(mut bytes: &[u8], count: usize) -> Option<Vec<Tensor>> {
    take_tensors(&mut bytes, count).filter(|_| bytes.is_empty())
}

/// Decodes `count` tensors at the start of `bytes`, and advances past them.
pub(super) fn take_tensors(bytes: &mut &[u8], count: usize) -> Option<Vec<Tensor>> {
    (0..count).map(|_| take_tensor(bytes)).collect()
}

fn take_tensor(bytes: &mut &[u8]) -> Option<Tensor> {
    let dimensions = take::<usize>(bytes, 1)?[0];
    if dimensions > AXES_MAX {
        return None;
    }
    let shape = take::<usize>(bytes, dimensions)?;
    let length = shape.iter().try_fold(1, |length: usize, size| length.checked_mul(*size))?;
    let elements = match take::<u8>(bytes, 1)?[0] {
        FLOATS => Elements::Floats(take(bytes, length)?),
        INTEGERS => Elements::Integers(take(bytes, length)?),
        _ => return None,
    };
    Some(Tensor { shape, elements })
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
