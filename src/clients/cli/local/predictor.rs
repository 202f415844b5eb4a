//! The two hidden commands behind Python's `dlc.Predictor`, which runs a model inside Ray, Daft or
//! Spark. The driver and the workers below are processes of those engines.
//!
//! | command | where | purpose |
//! |---|---|---|
//! | `dlc models pack` | the driver, once | resolves and tries a model, and writes it with its options to one file |
//! | `dlc predict` | each worker | receives that file, and then turns batches of images into rows |
//!
//! Python does not look into the file. `src/clients/python/dlc/_subprocess.py` is the other end of
//! the socket over which `dlc predict` receives its requests.

mod pack;
mod package;
mod serve;

use std::io;

use dlc_client::ErrorKind;
use dlc_client::registry::ModelCopy;
use dlc_model::backend::{BackendError, Device};
use dlc_predictor::{Predictor, RowSpec};
use dlc_runners::{DeviceError, ModelLoader};
use dlc_types::ModelName;
use dlc_types::model::precision::Precision;
use dlc_types::outcome::Outcome;

pub use self::pack::PackArguments;
pub use self::serve::ServeArguments;
use crate::CommandError;
use crate::error::Failure;

fn loader(device: Device) -> Result<ModelLoader, PredictorError> {
    let programs = std::env::current_exe()?.with_file_name("");
    Ok(ModelLoader::new(device, &programs)?)
}

/// Loads `model` on this machine's CPU, and returns the row of one encoded `image`.
pub(crate) fn predict_one(
    model: ModelCopy,
    spec: &RowSpec,
    image: Vec<u8>,
) -> Result<Outcome, CommandError> {
    let name = model.manifest.name.clone();
    let mut loader = loader(Device::Cpu)?;
    let loaded = Predictor::load(&mut loader, model.manifest, &model.weights, Precision::Full);
    let mut predictor = loaded.map_err(|cause| PredictorError::Model(name, cause))?;
    let mut rows = predictor.predict(&[image], spec).map_err(PredictorError::from)?;
    Ok(rows.remove(0).outcome)
}

/// Why the model file of a `dlc.Predictor` cannot be written, or its process cannot compute rows.
#[derive(Debug, thiserror::Error)]
enum PredictorError {
    #[error("model {0}: {1}")]
    Model(ModelName, BackendError),
    #[error(transparent)]
    RunnerFailing(#[from] dlc_types::failure::Failure),
    #[error(
        "this predictor was created by another release of dlc: install the same one everywhere"
    )]
    OtherRelease,
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error("the predictor cannot exchange its data: {0}")]
    Io(#[from] io::Error),
}

impl Failure for PredictorError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Model(..) | Self::OtherRelease => ErrorKind::InvalidInput,
            Self::RunnerFailing(_) | Self::Device(_) | Self::Io(_) => ErrorKind::Internal,
        }
    }
}
