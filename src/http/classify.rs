//! `POST /api/classify`: classifies the image in the request body.

use std::num::NonZero;

use dlc_client::ClientError;
use dlc_client::error::RegistryError;
use dlc_client::images::classifier::Classifier;
use dlc_client::images::labels;
use dlc_client::registry::DEFAULT_MODEL;
use dlc_model::postprocess::classification::USUAL_TOP;
use dlc_model::postprocess::{self, OutputRequest};
use dlc_protocol::client::PublishedModel;
use dlc_protocol::job::{OutputKind, OutputSpec};
use dlc_protocol::outcome::Outcome;
use dlc_table::Schema;
use serde_json::Value;

use crate::inference::Inference;
use crate::message::Request;
use crate::{HttpError, upload};

/// An invalid query parameter.
#[derive(Debug, thiserror::Error)]
enum ParameterError {
    #[error("top must be a positive integer")]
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
    let top = request.parameter("top").map(str::parse).transpose();
    let top = top.map_err(|_| ParameterError::InvalidTop)?.map(NonZero::get);
    let name = request.parameter("model").unwrap_or(DEFAULT_MODEL);
    let published = inference.find_model(name)?;
    let image = upload::to_image(body)?;
    let is_classifier = published.model.task == OutputKind::Classification;
    let output = if is_classifier {
        OutputSpec { top, ..OutputSpec::default() }
    } else {
        let request = OutputRequest { top, ..OutputRequest::default() };
        Classifier::load(&mut inference.client(), &published)?.resolve_output(&request)?
    };
    let schema = Schema { has_provenance: true, ..postprocess::schema(&output) };
    let row = |outcome: &Outcome, published: &PublishedModel| {
        let row = dlc_table::row_json(None, outcome, None, &schema, &published.model.key());
        row.map_err(|error| HttpError::new(500, "internal", error))
    };
    let Some(prompts) = request.parameter("labels").map(labels::parse_label_list) else {
        // Requests with the usual values of `top` share a job.
        let top = top.max(Some(USUAL_TOP)).filter(|_| is_classifier);
        return row(&inference.infer(&published, OutputSpec { top, ..output }, image)?, &published);
    };
    if prompts.is_empty() {
        return Err(ParameterError::NoLabels.into());
    }
    if published.model.name.as_str() != DEFAULT_MODEL {
        return Err(ClientError::from(RegistryError::NoZeroShot(published.model.name)).into());
    }
    let model = inference.default_model()?;
    let zero_shot = model.classifier.zero_shot(&mut inference.client(), prompts)?.classifier;
    let embedding = inference.infer(&model.backbone, OutputSpec::embedding(), image)?;
    row(&zero_shot.apply_head(&output, &[embedding])[0], &model.backbone)
}
