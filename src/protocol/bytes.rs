//! Serde adapter that handles an `Arc<[u8]>` as one byte string. By default serde visits each byte
//! separately, which yields the same encoding but is slow.

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serializer};

pub(super) fn serialize<S: Serializer>(bytes: &Arc<[u8]>, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_bytes(bytes)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Arc<[u8]>, D::Error> {
    serde_bytes::ByteBuf::deserialize(from).map(|bytes| bytes.into_vec().into())
}
