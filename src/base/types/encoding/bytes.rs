//! Serde adapter that handles an `Arc<[u8]>` as one byte string. By default serde visits each byte
//! separately, which yields the same encoding but is slow.

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serializer};

/// Writes the bytes as one byte string.
pub fn serialize<S: Serializer>(bytes: &Arc<[u8]>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// Reads a byte string.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<[u8]>, D::Error> {
    serde_bytes::ByteBuf::deserialize(deserializer).map(|bytes| bytes.into_vec().into())
}
