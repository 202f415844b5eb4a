//! The errors of the sorter's endpoints, and their HTTP responses.

use std::path::PathBuf;

use dlc_http::HttpError;
use dlc_model::manifest::InvalidLabel;
use dlc_protocol::types::{ModelName, NameError};
use dlc_source::SourceError;
use serde_json::json;

/// Why a request is rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiError {
    #[error(
        "POST is supported only for /api/classify, examples, find, train, thumbnail and photos"
    )]
    UnknownEndpoint,
    #[error("the request is not valid: {0}")]
    InvalidJson(#[from] serde_json::Error),
    #[error("sizes does not add up to the length of the body")]
    SizesMismatch,
    #[error("there are too many images for one search: search them in parts")]
    TooManyImages,
    /// These content hashes are not in the embedding cache.
    #[error("some images are unknown: upload them to /api/examples first")]
    UnknownImages(Vec<String>),
    #[error("give some words, or at least two labels with an image each")]
    TooFewLabels,
    #[error("there are too many photographs or names for one page: sort them in parts")]
    ProblemTooLarge,
    #[error(transparent)]
    InvalidLabel(#[from] InvalidLabel),
    #[error(transparent)]
    InvalidModelName(#[from] NameError),
    #[error("a model named {0} already exists: use another name, or send \"replace\": true")]
    ModelExists(ModelName),
    /// The path is missing or not allowed. The two look alike, so that clients cannot probe paths.
    #[error("{0:?} was not found in the shared folders (--share)")]
    NotShared(PathBuf),
    #[error("{} has too many files: choose a subfolder", .0.display())]
    TooManyFiles(PathBuf),
    #[error("{} is too large or not a regular file: convert it to JPEG", .0.display())]
    UnsuitableFile(PathBuf),
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: SourceError },
}

impl From<ApiError> for HttpError {
    fn from(error: ApiError) -> HttpError {
        let response = |status, code| HttpError::new(status, code, &error);
        match &error {
            ApiError::UnknownEndpoint => response(404, "not_found"),
            ApiError::InvalidJson(_) => response(400, "invalid_json"),
            ApiError::SizesMismatch => response(400, "invalid_parameter"),
            ApiError::TooFewLabels | ApiError::InvalidLabel(_) => response(400, "invalid_labels"),
            ApiError::InvalidModelName(_) => response(400, "invalid_model_name"),
            ApiError::UnsuitableFile(_) => response(400, "invalid_image"),
            ApiError::NotShared(_) => response(403, "not_shared"),
            ApiError::UnknownImages(images) => {
                response(409, "unknown_images").with_field("missing", json!(images))
            }
            ApiError::ModelExists(name) => {
                response(409, "model_exists").with_field("taken", json!(name))
            }
            ApiError::TooManyImages | ApiError::ProblemTooLarge | ApiError::TooManyFiles(_) => {
                response(413, "too_large")
            }
            ApiError::Read { .. } => response(500, "internal"),
        }
    }
}
