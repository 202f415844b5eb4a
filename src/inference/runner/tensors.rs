//! The encoding of a runner's response. For each image and each requested output, it has the number
//! of dimensions, their sizes, whether the elements are integers, and the elements, all in this machine's representation.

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
    let mut next_tensor = |name: &&str| {
        let dimensions = take::<usize>(&mut bytes, 1)?[0];
        let shape = take::<usize>(&mut bytes, dimensions)?;
        let length = shape.iter().try_fold(1, |length: usize, size| length.checked_mul(*size))?;
        let elements = match take::<u8>(&mut bytes, 1)?[0] {
            FLOATS => Elements::Floats(take(&mut bytes, length)?),
            INTEGERS => Elements::Integers(take(&mut bytes, length)?),
            _ => return None,
        };
        Some((name.to_string(), Tensor { shape, elements }))
    };
    let images = (0..count).map(|_| names.iter().map(&mut next_tensor).collect());
    let images = images.collect();
    if bytes.is_empty() { images } else { None }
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
