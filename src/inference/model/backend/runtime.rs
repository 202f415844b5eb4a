//! The libraries that execute models.

use std::fmt;

use dlc_types::model::precision::Arithmetic;
use serde::{Deserialize, Serialize};

use crate::manifest::Architecture;

/// The library that executes a model in its runner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Runtime {
    /// ONNX Runtime, which runs every ONNX file.
    OnnxRuntime,
    /// libtorch, which runs LeNet and ResNet-50.
    Libtorch,
    /// OpenVINO as a plugin of ONNX Runtime, which runs ONNX files in bfloat16.
    OpenVino,
}

impl Runtime {
    /// Returns the runtime for models of this `architecture` in this `arithmetic`.
    pub fn of(architecture: Architecture, arithmetic: Arithmetic) -> Runtime {
        match architecture {
            Architecture::Onnx if arithmetic == Arithmetic::Bfloat16 => Runtime::OpenVino,
            // No runner gets an endpoint, unless its manifest is forged. This runtime then refuses
            // it.
            Architecture::Onnx | Architecture::Endpoint => Runtime::OnnxRuntime,
            Architecture::Lenet | Architecture::Resnet50 => Runtime::Libtorch,
        }
    }

    /// Says that this runtime cannot be loaded for `reason`, and how to install it.
    pub(super) fn explain_absence(self, reason: &str) -> String {
        match self {
            Runtime::OnnxRuntime | Runtime::OpenVino => {
                format!("cannot load {self} ({reason}): run `make deps`, or reinstall this node")
            }
            Runtime::Libtorch => format!(
                "LeNet and ResNet-50 need the program torch-runner and libtorch ({reason}): run \
                 `make build`, or reinstall this node"
            ),
        }
    }
}

impl fmt::Display for Runtime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Runtime::OnnxRuntime => "ONNX Runtime",
            Runtime::Libtorch => "libtorch",
            Runtime::OpenVino => "OpenVINO",
        })
    }
}
