//! One ONNX Runtime session: loading the library, checking the input, and running a batch.
//!
//! A *detached* graph is a copy of an ONNX file without its large weights, to which it refers by
//! their offsets in the original file.

use std::borrow::Borrow;
use std::ffi::{CStr, CString};
use std::fmt::Debug;
use std::ptr::{NonNull, null, null_mut};
use std::sync::OnceLock;

use dlc_model::backend::{BackendError, GpuError, GraphForm, Runtime, SignatureError};
use dlc_model::manifest::InputSpec;
use dlc_model::onnx::{DETACHED_FILE, LEVELS_PREFIX, MASK_NAME, detach_weights};
use dlc_model::tensor::{Elements, Tensor};
use dlc_types::model::precision::Arithmetic;
use half::f16;
use ort::environment::Environment;
use ort::session::builder::SessionBuilder;
use ort::session::{RunOptions, Session};
use ort::value::{DynValue, Outlet, PrimitiveTensorElementType, TensorElementType, ValueType};
use ort::{AsPointer as _, ErrorCode};

use crate::error::{is_out_of_memory, one_line, ort_error};
use crate::gpu::Gpu;
use crate::openvino;
use crate::runner::Operators;

const LIBRARY: &str = "libonnxruntime.so";

/// Loads ONNX Runtime. Must be called before the sandbox restricts this process's file access. A
/// failure is reported later, by [`start_session`].
pub(crate) fn preload() {
    let _ = load_library();
}

fn load_library() -> Result<(), BackendError> {
    static LOADED: OnceLock<Result<(), String>> = OnceLock::new();
    let load = || ort::init_from(LIBRARY).map(drop).map_err(|error| error.to_string());
    let missing = |reason| BackendError::RuntimeMissing(Runtime::OnnxRuntime, reason);
    LOADED.get_or_init(load).clone().map_err(missing)
}

/// The settings of an ONNX Runtime session.
#[derive(Clone, Copy)]
pub(crate) struct SessionOptions {
    /// The number of threads for one operator.
    pub(crate) threads: usize,
    /// Whether the shape of the input differs from run to run.
    pub(crate) has_variable_size: bool,
    pub(crate) delegate: Option<Delegate>,
    /// Whether the weights are rearranged for the CPU's kernels, which slows the start.
    pub(crate) packs_weights: bool,
}

/// An execution provider that takes the operators which it supports. The other operators run on
/// ONNX Runtime's own CPU kernels.
#[derive(Clone, Copy)]
pub(crate) enum Delegate {
    /// A GPU that this process has opened, and the form of the graph that it gets.
    Gpu(Gpu, GraphForm, Arithmetic),
    /// OpenVINO in bfloat16, which computes this many batches at once, each on one thread.
    OpenVino { streams: usize },
}

impl SessionOptions {
    pub(super) fn new(threads: usize, input: &InputSpec) -> SessionOptions {
        let has_variable_size = input.has_variable_size();
        SessionOptions { has_variable_size, ..SessionOptions::with_threads(threads) }
    }

    pub(crate) fn with_threads(threads: usize) -> SessionOptions {
        SessionOptions { threads, has_variable_size: false, delegate: None, packs_weights: true }
    }
}

pub(crate) fn environment() -> Result<&'static Environment, BackendError> {
    static ENVIRONMENT: OnceLock<Result<Environment, BackendError>> = OnceLock::new();
    let environment = ENVIRONMENT.get_or_init(|| {
        load_library()?;
        ort::init().with_telemetry(false).build().map_err(ort_error)
    });
    environment.as_ref().map_err(BackendError::clone)
}

pub(crate) fn start_session(file: &[u8], options: SessionOptions) -> Result<Session, BackendError> {
    start_detached(&detach_weights(file)?, &[(DETACHED_FILE, file)], options)
}

/// Creates a session for `graph`, whose external data is in `files`. Each has a name and a content.
pub(super) fn start_detached(
    graph: &[u8],
    files: &[(&str, &[u8])],
    options: SessionOptions,
) -> Result<Session, BackendError> {
    let SessionOptions { threads, has_variable_size, delegate, packs_weights } = options;
    let environment = environment()?;
    let start = || {
        let builder = Session::builder(environment)?.with_intra_threads(threads)?;
        // Spin-waiting threads would take CPU time from other processes.
        let builder = builder.with_intra_op_spinning(false)?;
        // A memory pattern allocates a separate block for each input shape, so with variable sizes
        // the memory would keep growing.
        let mut builder = builder.with_memory_pattern(!has_variable_size)?;
        if !packs_weights {
            builder = builder.with_config_entry("session.disable_prepacking", "1")?;
        }
        if let Some(delegate) = delegate {
            builder = builder.with_config_entry("session.record_ep_graph_assignment_info", "1")?;
            builder = match delegate {
                Delegate::Gpu(gpu, graph, arithmetic) => {
                    gpu.attach(environment, builder, graph, arithmetic)?
                }
                Delegate::OpenVino { streams } => openvino::attach(environment, builder, streams)?,
            };
        }
        lend_weights(&mut builder, files)?;
        builder.commit_from_memory(graph)
    };
    start().map_err(|error: ort::Error| match (error.code(), delegate) {
        (ErrorCode::NotImplemented | ErrorCode::InvalidGraph, Some(Delegate::Gpu(..))) => {
            GpuError::Unsupported(one_line(error.message())).into()
        }
        _ => session_error(error.message(), delegate),
    })
}

/// Returns the error of a session that ONNX Runtime has failed to create, with this `message`.
fn session_error(message: &str, delegate: Option<Delegate>) -> BackendError {
    // On a GPU, only the runtime's own message tells whose memory is full.
    let is_on_gpu = matches!(delegate, Some(Delegate::Gpu(..)));
    if is_out_of_memory(message) && !is_on_gpu {
        return BackendError::ModelOutOfMemory;
    }
    BackendError::Rejected(one_line(message))
}

/// Tells `builder` that the graph's external weights are in `files`. The builder must be committed
/// while they are alive, and then copies what its session needs.
fn lend_weights(builder: &mut SessionBuilder, files: &[(&str, &[u8])]) -> ort::Result<()> {
    if files.is_empty() {
        return Ok(());
    }
    let names = files.iter().map(|(name, _)| CString::new(*name)).collect::<Result<Vec<_>, _>>()?;
    let name_pointers = Vec::from_iter(names.iter().map(|name| name.as_ptr()));
    let starts = Vec::from_iter(files.iter().map(|(_, data)| data.as_ptr().cast_mut().cast()));
    let lengths = Vec::from_iter(files.iter().map(|(_, data)| data.len()));
    // SAFETY: each array has an element per file. ONNX Runtime copies the names, and only reads the
    // buffers.
    unsafe {
        ort::Error::result_from_status((ort::api().AddExternalInitializersFromMemory)(
            builder.ptr_mut(),
            name_pointers.as_ptr(),
            starts.as_ptr(),
            lengths.as_ptr(),
            files.len(),
        ))
    }
}

/// Counts the model's own operators in a session, and how many of them its [`Delegate`] runs.
///
/// # Errors
///
/// Returns the error `if_none` if the delegate runs no operator.
pub(crate) fn count_operators(
    session: &Session,
    if_none: BackendError,
) -> Result<Operators, BackendError> {
    let api = ort::api();
    let mut operators = Operators { delegated: 0, total: 0 };
    let mut parts = null();
    let mut part_count = 0;
    // SAFETY: the calls write only to their last arguments. What they return belongs to the
    // session.
    unsafe {
        let check = |status| ort::Error::result_from_status(status).map_err(ort_error);
        check((api.Session_GetEpGraphAssignmentInfo)(session.ptr(), &mut parts, &mut part_count))?;
        for part in (0..part_count).map(|index| *parts.add(index)) {
            let mut provider = null();
            let mut nodes = null();
            let mut node_count = 0;
            check((api.EpAssignedSubgraph_GetEpName)(part, &mut provider))?;
            check((api.EpAssignedSubgraph_GetNodes)(part, &mut nodes, &mut node_count))?;
            let mut count = 0;
            for node in (0..node_count).map(|index| *nodes.add(index)) {
                let mut name = null();
                check((api.EpAssignedNode_GetName)(node, &mut name))?;
                // Skip the operators that dlc has added to normalize the pixels.
                let is_ours = CStr::from_ptr(name).to_bytes().starts_with(LEVELS_PREFIX.as_bytes());
                count += usize::from(!is_ours);
            }
            operators.total += count;
            if CStr::from_ptr(provider) != c"CPUExecutionProvider" {
                operators.delegated += count;
            }
        }
    }
    if operators.delegated == 0 { Err(if_none) } else { Ok(operators) }
}

/// Checks the model's input against the manifest, and returns its batch size if that is fixed.
pub(super) fn check_input(
    inputs: &[Outlet],
    input: &InputSpec,
) -> Result<Option<usize>, SignatureError> {
    let outlet = match inputs {
        [images] => images,
        [images, mask] if mask.name() == MASK_NAME => images,
        _ => return Err(SignatureError::InputCount(inputs.len())),
    };
    // A size of -1 is dynamic.
    let side = |pixels: u32| if input.has_variable_size() { -1 } else { pixels.into() };
    let expected = [-1, input.channels.into(), side(input.height), side(input.width)];
    let shape = match outlet.dtype() {
        ValueType::Tensor { ty: TensorElementType::Float32, shape, .. } => shape,
        ValueType::Tensor { ty: TensorElementType::Uint8, shape, .. } if takes_levels(inputs) => {
            shape
        }
        other => return Err(SignatureError::InputType(other.to_string())),
    };
    let is_match = |(actual, expected): (&i64, i64)| [-1, expected].contains(actual);
    if shape.len() != 4 || !shape.iter().zip(expected).skip(1).all(is_match) {
        return Err(SignatureError::InputShape { expected, actual: shape.to_vec() });
    }
    Ok(usize::try_from(shape[0]).ok().filter(|size| *size > 0))
}

/// Returns whether dlc has rewritten the graph with these inputs to take 8-bit pixel values, and to
/// normalize them itself.
pub(super) fn takes_levels(inputs: &[Outlet]) -> bool {
    inputs.first().is_some_and(|images| images.name() == LEVELS_PREFIX)
}

/// Converts `values` to an input tensor of ONNX Runtime.
pub(crate) fn to_input<T: PrimitiveTensorElementType + Debug + Clone + 'static>(
    shape: &[usize],
    values: Vec<T>,
) -> Result<DynValue, BackendError> {
    let tensor = ort::value::Tensor::from_array((shape.to_vec(), values));
    Ok(tensor.map_err(ort_error)?.into_dyn())
}

/// What happens after a run to a session's *arena*, the pool from which it allocates activations.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Arena {
    /// The arena keeps its memory, which saves the next run its page faults.
    Keep,
    /// The arena frees all memory that is not in use.
    Shrink,
}

/// Runs one batch, and returns the output tensors with these `names`, not yet split by image. On
/// the CPU, several threads may do so at once.
pub(crate) fn evaluate(
    session: &Session,
    inputs: &[impl Borrow<DynValue>],
    names: &[&str],
    arena: Arena,
) -> Result<Vec<Tensor>, BackendError> {
    let outputs = run(session, inputs, names, arena).map_err(ort_error)?;
    outputs.iter().map(|output| to_tensor(output).map_err(ort_error)).collect()
}

/// Runs a session through the C API, which allows concurrent calls. `Session::run` requires
/// exclusive access, which some execution providers need, but not the CPU provider.
fn run(
    session: &Session,
    inputs: &[impl Borrow<DynValue>],
    names: &[&str],
    arena: Arena,
) -> ort::Result<Vec<DynValue>> {
    let mut options = RunOptions::new()?;
    if arena == Arena::Shrink {
        options.set("memory.enable_memory_arena_shrinkage", "cpu:0")?;
    }
    let input_names = session.inputs().iter().map(|outlet| CString::new(outlet.name()));
    let input_names = input_names.collect::<Result<Vec<_>, _>>()?;
    let input_name_pointers = Vec::from_iter(input_names.iter().map(|name| name.as_ptr()));
    let input_pointers = Vec::from_iter(inputs.iter().map(|input| input.borrow().ptr()));
    let names = names.iter().map(|name| CString::new(*name)).collect::<Result<Vec<_>, _>>()?;
    let name_pointers = Vec::from_iter(names.iter().map(|name| name.as_ptr()));
    let mut outputs = vec![null_mut(); names.len()];
    // SAFETY: each array has the length that is passed with it, and outlives the call. `Run` fills
    // `outputs` with values from the session's allocator, and this function then owns them.
    unsafe {
        ort::Error::result_from_status((ort::api().Run)(
            session.ptr().cast_mut(),
            options.ptr(),
            input_name_pointers.as_ptr(),
            input_pointers.as_ptr(),
            inputs.len().min(input_names.len()),
            name_pointers.as_ptr(),
            names.len(),
            outputs.as_mut_ptr(),
        ))?;
        let wrap = |output| DynValue::from_ptr(output, Some(session.allocator()));
        let outputs = outputs.into_iter().map(|output| NonNull::new(output).map(wrap));
        outputs.collect::<Option<_>>().ok_or_else(|| ort::Error::new("an output is missing"))
    }
}

fn to_tensor(output: &DynValue) -> ort::Result<Tensor> {
    use Elements::{Floats, Integers};
    use TensorElementType as Type;
    let elements = match output.dtype().tensor_type() {
        Some(Type::Float16) => Floats(convert(output, f16::to_f32)?),
        Some(Type::Float64) => Floats(convert(output, |value: f64| value as f32)?),
        Some(Type::Bool) => Integers(convert::<bool, _>(output, i64::from)?),
        Some(Type::Int8) => Integers(convert::<i8, _>(output, i64::from)?),
        Some(Type::Uint8) => Integers(convert::<u8, _>(output, i64::from)?),
        Some(Type::Int16) => Integers(convert::<i16, _>(output, i64::from)?),
        Some(Type::Uint16) => Integers(convert::<u16, _>(output, i64::from)?),
        Some(Type::Int32) => Integers(convert::<i32, _>(output, i64::from)?),
        Some(Type::Uint32) => Integers(convert::<u32, _>(output, i64::from)?),
        Some(Type::Uint64) => {
            let values = convert::<u64, _>(output, |value| i64::try_from(value).ok())?;
            let too_large = || ort::Error::new("an output exceeds the range of a signed integer");
            Integers(values.into_iter().collect::<Option<_>>().ok_or_else(too_large)?)
        }
        Some(Type::Int64) => Integers(convert::<i64, _>(output, i64::from)?),
        _ => Floats(convert::<f32, _>(output, f32::from)?),
    };
    Ok(Tensor { shape: output.shape().iter().map(|size| *size as usize).collect(), elements })
}

fn convert<T: PrimitiveTensorElementType + Copy, U>(
    output: &DynValue,
    convert: impl Fn(T) -> U,
) -> ort::Result<Vec<U>> {
    Ok(output.try_extract_tensor::<T>()?.1.iter().copied().map(convert).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_that_lacks_memory_does_not_blame_the_model() {
        // ONNX Runtime 1.32 gives this message under `ulimit -v`.
        let error = session_error("Failed to load model with error: std::bad_alloc", None);
        assert_eq!(error, BackendError::ModelOutOfMemory);
        let message = "No Op registered for Frobnicate with domain_version of 17";
        assert_eq!(session_error(message, None), BackendError::Rejected(message.into()));
    }
}
