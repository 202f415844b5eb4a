//! One ONNX Runtime session: loading the library, checking the input, and running a batch.

use std::sync::OnceLock;

use dlc_model::backend::{BackendError, SignatureError};
use dlc_model::manifest::InputSpec;
use dlc_model::tensor::Tensor;
use half::f16;
use ort::environment::Environment;
use ort::session::Session;
use ort::value::{DynValue, Outlet, TensorElementType, TensorRef, ValueType};

use crate::error::{first_line, ort_error};

const LIBRARY: &str = "libonnxruntime.so";

/// Loads the library, while this process may still search for it. [`start_session`] reports a
/// failure.
pub(crate) fn preload() {
    let _ = load_library();
}

fn load_library() -> Result<(), BackendError> {
    static LOADED: OnceLock<Result<(), String>> = OnceLock::new();
    let load = || ort::init_from(LIBRARY).map(drop).map_err(|error| error.to_string());
    LOADED.get_or_init(load).clone().map_err(BackendError::OnnxRuntimeMissing)
}

pub(crate) fn start_session(file: &[u8], threads: usize) -> Result<Session, BackendError> {
    static ENVIRONMENT: OnceLock<Result<Environment, BackendError>> = OnceLock::new();
    let environment = ENVIRONMENT.get_or_init(|| {
        load_library()?;
        ort::init().with_telemetry(false).build().map_err(ort_error)
    });
    let environment = environment.as_ref().map_err(BackendError::clone)?;
    let start = || {
        // Spin-waiting threads would take CPU time from other processes.
        let builder = Session::builder(environment)?.with_intra_threads(threads)?;
        builder.with_intra_op_spinning(false)?.commit_from_memory(file)
    };
    start().map_err(|error: ort::Error| BackendError::Rejected(first_line(error.message())))
}

/// The batch sizes that a model's input declares.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum BatchDimension {
    One,
    Dynamic,
}

/// Checks the model's input against the manifest.
pub(super) fn check_input(
    inputs: &[Outlet],
    input: &InputSpec,
) -> Result<BatchDimension, SignatureError> {
    let [outlet] = inputs else {
        return Err(SignatureError::InputCount(inputs.len()));
    };
    let expected = [1, input.channels, input.height, input.width].map(i64::from);
    let ValueType::Tensor { ty: TensorElementType::Float32, shape, .. } = outlet.dtype() else {
        return Err(SignatureError::InputType(outlet.dtype().to_string()));
    };
    let is_match = |(actual, expected): (&i64, i64)| [-1, expected].contains(actual);
    if shape.len() != 4 || !shape.iter().zip(expected).all(is_match) {
        return Err(SignatureError::InputShape { expected, actual: shape.to_vec() });
    }
    Ok(if shape[0] == 1 { BatchDimension::One } else { BatchDimension::Dynamic })
}

/// Returns the names of the outputs that are tensors of floats, in the graph's order.
pub(super) fn float_outputs(session: &Session) -> Vec<String> {
    use TensorElementType::{Float16, Float32, Float64};
    let is_float = |outlet: &&Outlet| {
        matches!(outlet.dtype(), ValueType::Tensor { ty: Float16 | Float32 | Float64, .. })
    };
    session.outputs().iter().filter(is_float).map(|outlet| outlet.name().into()).collect()
}

/// Runs one batch, and returns the whole outputs with these `names`, which are [`float_outputs`].
pub(super) fn evaluate(
    session: &mut Session,
    pixels: &[f32],
    input: &InputSpec,
    names: &[&str],
) -> Result<Vec<Tensor>, BackendError> {
    let [channels, height, width] =
        [input.channels, input.height, input.width].map(|size| size as usize);
    let shape = [pixels.len() / input.len(), channels, height, width];
    let tensor = TensorRef::from_array_view((shape, pixels)).map_err(ort_error)?;
    let outputs = session.run(ort::inputs![tensor]).map_err(ort_error)?;
    names.iter().map(|name| to_tensor(&outputs[*name]).map_err(ort_error)).collect()
}

fn to_tensor(output: &DynValue) -> ort::Result<Tensor> {
    let values = match output.dtype().tensor_type() {
        Some(TensorElementType::Float16) => {
            output.try_extract_tensor::<f16>()?.1.iter().map(|value| value.to_f32()).collect()
        }
        Some(TensorElementType::Float64) => {
            output.try_extract_tensor::<f64>()?.1.iter().map(|value| *value as f32).collect()
        }
        _ => output.try_extract_tensor::<f32>()?.1.to_vec(),
    };
    Ok(Tensor { shape: output.shape().iter().map(|size| *size as usize).collect(), values })
}
