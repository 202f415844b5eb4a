//! `POST /api/classify`: classifies the image in the request body.

use dlc_client::ClientError;
use dlc_client::error::RegistryError;
use dlc_client::images::labels;
use dlc_client::registry::DEFAULT_MODEL;
use dlc_client::table::{self, Columns};
use dlc_protocol::client::PublishedModel;
use dlc_protocol::scheduler::{Outcome, OutputKind, RANKING_MAX};
use serde_json::Value;

use crate::inference::Inference;
use crate::message::Request;
use crate::{HttpError, upload};

/// An invalid query parameter.
#[derive(Debug, thiserror::Error)]
enum ParameterError {
    #[error("top must be an integer from 1 to {RANKING_MAX}")]
    InvalidTop,
    #[error("labels is empty: give a list such as labels=rose,tulip")]
    NoLabels,
}

impl From<ParameterError> for HttpError {
    fn from(error: ParameterError) -> HttpError {
        HttpError::new(400, "invalid_parameter", error)
    }
}

/// Returns the image's result row. The parameters are `model`, `top` and `labels` (zero-shot).
///
/// # Errors
///
/// Fails if a parameter or the image is invalid, or if the cluster cannot run the model.
pub(crate) fn classify(
    inference: &Inference,
    request: &Request,
    body: Vec<u8>,
) -> Result<Value, HttpError> {
    let top = request.parameter("top").map(table::parse_top).transpose();
    let top = top.map_err(|_| ParameterError::InvalidTop)?;
    let name = request.parameter("model").unwrap_or(DEFAULT_MODEL);
    let published = inference.find_model(name)?;
    let image = upload::to_image(body)?;
    let row = |outcome: &Outcome, published: &PublishedModel| {
        let columns = Columns { top, has_embedding: false, has_provenance: true };
        table::row_json(None, outcome, columns, Some(&published.model.key()))
    };
    let Some(prompts) = request.parameter("labels").map(labels::parse_label_list) else {
        let ranking = inference.infer(&published, OutputKind::Ranking, image)?;
        return Ok(row(&ranking, &published));
    };
    if prompts.is_empty() {
        return Err(ParameterError::NoLabels.into());
    }
    if published.model.name.as_str() != DEFAULT_MODEL {
        return Err(ClientError::from(RegistryError::NoZeroShot(published.model.name)).into());
    }
    let model = inference.default_model()?;
    let zero_shot = model.classifier.zero_shot(&mut inference.client(), prompts)?.classifier;
    let embedding = inference.infer(&model.backbone, OutputKind::Embedding, image)?;
    Ok(row(&zero_shot.add_labels(vec![embedding])[0], &model.backbone))
}
