//! `models pack`: does all that needs the hub, Python or a cluster, so that workers need none of them.

use std::fs::File;
use std::path::PathBuf;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use dlc_client::registry::ModelCopy;
use dlc_client::{Client, ClientError, jobs};
use dlc_model::backend::Device;
use dlc_model::postprocess::{OutputRequest, embedding};
use dlc_predictor::{Predictor, RowSpec};
use serde_json::json;

use super::package::Package;
use super::{PredictorError, loader};
use crate::arguments::InferenceOptions;
use crate::table_output::EncodeError;
use crate::{CommandError, CommandOutput, command_output, labels};

/// The arguments of `models pack`.
#[derive(Clone, Debug, PartialEq, clap::Args)]
pub struct PackArguments {
    /// Anything that `infer` takes
    model: String,
    /// A new file
    file: PathBuf,
    #[command(flatten)]
    options: InferenceOptions,
}

impl PackArguments {
    /// Packs a model that needs no node. Returns `None` if it is a name that only a node can resolve.
    pub fn pack_imported(&self) -> Option<Result<CommandOutput, CommandError>> {
        let model = self.find(ModelCopy::import).transpose()?;
        Some(model.map_err(CommandError::from).and_then(|model| self.pack(model)))
    }

    pub(crate) fn pack_published(
        &self,
        client: &mut Client,
    ) -> Result<CommandOutput, CommandError> {
        let model = self.find(|name, request| ModelCopy::download(client, name, request).map(Some));
        self.pack(model?.expect("a download finds its model or fails"))
    }

    /// Returns the model or the chain, unless `copy` does not know one of the names.
    fn find(
        &self,
        mut copy: impl FnMut(&str, &OutputRequest) -> Result<Option<ModelCopy>, ClientError>,
    ) -> Result<Option<ModelCopy>, ClientError> {
        let request = self.options.request();
        let Some(second) = &self.options.each_box else { return copy(&self.model, &request) };
        let [for_detector, for_second] = request.split();
        let Some(detector) = copy(&self.model, &for_detector)? else { return Ok(None) };
        copy(second, &for_second)?.map(|second| detector.chain(second)).transpose()
    }

    /// The JSON has the file's `digest`, and its `schema` as an empty Arrow stream in Base64.
    fn pack(&self, model: ModelCopy) -> Result<CommandOutput, CommandError> {
        let ModelCopy { manifest, weights, origin } = model;
        let labels = self.options.labels.as_deref().map(labels::parse).transpose()?;
        let (output, labels) =
            jobs::choose_rows(&origin, &manifest, &self.options.request(), labels)?;
        let spec = RowSpec { output, labels: labels.map(Into::into) };
        let mut package = Package { manifest, spec, embedding_length: None, weights };
        package.embedding_length = try_model(&package)?;
        let digest = self.write(&package)?;
        let schema = dlc_table::arrow_stream(&package.schema(), &[]);
        let schema = schema.map_err(|error| EncodeError(std::io::Error::other(error)))?;
        let json = json!({ "digest": digest, "schema": BASE64_STANDARD.encode(schema) });
        command_output(format!("wrote {}", self.file.display()), json)
    }

    fn write(&self, package: &Package) -> Result<String, PredictorError> {
        package.write(&mut File::create_new(&self.file)?)?;
        let mut hasher = blake3::Hasher::new();
        package.write(&mut hasher)?;
        Ok(hasher.finalize().to_string())
    }
}

/// Runs the model once, so that a broken one fails here and not in each worker. Returns
/// [`Package::embedding_length`].
fn try_model(package: &Package) -> Result<Option<u32>, PredictorError> {
    let Package { manifest, spec, weights, .. } = package;
    let failed = |cause| PredictorError::Model(manifest.name.clone(), cause);
    let mut loader = loader(Device::Cpu)?;
    let mut predictor = Predictor::load(&mut loader, manifest.clone(), weights).map_err(failed)?;
    let declared = embedding::declared_length(&spec.output, manifest);
    if !embedding::is_included(&spec.output) || manifest.input.has_variable_size() {
        return Ok(declared);
    }
    let gray = [b"P5 64 64 255\n", &[128; 64 * 64][..]].concat();
    let rows = predictor.predict(&[gray], spec).map_err(failed)?;
    Ok(embedding::length(&spec.output, &rows[0].outcome).or(declared))
}
