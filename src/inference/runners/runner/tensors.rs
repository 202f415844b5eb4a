//! The encoding of the tensors that a [runner](crate::runner) returns. For each image and each
//! requested output, it has the number of dimensions, their sizes, whether the elements are
//! integers, and the elements, all in native byte order.

use bytemuck::{Pod, bytes_of, cast_slice, pod_collect_to_vec};
use dlc_model::tensor::{Elements, NamedTensors, Tensor};

const FLOATS: u8 = 0;
const INTEGERS: u8 = 1;

/// Encodes the tensors with these `names`, which every image must have.
pub(crate) fn encode(images: &[NamedTensors], names: &[&str]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for tensor in images.iter().flat_map(|tensors| names.iter().map(|name| &tensors[*name])) {
        bytes.extend_from_slice(bytes_of(&tensor.shape.len()));
        bytes.extend_from_slice(cast_slice(&tensor.shape));
        let (kind, elements) = match &tensor.elements {
            Elements::Floats(values) => (FLOATS, cast_slice(values)),
            Elements::Integers(values) => (INTEGERS, cast_slice(values)),
        };
        bytes.push(kind);
        bytes.extend_from_slice(elements);
    }
    bytes
}

/// Decodes untrusted `bytes`. Returns `None` unless they are exactly the tensors of `count` images.
pub(crate) fn decode(mut bytes: &[u8], count: usize, names: &[&str]) -> Option<Vec<NamedTensors>> {
    let mut images = Vec::new();
    for _ in 0..count {
        let mut tensors = NamedTensors::new();
        for name in names {
            tensors.insert(name.to_string(), take_tensor(&mut bytes)?);
        }
        images.push(tensors);
    }
    if bytes.is_empty() { Some(images) } else { None }
}

/// Decodes the tensor at the start of `bytes`, and advances past it.
fn take_tensor(bytes: &mut &[u8]) -> Option<Tensor> {
    let dimensions = take::<usize>(bytes, 1)?[0];
    let shape = take::<usize>(bytes, dimensions)?;
    let length = shape.iter().try_fold(1, |length: usize, size| length.checked_mul(*size))?;
    let elements = match take::<u8>(bytes, 1)?[0] {
        FLOATS => Elements::Floats(take(bytes, length)?),
        INTEGERS => Elements::Integers(take(bytes, length)?),
        _ => return None,
    };
    Some(Tensor { shape, elements })
}

fn take<T: Pod>(bytes: &mut &[u8], count: usize) -> Option<Vec<T>> {
    Some(pod_collect_to_vec(bytes.split_off(..count.checked_mul(size_of::<T>())?)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_encoding_is_decoded() {
        let matrix = Tensor { shape: vec![2, 1], elements: Elements::Integers(vec![1, 2]) };
        let empty = Tensor::new(vec![0, 4], vec![]);
        let images = vec![NamedTensors::from([("a".into(), matrix), ("b".into(), empty)]); 2];
        let names = ["b", "a"];
        let bytes = encode(&images, &names);
        assert_eq!(decode(&bytes, 2, &names), Some(images));
        assert_eq!(decode(&bytes, 1, &names), None);
        assert!((0..bytes.len()).all(|end| decode(&bytes[..end], 2, &names).is_none()));
        for overflowing in [&[usize::MAX][..], &[2, 1 << 32, 1 << 32], &[1, 1 << 62]] {
            assert_eq!(decode(cast_slice(overflowing), 1, &["a"]), None);
        }
    }
}
