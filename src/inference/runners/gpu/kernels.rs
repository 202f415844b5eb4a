//! Compiles and launches dlc's own CUDA kernels, whose sources are in `kernels/`.
//!
//! NVRTC compiles a kernel in a tenth of a second, so a build of dlc needs no CUDA toolkit. It gives
//! machine code, because a driver rejects the PTX of a newer NVRTC.

use std::ffi::{CString, c_void};

use cudarc::driver::result::{self as driver, module};
use cudarc::driver::sys::{CUfunction, CUstream};
use cudarc::nvrtc::result::{self as nvrtc, NvrtcError};
use cudarc::nvrtc::sys::{nvrtcGetCUBIN, nvrtcGetCUBINSize};
use dlc_model::backend::{BackendError, GpuError};

use super::cuda;

/// The number of threads in a block.
pub(super) const BLOCK_THREADS: u32 = 256;

/// A kernel that stays loaded until the process ends.
#[derive(Clone, Copy)]
pub(super) struct Kernel(CUfunction);

// SAFETY: a function is a constant handle, which any thread of its context may use.
unsafe impl Send for Kernel {}
// SAFETY: as above.
unsafe impl Sync for Kernel {}

impl Kernel {
    /// Compiles the function `name` of `source` for the GPU with this `index`.
    pub(super) fn compile(index: u8, name: &str, source: &str) -> Result<Kernel, BackendError> {
        let (major, minor) = cuda::capability(index.into()).map_err(cuda::error)?;
        let code = compile(source, &format!("--gpu-architecture=sm_{major}{minor}"));
        let code = code.map_err(|NvrtcError(status)| GpuError::Nvrtc(status as i32))?;
        cuda::make_current(index)?;
        let name = CString::new(name).expect("the name has no NUL");
        // SAFETY: NVRTC has written the code, and the module is never unloaded.
        let function = unsafe {
            let module = module::load_data(code.as_ptr().cast()).map_err(cuda::error)?;
            module::get_function(module, name)
        };
        function.map(Kernel).map_err(cuda::error)
    }

    /// Queues the kernel on `stream`, with a grid of this many `blocks` in x and y.
    ///
    /// # Safety
    ///
    /// `arguments` must point to the kernel's arguments, whose memory must outlive its work.
    pub(super) unsafe fn launch(
        self,
        [x, y]: [u32; 2],
        stream: CUstream,
        arguments: &mut [*mut c_void],
    ) -> Result<(), BackendError> {
        // SAFETY: the caller vouches for the arguments.
        unsafe {
            driver::launch_kernel(self.0, (x, y, 1), (BLOCK_THREADS, 1, 1), 0, stream, arguments)
        }
        .map_err(cuda::error)
    }
}

/// Returns the pointer through which a kernel gets `value`. The driver only reads it.
pub(super) fn argument<T>(value: &T) -> *mut c_void {
    std::ptr::from_ref(value).cast_mut().cast()
}

fn compile(source: &str, architecture: &str) -> Result<Vec<u8>, NvrtcError> {
    let source = CString::new(source).expect("the source has no NUL");
    let program = nvrtc::create_program(&source, None)?;
    let mut size = 0;
    // SAFETY: the program exists until the last call, and `code` has the size that NVRTC asks for.
    unsafe {
        nvrtc::compile_program(program, &[architecture])?;
        nvrtcGetCUBINSize(program, &mut size).result()?;
        let mut code = vec![0_u8; size];
        nvrtcGetCUBIN(program, code.as_mut_ptr().cast()).result()?;
        nvrtc::destroy_program(program)?;
        Ok(code)
    }
}
