//! Prepares a job that gives each image to the server of an endpoint, together with a prompt.

use std::time::{Duration, Instant};

use dlc_endpoint::{Prompt, PromptError};
use dlc_messages::client::{NodeRequest, PublishedModel, Refusal, Reply};
use dlc_messages::scheduler::JobCommand;
use dlc_model::postprocess::extras;
use dlc_types::ModelName;
use dlc_types::failure::LoadFailure;
use dlc_types::job::{OutputSpec, SinkSpec};
use dlc_types::model::OutputKind;
use dlc_types::text::shorten;

use super::request::JobRequest;
use super::{POLL_PERIOD_MIN, PreparedJob};
use crate::error::{ErrorKind, OperationError};
use crate::{Client, ClientError, ask, registry};

/// How long the members are asked whether they have an endpoint.
const CHECK_TIME_MAX: Duration = Duration::from_secs(3);
/// The length to which a job and its table record the prompt. Each task carries that record.
const SHOWN_PROMPT_CHARS_MAX: usize = 1_000;

/// Returns the columns of a job with this `prompt`, apart from its kept columns.
///
/// # Errors
/// The prompt is unusable, or its schema has a field with the name of the column of `--metadata`.
pub fn output_of(prompt: &Prompt, request: &JobRequest) -> Result<OutputSpec, ClientError> {
    let output = OutputSpec {
        kind: OutputKind::Answer,
        answer: prompt.columns().map_err(EndpointError::Prompt)?,
        has_sent_size: true,
        prompt: Some(shorten(&prompt.text, SHOWN_PROMPT_CHARS_MAX)),
        has_metadata: request.rows.output.metadata,
        is_full_decode: request.rows.output.full_decode,
        ..OutputSpec::default()
    };
    extras::check(&output).map_err(|_| EndpointError::MetadataTaken)?;
    Ok(output)
}

/// Turns `request` into a job whose model is `prompt`. The request's `out` must be normalized.
///
/// # Errors
/// As for [`output_of`], or no node has the prompt's endpoint, or a request fails.
pub fn prepare(
    client: &mut Client,
    request: JobRequest,
    prompt: &Prompt,
) -> Result<PreparedJob, ClientError> {
    let output = output_of(prompt, &request)?;
    let model = registry::publish_prompt(client, prompt)?;
    if !client.has_own_node {
        check_endpoint(client, &model)?;
    }
    let (mut spec, _) = request.into_spec(&model);
    spec.output = OutputSpec { kept: spec.output.kept, ..output };
    if let SinkSpec::Parts(parts) = &mut spec.sink {
        parts.model = registry::identify(client, &model)?;
    }
    let manifest = registry::read_manifest(client, &model)?;
    spec.model_record = Some(registry::describe_first(&model, &manifest).into());
    Ok(PreparedJob { spec, zero_shot: None, unshared: None })
}

/// Refuses a job whose endpoint no member knows, because its name is probably mistyped.
fn check_endpoint(client: &mut Client, model: &PublishedModel) -> Result<(), ClientError> {
    let request = NodeRequest::TryModel(model.files().into());
    let deadline = Instant::now() + CHECK_TIME_MAX;
    let mut cause = String::new();
    for member in ask!(client.request(NodeRequest::Members), Reply::Members)? {
        // A member that does not say in time that it lacks the endpoint may well have it.
        let Some(mut node) = client.of_member(member.addr, CHECK_TIME_MAX) else { return Ok(()) };
        let mut reply = node.request(request.clone());
        while matches!(reply, Ok(Reply::Pending)) && Instant::now() < deadline {
            std::thread::sleep(POLL_PERIOD_MIN);
            reply = node.request(request.clone());
        }
        match reply {
            Err(ClientError::Refused(Refusal::TrialFailed(LoadFailure::NoEndpoint(reason)))) => {
                cause = reason;
            }
            _ => return Ok(()),
        }
    }
    withdraw(client, model.model.name.clone());
    Err(EndpointError::Unknown(cause).into())
}

/// Unpublishes the model of a job that was not submitted. A failure only leaves a line in `models`.
pub(super) fn withdraw(client: &mut Client, model: ModelName) {
    let _ = client.change(JobCommand::RemoveModel(model));
}

/// Why a job cannot call an endpoint.
#[derive(Debug, thiserror::Error)]
enum EndpointError {
    #[error(transparent)]
    Prompt(PromptError),
    #[error("--schema has a property `metadata`: rename it, or remove --metadata")]
    MetadataTaken,
    /// No node has the endpoint. The text says so, and names the remedy.
    #[error("{0}")]
    Unknown(String),
}

impl OperationError for EndpointError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Prompt(_) | Self::MetadataTaken => ErrorKind::InvalidInput,
            Self::Unknown(_) => ErrorKind::NotFound,
        }
    }
}
