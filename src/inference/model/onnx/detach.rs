//! Separates a graph from its weights without copying them.
//!
//! ONNX Runtime parses at most 2 GB, and keeps a copy of all that it has parsed while it loads.

use super::error::OnnxError;
use super::protobuf::{Value, encode_integer, field, fields};
use super::schema::{data_location, entry_proto, graph_proto, model_proto, tensor_proto};

/// The external data file name by which a graph without its weights refers to the original ONNX
/// file, which still has them.
pub const DETACHED_FILE: &str = "weights";
/// The minimum size in bytes of a tensor that is turned into external data. Smaller tensors stay in
/// the graph, because shape inference may need their values.
pub(super) const DETACHED_BYTES_MIN: usize = 64 << 10;

/// Returns `file` with each large initializer as external data, at its offset in `file` itself.
///
/// # Errors
///
/// Fails if the file is malformed.
pub fn detach_weights(file: &[u8]) -> Result<Vec<u8>, OnnxError> {
    rewrite(file, model_proto::GRAPH, &[], |graph| {
        let detached = rewrite(graph, graph_proto::INITIALIZER, &[], |tensor| {
            Ok(field(graph_proto::INITIALIZER, &detach_tensor(tensor, file)?))
        });
        Ok(field(model_proto::GRAPH, &detached?))
    })
}

/// Copies `tensor`, which is a slice of `file`, and replaces large data by a reference into `file`.
fn detach_tensor(tensor: &[u8], file: &[u8]) -> Result<Vec<u8>, OnnxError> {
    // Drop any existing location, which could redirect the tensor to a local file of the node.
    let locations = [tensor_proto::EXTERNAL_DATA, tensor_proto::DATA_LOCATION];
    rewrite(tensor, tensor_proto::RAW_DATA, &locations, |data| {
        if data.len() < DETACHED_BYTES_MIN {
            return Ok(field(tensor_proto::RAW_DATA, data));
        }
        Ok(reference(DETACHED_FILE, data.as_ptr().addr() - file.as_ptr().addr(), data.len()))
    })
}

/// Copies `message` without the `dropped` fields, and replaces each field with this `number` by the
/// fields that `replace` encodes for its payload.
fn rewrite(
    message: &[u8],
    number: u64,
    dropped: &[u64],
    replace: impl Fn(&[u8]) -> Result<Vec<u8>, OnnxError>,
) -> Result<Vec<u8>, OnnxError> {
    let mut rewritten = Vec::new();
    for old in fields(message) {
        let old = old?;
        match old.value {
            Value::Bytes(payload) if old.number == number => rewritten.extend(replace(payload)?),
            _ if dropped.contains(&old.number) => {}
            _ => rewritten.extend(&message[old.start..old.end]),
        }
    }
    Ok(rewritten)
}

/// Encodes the fields of a tensor whose data is this part of the external `file`.
pub(super) fn reference(file: &str, offset: usize, length: usize) -> Vec<u8> {
    let entry = |key: &str, value: &str| {
        let key = field(entry_proto::KEY, key.as_bytes());
        let value = field(entry_proto::VALUE, value.as_bytes());
        field(tensor_proto::EXTERNAL_DATA, &[key, value].concat())
    };
    [
        entry("location", file),
        entry("offset", &offset.to_string()),
        entry("length", &length.to_string()),
        encode_integer(tensor_proto::DATA_LOCATION, data_location::EXTERNAL),
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use test_support::onnx::{external, file, graph, weights};

    use super::*;
    use crate::onnx::{ExternalData, fingerprint, inline_external_data, join};

    #[test]
    fn the_detached_graph_refers_to_nothing_but_its_own_file() {
        let values = Vec::from_iter((0..DETACHED_BYTES_MIN).map(|index| index as u8));
        // The file declares a location, and then that it is not in use.
        let decoy = external("large", &[], "secret", 0);
        let decoy = fields(&decoy).map(|field| field.unwrap());
        let decoy = decoy.filter(|field| field.number == tensor_proto::EXTERNAL_DATA);
        let mut large = weights("large", 2, &[values.len() as i64], values);
        for entry in decoy {
            let Value::Bytes(payload) = entry.value else { panic!("an entry is a message") };
            large.extend(field(entry.number, payload));
        }
        let original = file(graph(&[], &[weights("small", 2, &[1], vec![7]), large], &[], &[]));
        let detached = detach_weights(&original).unwrap();
        assert!(detached.len() < 200, "{}", detached.len());
        let measure = &mut |data: &ExternalData| Ok::<_, OnnxError>(data.length.unwrap());
        let restored = join(inline_external_data(&detached, measure).unwrap().unwrap(), |data| {
            assert_eq!(data.file, DETACHED_FILE);
            original[data.offset as usize..][..data.length.unwrap() as usize].to_vec()
        });
        assert_eq!(fingerprint(&restored), fingerprint(&original));
    }
}
