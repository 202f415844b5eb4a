//! LeNet and ResNet-50 on libtorch, through `tch`.
//!
//! This is a separate crate so that only the programs `torch-runner` and `train` link libtorch,
//! which takes 0.7 s and 150 MiB to load. Without the feature `libtorch` the crate is empty, so
//! that the workspace builds without any download.

#![cfg(feature = "libtorch")]

mod layers;
mod lenet;
mod model;
mod module;
mod resnet50;
pub mod training;
mod weights;

use dlc_model::backend::{BackendError, Runtime};

pub use self::model::{TorchModel, count_gpus};

fn torch_error(error: tch::TchError) -> BackendError {
    BackendError::RuntimeFailed(Runtime::Libtorch, dlc_runners::one_line(&error.to_string()))
}
