//! Why a name is refused.

/// A name failed validation. The variants carry the rejected name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// Not a valid [`NodeId`](crate::NodeId).
    #[error("{0:?} is not a valid node name: use 1 to 63 of the characters A-Z a-z 0-9 . _ -")]
    Node(String),
    /// Not a valid [`JobId`](crate::JobId).
    #[error("{0:?} is not a job: use a job ID from `job_info`")]
    Job(String),
    /// Not a valid [`FileName`](crate::FileName).
    #[error(
        "{0:?} is not a valid SDFS file name: use 1 to 1024 bytes of text without control \
         characters"
    )]
    File(String),
    /// Not a valid [`ModelName`](crate::ModelName).
    #[error(
        "{0:?} is not a valid model name: use 1 to 63 of the characters A-Z a-z 0-9 . _ -, not \
         starting with a dot or a dash"
    )]
    Model(String),
    /// The name is reserved as an alias of another model.
    #[error("{alias:?} is an alias of {model}: choose another name")]
    ModelAlias {
        /// The rejected name.
        alias: &'static str,
        /// The model that the alias refers to.
        model: &'static str,
    },
    /// The name is reserved for a built-in model.
    #[error("{0:?} is the name of a built-in model: choose another one")]
    BuiltinModel(String),
    /// The name ends in `.onnx`, so commands would treat it as a path.
    #[error("{0:?} looks like the name of a file: leave out .onnx")]
    ModelLikeFile(String),
    /// Not a valid [`ModelFile`](crate::ModelFile).
    #[error("{0:?} is not the plain name of a file in the model directory")]
    ModelFile(String),
}
