//! Runs an ONNX file as it is: on tensors of any shape and type, without preprocessing.

use dlc_model::backend::{BackendError, SignatureError};
use dlc_model::onnx;
use dlc_model::tensor::{Elements, Tensor};
use dlc_model::weights::MappedWeights;
use dlc_sandbox::{SandboxError, TimeLimit, limit_memory};
use half::f16;
use ort::session::Session;
use ort::value::{DynValue, Outlet, TensorElementType as Type};
use serde_json::{Value, json};

use super::session::{Arena, SessionOptions, evaluate, start_session, to_input};
use super::{STACK_BYTES, TEST_MODEL, first_session_bytes, time_limit, while_releasing};
use crate::runner::tensors;

/// Size limit of the outputs of one pass, in bytes. The caller holds them in memory.
const OUTPUT_BYTES_MAX: usize = 1_000_000_000;

/// An unmodified ONNX model in one session. Its time and memory limits come from the sizes of its
/// file and inputs and from the available memory. There is no warm-up run to measure its needs.
pub(crate) struct RawModel {
    session: Session,
    file_bytes: usize,
}

impl RawModel {
    /// Limits the memory of this whole process, and loads `file`.
    pub(crate) fn load(file: &MappedWeights, threads: usize) -> Result<RawModel, BackendError> {
        let options =
            SessionOptions { has_variable_size: true, ..SessionOptions::with_threads(threads) };
        // The first session initializes the runtime, which takes many seconds under emulation.
        start_session(TEST_MODEL, SessionOptions { threads: 1, ..options })?;
        limit_memory(first_session_bytes(file).map(|bytes| bytes + STACK_BYTES * threads as u64));
        let _limit = TimeLimit::of_thread(time_limit(file.len(), 0))?;
        onnx::check_self_contained(file)?;
        let session = while_releasing(file, || start_session(file, options))?;
        Ok(RawModel { session, file_bytes: file.len() })
    }

    /// Returns a JSON object with the name, type and shape of each input, and the names of the
    /// outputs.
    pub(crate) fn signature(&self) -> Value {
        let describe = |input: &Outlet| {
            let shape = input.dtype().tensor_shape().map(|shape| shape.to_vec());
            json!({"name": input.name(), "type": numpy_type(input), "shape": shape})
        };
        let inputs = Vec::from_iter(self.session.inputs().iter().map(describe));
        json!({"inputs": inputs, "outputs": self.output_names()})
    }

    /// Runs the model on the encoded input tensors in `request`, and returns the encoded outputs.
    pub(crate) fn run(&self, request: &[u8]) -> Result<Vec<u8>, BackendError> {
        let outlets = self.session.inputs();
        let decoded = tensors::decode(request, outlets.len());
        let inputs = decoded.ok_or(SandboxError::MalformedMessage)?;
        let values = inputs.iter().map(|tensor| tensor.shape.iter().product::<usize>()).sum();
        let _limit = TimeLimit::of_thread(time_limit(self.file_bytes, values))?;
        let inputs = inputs.iter().zip(outlets).map(|(tensor, outlet)| convert(tensor, outlet));
        let inputs = inputs.collect::<Result<Vec<_>, _>>()?;
        let names = self.output_names();
        let outputs = evaluate(&self.session, &inputs, &names, Arena::Keep)?;
        if outputs.iter().map(size_in_bytes).sum::<usize>() > OUTPUT_BYTES_MAX {
            return Err(BackendError::BatchOutOfMemory);
        }
        Ok(tensors::encode(&outputs))
    }

    /// Returns the names of the outputs that are tensors of numbers.
    fn output_names(&self) -> Vec<&str> {
        let outputs = self.session.outputs().iter();
        outputs.filter(|output| numpy_type(output).is_some()).map(Outlet::name).collect()
    }
}

fn size_in_bytes(tensor: &Tensor) -> usize {
    match &tensor.elements {
        Elements::Floats(values) => size_of_val(&values[..]),
        Elements::Integers(values) => size_of_val(&values[..]),
    }
}

/// Returns the NumPy dtype of a model's input or output, or `None` unless it is a tensor of numbers
/// or booleans.
fn numpy_type(outlet: &Outlet) -> Option<&'static str> {
    Some(match outlet.dtype().tensor_type()? {
        Type::Float16 => "float16",
        Type::Float32 => "float32",
        Type::Float64 => "float64",
        Type::Bool => "bool",
        Type::Int8 => "int8",
        Type::Uint8 => "uint8",
        Type::Int16 => "int16",
        Type::Uint16 => "uint16",
        Type::Int32 => "int32",
        Type::Uint32 => "uint32",
        Type::Int64 => "int64",
        Type::Uint64 => "uint64",
        _ => return None,
    })
}

/// Converts `tensor` to the type of an input. The caller has checked that this type holds its
/// values.
fn convert(Tensor { shape, elements }: &Tensor, input: &Outlet) -> Result<DynValue, BackendError> {
    use Elements::{Floats, Integers};
    match (input.dtype().tensor_type(), elements) {
        (Some(Type::Float16), Floats(values)) => to_input(shape, map(values, f16::from_f32)),
        (Some(Type::Float32), Floats(values)) => to_input(shape, values.clone()),
        (Some(Type::Float64), Floats(values)) => to_input(shape, map(values, f64::from)),
        (Some(Type::Bool), Integers(values)) => to_input(shape, map(values, |value| value != 0)),
        (Some(Type::Int8), Integers(values)) => to_input(shape, map(values, |value| value as i8)),
        (Some(Type::Uint8), Integers(values)) => to_input(shape, map(values, |value| value as u8)),
        (Some(Type::Int16), Integers(values)) => to_input(shape, map(values, |value| value as i16)),
        (Some(Type::Uint16), Integers(values)) => {
            to_input(shape, map(values, |value| value as u16))
        }
        (Some(Type::Int32), Integers(values)) => to_input(shape, map(values, |value| value as i32)),
        (Some(Type::Uint32), Integers(values)) => {
            to_input(shape, map(values, |value| value as u32))
        }
        (Some(Type::Int64), Integers(values)) => to_input(shape, values.clone()),
        (Some(Type::Uint64), Integers(values)) => {
            to_input(shape, map(values, |value| value as u64))
        }
        _ => Err(SignatureError::InputType(input.dtype().to_string()).into()),
    }
}

fn map<T: Copy, U>(values: &[T], convert: impl Fn(T) -> U) -> Vec<U> {
    values.iter().copied().map(convert).collect()
}
