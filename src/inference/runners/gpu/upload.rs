//! Copies a batch of 8-bit pixels to an NVIDIA GPU, while that GPU computes the previous batch.
//!
//! ONNX Runtime would copy its input from pageable memory on the stream of its kernels, so the GPU
//! would wait. Here each request has a *slot*: pinned memory, device memory and a stream.

use std::ffi::c_void;

use cudarc::driver::result::{self as driver, DriverError, ctx, stream};
use cudarc::driver::sys::{CUcontext, CUdeviceptr, CUstream};
use dlc_model::backend::BackendError;
use dlc_sandbox::SLOTS;
use ort::memory::{AllocationDevice, AllocatorType, MemoryInfo, MemoryType};
use ort::value::{DynValueRefMut, Shape, TensorRefMut};
use parking_lot::{Mutex, MutexGuard};

use super::cuda;
use crate::error::ort_error;

/// The slots of one GPU. Their memory is freed when the process ends.
pub(crate) struct Uploader {
    index: u8,
    slots: Vec<Mutex<Slot>>,
}

struct Slot {
    /// The GPU's primary context, which ONNX Runtime uses too.
    context: CUcontext,
    stream: CUstream,
    pinned: &'static mut [u8],
    on_device: CUdeviceptr,
}

// SAFETY: any thread may use a context and its streams, once it has made the context current.
unsafe impl Send for Slot {}

/// A tensor in the memory of a GPU. Its slot is reused once this is dropped.
pub(crate) struct Uploaded<'a> {
    pub(crate) tensor: DynValueRefMut<'a>,
    _slot: MutexGuard<'a, Slot>,
}

impl Uploader {
    /// Allocates the slots for batches of up to `bytes`, on the GPU with this `index`.
    pub(crate) fn new(index: u8, bytes: usize) -> Result<Uploader, BackendError> {
        let context = cuda::make_current(index)?;
        let slots = (0..SLOTS).map(|_| Slot::new(context, bytes).map(Mutex::new));
        Ok(Uploader { index, slots: slots.collect::<Result<_, _>>().map_err(cuda::error)? })
    }

    /// Has `fill` write all bytes of a tensor of this `shape`, and copies them to the GPU.
    ///
    /// # Panics
    ///
    /// Panics if the tensor does not fit, or if more than [`SLOTS`] requests are under way.
    pub(crate) fn upload(
        &self,
        shape: [usize; 4],
        fill: impl FnOnce(&mut [u8]),
    ) -> Result<Uploaded<'_>, BackendError> {
        let mut slot = self.slots.iter().find_map(Mutex::try_lock).expect("a slot is free");
        let bytes = shape.iter().product();
        fill(&mut slot.pinned[..bytes]);
        slot.copy_to_device(bytes).map_err(cuda::error)?;
        let tensor = self.wrap(&slot, shape).map_err(ort_error)?;
        Ok(Uploaded { tensor, _slot: slot })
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
                stream: stream::create(stream::StreamKind::NonBlocking)?,
                pinned: std::slice::from_raw_parts_mut(start, bytes),
                on_device: driver::malloc_sync(bytes)?,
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
