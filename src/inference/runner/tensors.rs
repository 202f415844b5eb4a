//! The encoding of a runner's response. For each image and each requested output, it has the number
//! of dimensions, their sizes, and the values, all in this machine's representation.

use bytemuck::{Pod, bytes_of, cast_slice, pod_collect_to_vec};
use dlc_model::tensor::{NamedTensors, Tensor};

/// Encodes the tensors with these `names`, which every image must have.
pub(super) fn encode(images: &[NamedTensors], names: &[&str]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for tensor in images.iter().flat_map(|tensors| names.iter().map(|name| &tensors[*name])) {
        bytes.extend_from_slice(bytes_of(&tensor.shape.len()));
        bytes.extend_from_slice(cast_slice(&tensor.shape));
        bytes.extend_from_slice(cast_slice(&tensor.values));
    }
    bytes
}

/// Decodes untrusted `bytes`. Returns `None` unless they are exactly the tensors of `count` images.
pub(super) fn decode(mut bytes: &[u8], count: usize, names: &[&str]) -> Option<Vec<NamedTensors>> {
    let mut next_tensor = |name: &&str| {
        let dimensions = take::<usize>(&mut bytes, 1)?[0];
        let shape = take::<usize>(&mut bytes, dimensions)?;
        let length = shape.iter().try_fold(1, |length: usize, size| length.checked_mul(*size))?;
        Some((name.to_string(), Tensor { shape, values: take(&mut bytes, length)? }))
    };
    let images = (0..count).map(|_| names.iter().map(&mut next_tensor).collect());
    images.collect::<Option<_>>().filter(|_| bytes.is_empty())
}

fn take<T: Pod>(bytes: &mut &[u8], count: usize) -> Option<Vec<T>> {
    Some(pod_collect_to_vec(bytes.split_off(..count.checked_mul(size_of::<T>())?)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_encoding_is_decoded() {
        let matrix = Tensor { shape: vec![2, 1], values: vec![1.0, 2.0] };
        let empty = Tensor { shape: vec![0, 4], values: vec![] };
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
