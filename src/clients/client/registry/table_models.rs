//! Finds the model that has computed a table of embeddings, and checks which heads fit that table.
//!
//! A linear head gives wrong rows, and no error, on the embeddings of another model or of another
//! preprocessing. So the table's record of its model must prove that they are the head's own.

use dlc_datasets::RecordedModel;
use dlc_import::identity;
use dlc_messages::client::{PublishedModel, Refusal};
use dlc_model::manifest::Manifest;
use dlc_model::postprocess::OutputRequest;
use dlc_types::ModelName;
use dlc_types::model::{HubCommit, ModelOrigin, OutputKind};

use super::{find_by_name, find_pinned, published, read_manifest, saved_linear_probes};
use crate::{Client, ClientError};

/// What a table records about the origin of its embeddings.
pub struct TableModel {
    recorded: RecordedModel,
    /// `None` if the table records no model, and the user vouches for `recorded`.
    identity: Option<String>,
    /// The table's value of `--output`.
    output: Vec<String>,
}

impl TableModel {
    /// Combines the result of [`dlc_datasets::model_of_table`] with the table's `--output`.
    pub fn new(recorded: RecordedModel, identity: String, output: Vec<String>) -> TableModel {
        TableModel { recorded, identity: Some(identity), output }
    }

    /// Takes the user's word that the model `name` has computed a table that records none.
    pub fn named(name: &str) -> TableModel {
        let recorded = RecordedModel::Other { name: name.into(), digest: String::new() };
        TableModel { recorded, identity: None, output: Vec::new() }
    }

    /// Returns the model as the table names it.
    pub fn recorded(&self) -> &RecordedModel {
        &self.recorded
    }

    /// Returns whether the table itself records its model under this `name`.
    pub fn is_recorded_as(&self, name: &str) -> bool {
        self.identity.is_some() && self.recorded.name() == name
    }

    /// Returns whether the embeddings of both tables can be compared.
    pub fn is_same(&self, other: &TableModel) -> bool {
        let is_same_model = match (&self.identity, &other.identity) {
            (Some(own), Some(other)) => own == other,
            _ => self.recorded.name() == other.recorded.name(),
        };
        is_same_model && self.output == other.output
    }

    /// Returns the options with which the model computes the table's embeddings.
    pub fn request(&self) -> OutputRequest {
        let output = self.output.clone();
        OutputRequest { task: Some(OutputKind::Embedding), output, ..OutputRequest::default() }
    }

    /// Resolves the model `name`. The table's own repository is pinned to the table's commit.
    ///
    /// # Errors
    /// As for [`find_pinned`].
    pub fn resolve(
        &self,
        client: &mut Client,
        name: &str,
        request: &OutputRequest,
    ) -> Result<PublishedModel, ClientError> {
        let commit = match self.recorded.clone() {
            RecordedModel::Hub { repository, commit } => Some(HubCommit { repository, commit }),
            RecordedModel::Checkpoint { .. } | RecordedModel::Other { .. } => None,
        };
        find_pinned(client, name, request, commit.as_ref())
    }

    /// Resolves the model `name`, and returns it if it has computed the table.
    ///
    /// # Errors
    /// As for [`find_pinned`].
    pub fn find(
        &self,
        client: &mut Client,
        name: &str,
    ) -> Result<Option<PublishedModel>, ClientError> {
        if self.identity.is_none() {
            return self.resolve(client, name, &self.request()).map(Some);
        }
        // The options of a job decide how an ambiguous ONNX file is imported, and so its identity.
        let with_embeddings = OutputRequest { embeddings: true, ..OutputRequest::default() };
        for request in [with_embeddings, self.request(), OutputRequest::default()] {
            let model = self.resolve(client, name, &request)?;
            if self.is_from(&model, &read_manifest(client, &model)?) {
                return Ok(Some(model));
            }
        }
        Ok(None)
    }

    fn is_from(&self, model: &PublishedModel, manifest: &Manifest) -> bool {
        Some(identity::digest_of_first(manifest, model.weights.blob.digest)) == self.identity
    }

    /// Returns whether the table has the embeddings that a linear head on `model` takes.
    ///
    /// # Errors
    /// A manifest cannot be read, or the backbone of a linear probe cannot be resolved.
    pub fn fits(&self, client: &mut Client, model: &PublishedModel) -> Result<bool, ClientError> {
        if self.identity.is_none() {
            let named = self.resolve(client, self.recorded.name(), &self.request())?;
            let manifest = read_manifest(client, &named)?;
            let identity = identity::digest_of_first(&manifest, named.weights.blob.digest);
            return TableModel::new(self.recorded.clone(), identity, Vec::new())
                .fits(client, model);
        }
        let manifest = read_manifest(client, model)?;
        let own_output = manifest.embedding_output().map(|output| &output.name);
        if self.output.first().is_some_and(|selected| Some(selected) != own_output) {
            return Ok(false);
        }
        if self.is_from(model, &manifest) {
            return Ok(true);
        }
        // A linear probe also fits the tables of its backbone, and of the other probes on that.
        let Some(backbone) = &manifest.backbone else { return Ok(false) };
        let source = match self.find_known(client, model)? {
            None => self.find(client, backbone)?,
            source => source,
        };
        let Some(source) = source else { return Ok(false) };
        let aspects =
            identity::of_embeddings(&read_manifest(client, &source)?, source.weights.blob.digest);
        Ok(aspects == identity::of_embeddings(&manifest, model.weights.blob.digest))
    }

    /// Returns the table's model if it is published with the weights of `probe`, or is a linear
    /// probe or built in. This downloads nothing that a stranger's table names.
    fn find_known(
        &self,
        client: &mut Client,
        probe: &PublishedModel,
    ) -> Result<Option<PublishedModel>, ClientError> {
        for model in published(client)? {
            let has_weights = model.weights.blob.digest == probe.weights.blob.digest;
            if has_weights && self.is_from(&model, &read_manifest(client, &model)?) {
                return Ok(Some(model));
            }
        }
        let Ok(name) = ModelName::resolve(self.recorded.name()) else { return Ok(None) };
        let model = match find_by_name(client, &name) {
            Err(ClientError::Refused(Refusal::UnknownModel { .. })) => return Ok(None),
            model => model?,
        };
        Ok(self.is_from(&model, &read_manifest(client, &model)?).then_some(model))
    }
}

/// Returns whether `name` is a linear probe, of this user or in the cluster.
///
/// # Errors
/// The request fails.
pub fn is_linear_probe(client: &mut Client, name: &str) -> Result<bool, ClientError> {
    let Ok(name) = ModelName::resolve(name) else { return Ok(false) };
    let is_probe = |PublishedModel { model, .. }: &PublishedModel| {
        model.name == name && matches!(model.origin, ModelOrigin::LinearProbe { .. })
    };
    Ok(saved_linear_probes::names().contains(&name) || published(client)?.iter().any(is_probe))
}
