//! Gives ONNX Runtime the operator that [`epilogues`] puts into a graph.

use std::sync::atomic::{AtomicUsize, Ordering};

use dlc_model::backend::BackendError;
use dlc_model::onnx::epilogues::{self, LANES};
use half::f16;
use ort::operator::{
    BoxedKernel, ComputeContext, KernelContext, Operator, OperatorDomain, OperatorInput,
    OperatorOutput, ShapeInferenceContext,
};
use ort::value::{SymbolicDimensions, TensorElementType, TensorValueType, ValueType};

use super::kernels::{BLOCK_THREADS, Kernel, argument};

/// One call of the operator. The pointers belong to the execution provider's memory.
pub(crate) struct Call {
    pub(crate) input: *const f16,
    pub(crate) bias: *const f16,
    /// Null without a residual connection.
    pub(crate) residual: *const f16,
    pub(crate) output: *mut f16,
    /// The number of values in `input`, `residual` and `output`.
    pub(crate) count: usize,
    /// The number of values in `bias`.
    pub(crate) width: usize,
    pub(crate) activation: i32,
    pub(crate) slope: f32,
}

/// Computes the operator for one execution provider. A test has one for the CPU.
pub(crate) trait Implementation: Copy + Send + Sync + 'static {
    const PROVIDER: &str;

    fn compute(self, call: Call, context: &ComputeContext) -> ort::Result<()>;
}

/// The implementation for the CUDA provider.
#[derive(Clone, Copy)]
pub(crate) struct CudaEpilogue(Kernel);

impl CudaEpilogue {
    /// Compiles the kernel for the GPU with this `index`.
    pub(crate) fn compile(index: u8) -> Result<CudaEpilogue, BackendError> {
        Kernel::compile(index, "epilogue", include_str!("kernels/epilogue.cu")).map(CudaEpilogue)
    }
}

impl Implementation for CudaEpilogue {
    const PROVIDER: &str = "CUDAExecutionProvider";

    fn compute(self, call: Call, context: &ComputeContext) -> ort::Result<()> {
        let stream = context.stream()?.ok_or_else(|| ort::Error::new("there is no stream"))?;
        let vectors = |values| i32::try_from(values / LANES).map_err(ort::Error::wrap);
        let count = vectors(call.count)?;
        let width = vectors(call.width)?;
        let mut arguments = [
            argument(&call.input),
            argument(&call.bias),
            argument(&call.residual),
            argument(&call.output),
            argument(&count),
            argument(&width),
            argument(&call.activation),
            argument(&call.slope),
        ];
        let blocks = [(count as u32).div_ceil(BLOCK_THREADS).max(1), 1];
        // SAFETY: the sizes have been checked, and ONNX Runtime frees memory in the stream's order.
        unsafe { self.0.launch(blocks, stream.as_ptr().cast(), &mut arguments) }
            .map_err(ort::Error::wrap)
    }
}

/// Returns the operator's domain, which a session must be given.
pub(crate) fn domain(implementation: impl Implementation) -> ort::Result<OperatorDomain> {
    OperatorDomain::new(epilogues::DOMAIN)?.add(Epilogue(implementation))
}

struct Epilogue<I>(I);

impl<I: Implementation> Operator for Epilogue<I> {
    type Kernel<'a> = BoxedKernel<'a>;

    fn name(&self) -> &str {
        epilogues::OPERATOR
    }

    fn versions(&self) -> std::ops::RangeInclusive<u32> {
        1..=1
    }

    fn execution_provider_type(&self) -> Option<&str> {
        Some(I::PROVIDER)
    }

    fn inputs(&self) -> impl IntoIterator<Item = OperatorInput> {
        [OperatorInput::required, OperatorInput::required, OperatorInput::optional]
            .map(|declare| declare(TensorElementType::Float16))
    }

    fn outputs(&self) -> impl IntoIterator<Item = OperatorOutput> {
        [OperatorOutput::required(TensorElementType::Float16)]
    }

    fn create_kernel<'a>(&self, node: &KernelContext<'a>) -> ort::Result<BoxedKernel<'a>> {
        let missing = || ort::Error::new("an attribute of an epilogue is missing");
        let activation = node.get::<i64>("activation").ok_or_else(missing)? as i32;
        let slope = node.get::<f32>("slope").ok_or_else(missing)?;
        let implementation = self.0;
        Ok(Box::new(move |context: &ComputeContext| {
            implementation.compute(prepare_call(context, activation, slope)?, context)
        }))
    }

    /// ONNX Runtime puts the channels of a convolution last only if it knows the input's rank.
    fn infer_shape(&self, context: &mut ShapeInferenceContext) -> ort::Result<()> {
        let ValueType::Tensor { ty, shape, dimension_symbols } = context.inputs().swap_remove(0)
        else {
            return Ok(());
        };
        // An unknown shape arrives without any axis.
        if shape.is_empty() {
            return Ok(());
        }
        let axes = shape.iter().zip(dimension_symbols.iter());
        let dimension_symbols = SymbolicDimensions::new(axes.map(name_axis));
        context.set_output(0, &ValueType::Tensor { ty, shape, dimension_symbols })
    }
}

/// Gives an unknown size a new name, without which ONNX Runtime would take it for the number -1.
fn name_axis((size, name): (&i64, &String)) -> String {
    static NAMES: AtomicUsize = AtomicUsize::new(0);
    if *size >= 0 || !name.is_empty() {
        return name.clone();
    }
    format!("dlc/axis/{}", NAMES.fetch_add(1, Ordering::Relaxed))
}

/// Allocates the output. Checks the shapes, because the rewrite has trusted the file's declarations.
fn prepare_call(context: &ComputeContext, activation: i32, slope: f32) -> ort::Result<Call> {
    let mut tensors = Vec::new();
    for index in 0..context.num_inputs()? {
        if let Some(value) = context.input(index)? {
            let tensor = value.downcast::<TensorValueType<f16>>()?;
            tensors.push((tensor.data_ptr().cast::<f16>(), tensor.shape().clone()));
        }
    }
    let misfit = || ort::Error::new("the inputs of an epilogue do not fit together");
    let [(input, shape), (bias, bias_shape), rest @ ..] = &tensors[..] else {
        return Err(misfit());
    };
    let width = bias_shape.num_elements();
    let fits = shape.last() == Some(&(width as i64))
        && width.is_multiple_of(LANES)
        && rest.iter().all(|(_, residual_shape)| residual_shape == shape)
        && tensors.iter().all(|(start, _)| start.addr().is_multiple_of(size_of::<[f16; LANES]>()));
    if !fits {
        return Err(misfit());
    }
    let output = context.output(0, shape.clone())?.ok_or_else(misfit)?;
    Ok(Call {
        input: *input,
        bias: *bias,
        residual: rest.first().map_or(std::ptr::null(), |(residual, _)| *residual),
        output: output.downcast::<TensorValueType<f16>>()?.data_ptr().cast_mut().cast(),
        count: shape.num_elements(),
        width,
        activation,
        slope,
    })
}
