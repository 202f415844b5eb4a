//! Types that all parts share: ids, time, versions and views.
//!
//! Decides: how these values are ordered and printed, and which names are valid. Leaves to
//! others: when the values change.

mod file;
mod ids;
mod member;
mod model_names;
mod rng;
mod time;

pub use self::file::{Blob, BlobId, Digest, FileName, REPLICAS, Version, file_bytes};
pub use self::ids::{
    ClusterId, Incarnation, Index, JobId, NodeId, RequestId, Server, StorageId, Term,
};
pub use self::member::{
    Condition, DiskState, Identity, Member, MemberState, SLOW_LINK, SUCCESSORS, View, ring_position,
};
pub use self::model_names::{ModelFile, ModelName};
pub use self::rng::Rng;
pub use self::time::{RecentRate, Time, WallTime};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("{0:?} is not a valid node name: use 1 to 63 of the characters A-Z a-z 0-9 . _ -")]
    Node(String),
    #[error(
        "{0:?} is not a valid SDFS file name: use 1 to 1024 bytes of text \
         without control characters"
    )]
    File(String),
    #[error(
        "{0:?} is not a valid model name: use 1 to 63 of the characters A-Z a-z 0-9 . _ -, \
         not starting with a dot or a dash"
    )]
    Model(String),
    #[error("{alias:?} is an alias of {model}: choose another name")]
    ModelAlias { alias: &'static str, model: &'static str },
    #[error("{0:?} is the name of a built-in model: choose another one")]
    BuiltinModel(String),
    #[error("{0:?} looks like the name of a file: leave out .onnx")]
    ModelLikeFile(String),
    #[error("{0:?} is not the plain name of a file in the model directory")]
    ModelFile(String),
}
