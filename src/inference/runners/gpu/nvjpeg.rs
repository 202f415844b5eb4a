//! nvJPEG's interface to the JPEG decoder in the hardware of a GPU. No crate has bindings for it.

use std::ffi::{c_int, c_uint, c_void};
use std::ptr::null_mut;

use cudarc::driver::sys::{CUdeviceptr, CUstream};
use dlc_model::backend::GpuError;
use libloading::Library;

const LIBRARY: &str = "libnvjpeg.so.13";
const BACKEND_HARDWARE: c_int = 3;
/// Interpolates the chroma, as libjpeg does.
const UPSAMPLING_WITH_INTERPOLATION: c_uint = 1 << 5;
const OUTPUT_INTERLEAVED_RGB: c_int = 5;
const SUBSAMPLING_NONE: c_int = 0;
const STATUS_ARCH_MISMATCH: c_int = 7;

type Handle = *mut c_void;
type Create = unsafe extern "C" fn(c_int, *mut c_void, *mut c_void, c_uint, *mut Handle) -> c_int;
type CreateState = unsafe extern "C" fn(Handle, *mut Handle) -> c_int;
type Initialize = unsafe extern "C" fn(Handle, Handle, c_int, c_int, c_int) -> c_int;
type Preallocate = unsafe extern "C" fn(Handle, Handle, c_int, c_int, c_int, c_int, c_int) -> c_int;
type Decode = unsafe extern "C" fn(
    Handle,
    Handle,
    *const *const u8,
    *const usize,
    *mut Destination,
    CUstream,
) -> c_int;

/// Where the pixels of one file go (`nvjpegImage_t`).
#[repr(C)]
pub(super) struct Destination {
    channels: [CUdeviceptr; 4],
    pitches: [usize; 4],
}

impl Destination {
    /// Describes interleaved RGB pixels at `start`, without gaps between the rows.
    pub(super) fn new(start: CUdeviceptr, width: u32) -> Destination {
        Destination { channels: [start, 0, 0, 0], pitches: [3 * width as usize, 0, 0, 0] }
    }
}

/// A decoder for one batch at a time. It lives until the process ends.
pub(super) struct Nvjpeg {
    handle: Handle,
    state: Handle,
    initialize: Initialize,
    decode: Decode,
}

// SAFETY: nvJPEG's objects belong to no thread.
unsafe impl Send for Nvjpeg {}

impl Nvjpeg {
    /// Opens the decoder of the GPU whose context is current.
    pub(super) fn open() -> Result<Nvjpeg, GpuError> {
        let missing =
            |_| GpuError::NoLibraries { provider: "cuda".into(), names: vec![LIBRARY.into()] };
        let mut handle = null_mut();
        let mut state = null_mut();
        // SAFETY: the types are those of `nvjpeg.h` in version 13, and the library is never closed.
        unsafe {
            let library: &Library = Box::leak(Library::new(LIBRARY).map_err(missing)?.into());
            let create = library.get::<Create>("nvjpegCreateEx").map_err(missing)?;
            let create_state =
                library.get::<CreateState>("nvjpegJpegStateCreate").map_err(missing)?;
            let flags = UPSAMPLING_WITH_INTERPOLATION;
            check(create(BACKEND_HARDWARE, null_mut(), null_mut(), flags, &mut handle))?;
            check(create_state(handle, &mut state))?;
            // Any size switches on the decoder's memory pool, as in nvImageCodec. A GPU that
            // refuses this decodes all the same.
            let preallocate =
                library.get::<Preallocate>("nvjpegDecodeBatchedPreAllocate").map_err(missing)?;
            preallocate(handle, state, 1, 1, 1, SUBSAMPLING_NONE, OUTPUT_INTERLEAVED_RGB);
            let initialize = *library.get("nvjpegDecodeBatchedInitialize").map_err(missing)?;
            let decode = *library.get("nvjpegDecodeBatched").map_err(missing)?;
            Ok(Nvjpeg { handle, state, initialize, decode })
        }
    }

    /// Starts to decode `files`. The pixels are ready in the order of `stream`.
    ///
    /// # Safety
    ///
    /// Each destination must have room for its file's pixels, and must be unused from now on: the
    /// hardware can write before the earlier work of `stream` has ended. The files must outlive the
    /// decoding.
    pub(super) unsafe fn start(
        &mut self,
        files: &[&[u8]],
        destinations: &mut [Destination],
        stream: CUstream,
    ) -> Result<(), GpuError> {
        assert_eq!(files.len(), destinations.len());
        let Nvjpeg { handle, state, initialize, decode } = *self;
        let starts = Vec::from_iter(files.iter().map(|file| file.as_ptr()));
        let lengths = Vec::from_iter(files.iter().map(|file| file.len()));
        let destinations = destinations.as_mut_ptr();
        // SAFETY: each array has the batch's length. The caller vouches for the rest.
        unsafe {
            check(initialize(handle, state, files.len() as c_int, 1, OUTPUT_INTERLEAVED_RGB))?;
            check(decode(handle, state, starts.as_ptr(), lengths.as_ptr(), destinations, stream))
        }
    }
}

fn check(status: c_int) -> Result<(), GpuError> {
    match status {
        0 => Ok(()),
        STATUS_ARCH_MISMATCH => Err(GpuError::NoJpegDecoder),
        _ => Err(GpuError::Nvjpeg(status)),
    }
}
