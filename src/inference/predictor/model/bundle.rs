//! Loads and runs the extra models of a bundle.
//!
//! The runners of a model sleep while they have no batch, so an idle model holds no cores.

use std::sync::Arc;

use dlc_image::View;
use dlc_model::backend::{BackendError, BackendLoader};
use dlc_model::manifest::{ExtraModel, Manifest};
use dlc_model::weights::WeightsFile;
use dlc_model::{postprocess, weights};
use dlc_rows::{Record, Value};
use dlc_types::model::precision::Precision;

use super::{BatchError, LoadedModel, PassContext, RowSpec};

/// A model of `--also` whose subprocesses have started.
pub(crate) struct LoadedExtra {
    pub(crate) model: LoadedModel,
    /// How the model's outputs would become rows if it ran in a job of its own.
    pub(crate) spec: RowSpec,
}

/// Loads the job's first model and all models of `--also` from their `files`.
pub(crate) fn load(
    loader: &mut dyn BackendLoader,
    manifest: Manifest,
    files: &[WeightsFile],
    precision: Precision,
) -> Result<LoadedModel, BackendError> {
    let count = 1 + manifest.extras().len();
    let mut files = files.to_vec();
    let mut extras = Vec::new();
    for ExtraModel { column, offset, manifest } in manifest.extras().iter().rev() {
        let (earlier_files, own_files) = weights::split_at(&files, *offset as u64);
        files = earlier_files;
        let name = format!("{} (--also {column})", manifest.name);
        let output = postprocess::resolve_for_extra(manifest)
            .map_err(|cause| BackendError::UnusableExtra(format!("{name} {cause}")))?;
        let model = LoadedModel::load(loader, manifest.clone(), &own_files, precision)
            .map_err(|error| explain(error, &name, count))?;
        let spec = RowSpec { output, labels: None };
        extras.insert(0, LoadedExtra { model: LoadedModel { name, ..model }, spec });
    }
    let name = manifest.first_name().to_string();
    let first = LoadedModel::load_without_extras(loader, manifest, &files, precision)
        .map_err(|error| explain(error, &name, count))?;
    Ok(LoadedModel { extras, ..first })
}

/// Adds context to the `error` from loading the model `name`, one of a job's `count` models.
fn explain(error: BackendError, name: &str, count: usize) -> BackendError {
    match error {
        // The model that runs out of memory need not be the largest, so the error names no model.
        BackendError::ModelOutOfMemory | BackendError::BatchOutOfMemory => {
            BackendError::BundleOutOfMemory(count)
        }
        BackendError::OnGpu(cause) => BackendError::OnGpu(explain(*cause, name, count).into()),
        // No model is at fault. The error stays unwrapped, so that the node recognizes it and
        // retries.
        BackendError::KilledInWarmUp => error,
        _ => BackendError::InBundle(name.into(), error.into()),
    }
}

impl LoadedExtra {
    /// Returns for each preprocessed image in `views` the value of the model's column, or the
    /// message of an error row.
    pub(crate) fn run(
        &self,
        views: &[Arc<View>],
        context: PassContext,
    ) -> Result<Vec<Result<Value, String>>, BatchError> {
        let schema = self.spec.schema();
        let mut values = Vec::with_capacity(views.len());
        // The batch has a size that suits the first model, which may be much cheaper.
        for batch in views.chunks(self.model.batch_size_max(&self.spec)) {
            if context.stop.is_raised() {
                return Err(BatchError::stopped());
            }
            for outcome in self.model.run(batch, &self.spec, context)? {
                values.push(match Record::decode(&outcome) {
                    Ok(row) => Ok(schema.to_struct(&row)),
                    Err(reason) => Err(self.model.attribute(reason)),
                });
            }
        }
        Ok(values)
    }
}
