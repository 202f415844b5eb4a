//! `models pack`: writes a model and its options to one file, so that the workers of a
//! `dlc.Predictor` need neither Hugging Face, nor the exporter, nor a cluster.

use std::fs::File;
use std::path::PathBuf;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use dlc_client::jobs::request::RowOptions;
use dlc_client::registry::{JobModels, ModelCopy};
use dlc_client::{Client, jobs};
use dlc_model::backend::Device;
use dlc_model::postprocess::embedding;
use dlc_predictor::{Predictor, RowSpec};
use dlc_types::model::precision::Precision;
use serde_json::json;

use super::package::Package;
use super::{PredictorError, loader};
use crate::output::table_output::EncodeError;
use crate::syntax::labels;
use crate::{CommandError, CommandOutput, command_output};

/// The arguments of `models pack`.
#[derive(Clone, Debug, PartialEq, clap::Args)]
pub struct PackArguments {
    /// Any MODEL that `infer` accepts
    model: String,
    /// The file to create
    file: PathBuf,
    /// Zero-shot labels, as for `infer`
    #[arg(long, value_name = "LIST")]
    labels: Option<String>,
    #[command(flatten)]
    options: RowOptions,
}

impl PackArguments {
    /// Writes the model file for a `dlc.Predictor` from local files or Hugging Face, without a
    /// node. Returns `None` if only a node can resolve the name of one of the models.
    pub fn pack_imported(&self) -> Option<Result<CommandOutput, CommandError>> {
        let names = self.options.models(&self.model);
        let found =
            names.find(&self.options.output, |name, _, request| ModelCopy::import(name, request));
        match found {
            Ok(models) => Some(self.pack(models.transpose()?)),
            Err(error) => Some(Err(error.into())),
        }
    }

    /// Writes the model file for a `dlc.Predictor` from models that it downloads from the cluster.
    pub(crate) fn pack_published(
        &self,
        client: &mut Client,
    ) -> Result<CommandOutput, CommandError> {
        let names = self.options.models(&self.model);
        let found = names.find(&self.options.output, |name, _, request| {
            ModelCopy::download(client, name, request)
        });
        self.pack(found?)
    }

    /// Tests the models, and writes them to the package file. The returned JSON has the file's
    /// `digest`, and the `schema` of the rows as an empty Arrow stream in Base64.
    fn pack(&self, models: JobModels<ModelCopy>) -> Result<CommandOutput, CommandError> {
        let ModelCopy { manifest, weights, origin } = models.into_copy()?;
        let labels = self.labels.as_deref().map(labels::parse).transpose()?;
        let (output, labels) = jobs::choose_rows(&origin, &manifest, &self.options.output, labels)?;
        let spec = RowSpec { output, labels: labels.map(Into::into) };
        let precision = self.options.precision.unwrap_or_default();
        let mut package = Package { manifest, spec, precision, embedding_length: None, weights };
        package.embedding_length = try_model(&package)?;
        let digest = self.write(&package)?;
        let schema = dlc_rows::arrow_stream(&package.schema(), &[]);
        let schema = schema.map_err(|error| EncodeError(std::io::Error::other(error)))?;
        let json = json!({ "digest": digest, "schema": BASE64_STANDARD.encode(schema) });
        command_output(format!("wrote {}", self.file.display()), json)
    }

    /// Creates the package file, and returns its BLAKE3 digest in hexadecimal.
    fn write(&self, package: &Package) -> Result<String, PredictorError> {
        package.write(&mut File::create_new(&self.file)?)?;
        let mut hasher = blake3::Hasher::new();
        package.write(&mut hasher)?;
        Ok(hasher.finalize().to_string())
    }
}

/// Loads the model, so that a broken model fails here and not in each worker. Returns
/// [`Package::embedding_length`], for which it may run the model on a gray image.
fn try_model(package: &Package) -> Result<Option<u32>, PredictorError> {
    let Package { manifest, spec, weights, .. } = package;
    let failed = |cause| PredictorError::Model(manifest.name.clone(), cause);
    let mut loader = loader(Device::Cpu)?;
    let mut predictor =
        Predictor::load(&mut loader, manifest.clone(), weights, Precision::Full).map_err(failed)?;
    let declared = embedding::declared_length(&spec.output, manifest);
    if !embedding::is_included(&spec.output) || manifest.input.has_variable_size() {
        return Ok(declared);
    }
    // A gray image of 64 x 64 pixels, in the PGM format.
    let gray = [b"P5 64 64 255\n", &[128; 64 * 64][..]].concat();
    let rows = predictor.predict(&[gray], spec)?;
    Ok(embedding::length(&spec.output, &rows[0].outcome).or(declared))
}
