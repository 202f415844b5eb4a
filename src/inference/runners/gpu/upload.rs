//! Copies a batch of 8-bit pixels to an NVIDIA GPU, while that GPU computes the previous batch.
//!
//! ONNX Runtime would copy its input from pageable memory on the stream of its kernels, so the GPU
//! would wait. Here each request has a *slot*: pinned memory, device memory and a stream.
//! The images that are still JPEG files are decoded on that stream.

use std::ffi::c_void;

use cudarc::driver::result::{self as driver, DriverError, ctx, stream};
use cudarc::driver::sys::{self, CUcontext, CUdeviceptr, CUstream};
use dlc_image::{InputImage, InputSpec};
use dlc_model::backend::BackendError;
use dlc_sandbox::SLOTS;
use ort::memory::{AllocationDevice, AllocatorType, MemoryInfo, MemoryType};
use ort::value::{DynValueRefMut, Shape, TensorRefMut};
use parking_lot::{Mutex, MutexGuard};

use super::cuda;
use super::jpeg_decoder::{EncodedImage, JpegDecoder};
use crate::error::ort_error;

/// The slots of one GPU. Their memory is freed when the process ends.
pub(crate) struct Uploader {
    index: u8,
    input: InputSpec,
    slots: Vec<Mutex<Slot>>,
}

struct Slot {
    /// The GPU's primary context, which ONNX Runtime uses too.
    context: CUcontext,
    stream: CUstream,
    pinned: &'static mut [u8],
    on_device: CUdeviceptr,
    /// Opened for the slot's first file, because most jobs have none.
    decoder: Option<Result<JpegDecoder, BackendError>>,
}

// SAFETY: any thread may use a context and its streams, once it has made the context current.
unsafe impl Send for Slot {}

/// A tensor in the memory of a GPU. Its slot is reused once this is dropped.
pub(crate) struct Uploaded<'a> {
    pub(crate) tensor: DynValueRefMut<'a>,
    _slot: MutexGuard<'a, Slot>,
}

impl Uploader {
    /// Allocates the slots for batches of up to `size` inputs, on the GPU with this `index`.
    pub(crate) fn new(index: u8, input: &InputSpec, size: usize) -> Result<Uploader, BackendError> {
        let context = cuda::make_current(index)?;
        let slots = (0..SLOTS).map(|_| Slot::new(context, size * input.len()).map(Mutex::new));
        let slots = slots.collect::<Result<_, _>>().map_err(cuda::error)?;
        Ok(Uploader { index, input: input.clone(), slots })
    }

    /// Returns a tensor of this `shape` on the GPU, which begins with `images`. `fill` must write all
    /// of it but the images that are encoded.
    ///
    /// # Panics
    ///
    /// Panics if the tensor does not fit, or if more than [`SLOTS`] requests are under way.
    pub(crate) fn upload(
        &self,
        images: &[InputImage],
        shape: [usize; 4],
        fill: impl FnOnce(&mut [u8]),
    ) -> Result<Uploaded<'_>, BackendError> {
        let mut slot = self.slots.iter().find_map(Mutex::try_lock).expect("a slot is free");
        let bytes = shape.iter().product();
        fill(&mut slot.pinned[..bytes]);
        slot.copy_to_device(bytes).map_err(cuda::error)?;
        self.decode(&mut slot, images)?;
        let tensor = self.wrap(&slot, shape).map_err(ort_error)?;
        Ok(Uploaded { tensor, _slot: slot })
    }

    /// Decodes the encoded ones of `images` into their places in the `slot`.
    fn decode(&self, slot: &mut Slot, images: &[InputImage]) -> Result<(), BackendError> {
        let places = (slot.on_device..).step_by(self.input.len());
        let files = images.iter().zip(places).filter(|(image, _)| image.is_encoded());
        let files = Vec::from_iter(
            files.map(|(image, planes)| EncodedImage { file: &image.bytes, planes }),
        );
        if files.is_empty() {
            return Ok(());
        }
        assert!(images.len() * self.input.len() <= slot.pinned.len(), "the images fit");
        let decoder = slot.decoder.get_or_insert_with(|| JpegDecoder::open(self.index));
        let decoder = decoder.as_mut().map_err(|error| error.clone())?;
        // SAFETY: the copy has made the context current, and the places are within the slot.
        unsafe { decoder.decode(&files, &self.input, slot.stream) }
    }

    fn wrap(&self, slot: &Slot, shape: [usize; 4]) -> ort::Result<DynValueRefMut<'_>> {
        let memory = MemoryInfo::new(
            AllocationDevice::CUDA,
            self.index.into(),
            AllocatorType::Device,
            MemoryType::Default,
        )?;
        let shape = Shape::new(shape.map(|size| size as i64));
        // SAFETY: the memory has room for the shape, and is never freed.
        let tensor =
            unsafe { TensorRefMut::<u8>::from_raw(memory, slot.on_device as *mut c_void, shape)? };
        Ok(tensor.into_dyn())
    }
}

impl Slot {
    fn new(context: CUcontext, bytes: usize) -> Result<Slot, DriverError> {
        // SAFETY: the context is current. The pinned memory is initialized before it becomes a
        // slice, has no other reference, and is never freed.
        unsafe {
            let start = driver::malloc_host(bytes, 0)?.cast::<u8>();
            start.write_bytes(0, bytes);
            Ok(Slot {
                context,
                stream: create_urgent_stream()?,
                pinned: std::slice::from_raw_parts_mut(start, bytes),
                on_device: driver::malloc_sync(bytes)?,
                decoder: None,
            })
        }
    }

    fn copy_to_device(&self, bytes: usize) -> Result<(), DriverError> {
        // SAFETY: both buffers have the same size, and the copy has ended when this returns.
        unsafe {
            ctx::set_current(self.context)?;
            driver::memcpy_htod_async(self.on_device, &self.pinned[..bytes], self.stream)?;
            stream::synchronize(self.stream)
        }
    }
}

/// Creates a stream whose short kernels go before the model's, or the next batch would be late.
fn create_urgent_stream() -> Result<CUstream, DriverError> {
    let mut stream = std::ptr::null_mut();
    let flags = sys::CUstream_flags::CU_STREAM_NON_BLOCKING as u32;
    // SAFETY: the call writes only to `stream`. It clamps the priority, of which less is higher.
    unsafe { sys::cuStreamCreateWithPriority(&mut stream, flags, -100) }.result()?;
    Ok(stream)
}
