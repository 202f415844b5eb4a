//! Decodes HEIC and AVIF images with libheif, which is optional and loaded at run time.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr::{null, null_mut};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{LazyLock, OnceLock};

use dlc_os::compute_threads;
use dlc_os::memory::available_memory;
use dlc_sandbox::{OnDemandSandbox, SandboxError};
use image::RgbaImage;
use libloading::Library;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::error::ImageError;
use crate::limits::{DecodePermit, PIXELS_MAX, SIDE_MAX, check_size};

/// The argument after `--sandbox` that starts a confined subprocess which calls [`serve_request`]
/// on each request.
pub const WORKLOAD: &str = "heif";
/// The memory budgeted for each sandbox process. There is one process per compute thread, or fewer
/// if the available memory does not suffice.
const SANDBOX_BYTES: u64 = 512 << 20;
/// The number of pixels by which the tiles of an image may extend past its edge.
const TILE_SIDE: u32 = 1024;

// The first byte of a request selects the operation on the file that follows.
const TRANSCODE_REQUEST: u8 = b't';
const EXIF_REQUEST: u8 = b'e';

// Values of `heif_colorspace`, `heif_channel` and `heif_chroma`.
const COLORSPACE_RGB: c_int = 1;
const CHANNEL_INTERLEAVED: c_int = 10;
const CHROMA_INTERLEAVED_RGBA: c_int = 11;

/// Why a HEIC or AVIF file cannot be transcoded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum HeifError {
    /// libheif is not installed.
    #[error(
        "this machine cannot decode HEIC and AVIF images: install libheif (package libheif1 on \
         Debian and Ubuntu), then try again"
    )]
    NotInstalled,
    /// The installed libheif lacks the function of this name.
    #[error("the installed libheif has no function {0}: install another version of it")]
    MissingFunction(String),
    /// libheif rejected the file with this diagnostic.
    #[error("libheif cannot decode the file: {0}")]
    Undecodable(String),
    /// libheif reported success, but returned no usable pixels.
    #[error("libheif returned no pixels for the file: use an intact copy")]
    NoPixels,
    /// The image exceeds the limits of [`check_size`].
    #[error("{}", ImageError::TooLarge { width: *.width, height: *.height })]
    TooLarge {
        /// Width in pixels.
        width: u32,
        /// Height in pixels.
        height: u32,
    },
    /// Decoding needs this many MiB, which are not available at the moment.
    #[error("{}", ImageError::OutOfMemory(*.0))]
    OutOfMemory(u64),
    /// The sandbox of [`transcode_sandboxed`] failed.
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
}

/// `heif_error`, which most libheif functions return. `code` is 0 on success.
#[repr(C)]
struct Status {
    code: c_int,
    subcode: c_int,
    message: *const c_char,
}

impl Status {
    fn check(&self) -> Result<(), HeifError> {
        if self.code == 0 {
            return Ok(());
        }
        // SAFETY: libheif guarantees that `message` is a valid C string.
        let message = unsafe { CStr::from_ptr(self.message) };
        Err(HeifError::Undecodable(message.to_string_lossy().into()))
    }
}

/// A pointer to a `heif_context`, a `heif_image_handle` or a `heif_image`.
type Pointer = *mut c_void;

/// The functions of libheif 1 that are needed, with their signatures in `heif.h`.
struct Libheif {
    context_alloc: unsafe extern "C" fn() -> Pointer,
    context_free: unsafe extern "C" fn(Pointer),
    read: unsafe extern "C" fn(Pointer, *const u8, usize, *const c_void) -> Status,
    set_size_limit: unsafe extern "C" fn(Pointer, c_int),
    primary_handle: unsafe extern "C" fn(Pointer, *mut Pointer) -> Status,
    handle_release: unsafe extern "C" fn(Pointer),
    handle_width: unsafe extern "C" fn(Pointer) -> c_int,
    handle_height: unsafe extern "C" fn(Pointer) -> c_int,
    metadata_ids: unsafe extern "C" fn(Pointer, *const c_char, *mut u32, c_int) -> c_int,
    metadata_size: unsafe extern "C" fn(Pointer, u32) -> usize,
    metadata: unsafe extern "C" fn(Pointer, u32, *mut u8) -> Status,
    decode: unsafe extern "C" fn(Pointer, *mut Pointer, c_int, c_int, *const c_void) -> Status,
    image_release: unsafe extern "C" fn(Pointer),
    image_width: unsafe extern "C" fn(Pointer, c_int) -> c_int,
    image_height: unsafe extern "C" fn(Pointer, c_int) -> c_int,
    image_plane: unsafe extern "C" fn(Pointer, c_int, *mut c_int) -> *const u8,
    /// Keeps the functions loaded.
    _library: Library,
}

impl Libheif {
    /// Loads the library once. A failure is not remembered, because libheif may be installed later.
    fn get() -> Result<&'static Libheif, HeifError> {
        static LIBHEIF: OnceLock<Libheif> = OnceLock::new();
        match LIBHEIF.get() {
            Some(libheif) => Ok(libheif),
            None => Libheif::load().map(|loaded| LIBHEIF.get_or_init(|| loaded)),
        }
    }

    fn load() -> Result<Libheif, HeifError> {
        // SAFETY: loading libheif runs no initialization code with side effects. Each field has the
        // signature of its function, and the library lives as long as the fields.
        unsafe {
            let library = Library::new("libheif.so.1").map_err(|_| HeifError::NotInstalled)?;
            Ok(Libheif {
                context_alloc: symbol(&library, "heif_context_alloc")?,
                context_free: symbol(&library, "heif_context_free")?,
                read: symbol(&library, "heif_context_read_from_memory_without_copy")?,
                set_size_limit: symbol(&library, "heif_context_set_maximum_image_size_limit")?,
                primary_handle: symbol(&library, "heif_context_get_primary_image_handle")?,
                handle_release: symbol(&library, "heif_image_handle_release")?,
                handle_width: symbol(&library, "heif_image_handle_get_width")?,
                handle_height: symbol(&library, "heif_image_handle_get_height")?,
                metadata_ids: symbol(&library, "heif_image_handle_get_list_of_metadata_block_IDs")?,
                metadata_size: symbol(&library, "heif_image_handle_get_metadata_size")?,
                metadata: symbol(&library, "heif_image_handle_get_metadata")?,
                decode: symbol(&library, "heif_decode_image")?,
                image_release: symbol(&library, "heif_image_release")?,
                image_width: symbol(&library, "heif_image_get_width")?,
                image_height: symbol(&library, "heif_image_get_height")?,
                image_plane: symbol(&library, "heif_image_get_plane_readonly")?,
                _library: library,
            })
        }
    }

    /// Parses a file, and returns its context and the handle of its primary image.
    ///
    /// # Safety
    ///
    /// `bytes` must outlive both objects.
    unsafe fn open(&self, bytes: &[u8]) -> Result<(Owned, Owned), HeifError> {
        // SAFETY: the calls are in the order that libheif requires, and each object is paired with
        // its destructor.
        unsafe {
            let context = Owned { pointer: (self.context_alloc)(), release: self.context_free };
            (self.read)(context.pointer, bytes.as_ptr(), bytes.len(), null()).check()?;
            let mut handle = Owned { pointer: null_mut(), release: self.handle_release };
            (self.primary_handle)(context.pointer, &mut handle.pointer).check()?;
            Ok((context, handle))
        }
    }

    /// Copies the pixels of a decoded image.
    ///
    /// # Safety
    ///
    /// `image` must point to a live `heif_image` with interleaved RGBA pixels.
    unsafe fn copy_pixels(&self, image: Pointer) -> Result<RgbaImage, HeifError> {
        // SAFETY: the caller guarantees the image. Its plane has `height` rows that are `stride`
        // bytes apart, and a row is checked to fit within the stride.
        unsafe {
            let width = (self.image_width)(image, CHANNEL_INTERLEAVED);
            let height = (self.image_height)(image, CHANNEL_INTERLEAVED);
            let mut stride = 0;
            let plane = (self.image_plane)(image, CHANNEL_INTERLEAVED, &mut stride);
            let sides = 1..=SIDE_MAX as c_int;
            let has_valid_size = sides.contains(&width) && sides.contains(&height);
            if plane.is_null() || !has_valid_size || stride < 4 * width {
                return Err(HeifError::NoPixels);
            }
            let mut copy = RgbaImage::new(width as u32, height as u32);
            for (index, row) in copy.chunks_exact_mut(4 * width as usize).enumerate() {
                let start = plane.add(index * stride as usize);
                row.copy_from_slice(std::slice::from_raw_parts(start, row.len()));
            }
            Ok(copy)
        }
    }
}

/// Looks up a function.
///
/// # Safety
///
/// `T` must be the function's signature, and the result must not outlive `library`.
unsafe fn symbol<T: Copy>(library: &Library, name: &str) -> Result<T, HeifError> {
    // SAFETY: the caller guarantees the type.
    let symbol = unsafe { library.get::<T>(name.as_bytes()) };
    symbol.map(|symbol| *symbol).map_err(|_| HeifError::MissingFunction(name.into()))
}

/// An owned libheif object.
struct Owned {
    /// The object, or null until libheif has created it.
    pointer: Pointer,
    release: unsafe extern "C" fn(Pointer),
}

impl Drop for Owned {
    fn drop(&mut self) {
        if !self.pointer.is_null() {
            // SAFETY: `release` is the destructor for this type of object.
            unsafe { (self.release)(self.pointer) };
        }
    }
}

/// Loads libheif and its decoder plugins, unless they are loaded already.
///
/// # Errors
///
/// Fails if libheif is not installed, or lacks a function.
pub fn check_installed() -> Result<(), HeifError> {
    let libheif = Libheif::get()?;
    // SAFETY: the context is freed once. Creating the first context makes libheif load its plugins.
    unsafe { (libheif.context_free)((libheif.context_alloc)()) };
    Ok(())
}

/// Transcodes the primary image of a HEIC or AVIF file to JPEG, or to PNG if it has transparency.
///
/// # Errors
///
/// Fails if libheif is not installed, or if the image is corrupt or too large.
pub fn transcode(bytes: &[u8]) -> Result<Vec<u8>, HeifError> {
    decode(bytes, |image| crate::encode::transcode(image.into()))
}

/// Returns the EXIF block of the primary image, which is empty if the image has none.
fn read_exif(bytes: &[u8]) -> Result<Vec<u8>, HeifError> {
    let libheif = Libheif::get()?;
    // SAFETY: `bytes` outlives both objects, and the buffers are large enough: `id` for the one id
    // that is requested, and `item` for the size that libheif reports.
    let item = unsafe {
        let (_context, handle) = libheif.open(bytes)?;
        let mut id = 0;
        if (libheif.metadata_ids)(handle.pointer, c"Exif".as_ptr(), &mut id, 1) == 0 {
            return Ok(Vec::new());
        }
        let mut item = vec![0; (libheif.metadata_size)(handle.pointer, id)];
        (libheif.metadata)(handle.pointer, id, item.as_mut_ptr()).check()?;
        item
    };
    // The item begins with the offset of the TIFF header (ISO/IEC 23008-12, annex A).
    let Some((offset, rest)) = item.split_first_chunk() else { return Ok(Vec::new()) };
    Ok(rest.get(u32::from_be_bytes(*offset) as usize..).unwrap_or_default().to_vec())
}

/// Handles one request inside the sandbox process: transcodes a file, or extracts its EXIF block.
///
/// # Errors
///
/// As for [`transcode`], or the request is malformed.
pub fn serve_request(request: &[u8]) -> Result<Vec<u8>, HeifError> {
    match request {
        [TRANSCODE_REQUEST, file @ ..] => transcode(file),
        [EXIF_REQUEST, file @ ..] => read_exif(file),
        _ => Err(SandboxError::MalformedMessage.into()),
    }
}

/// Runs [`read_exif`] in a sandbox process.
pub(crate) fn read_exif_sandboxed(bytes: &[u8]) -> Result<Vec<u8>, HeifError> {
    match request(EXIF_REQUEST, bytes) {
        // A damaged EXIF block is not an error. If the pixels are damaged too, their decoder says
        // so.
        Err(HeifError::Undecodable(_)) => Ok(Vec::new()),
        result => result,
    }
}

/// Runs [`transcode`] in a sandbox process, so that an untrusted file cannot crash the calling
/// process. The running executable must handle `--sandbox heif`, as the binaries `dlc` and `node`
/// do.
///
/// # Errors
///
/// As for [`transcode`], or [`HeifError::Sandbox`] if the decoder crashes or exceeds a limit.
pub(crate) fn transcode_sandboxed(bytes: &[u8]) -> Result<Vec<u8>, HeifError> {
    request(TRANSCODE_REQUEST, bytes)
}

/// Sends a request of this `kind` for the file `bytes` to a pooled sandbox process, and waits for
/// the response.
fn request(kind: u8, bytes: &[u8]) -> Result<Vec<u8>, HeifError> {
    static SANDBOXES: LazyLock<Vec<Mutex<OnDemandSandbox>>> = LazyLock::new(|| {
        let by_memory = available_memory().unwrap_or(u64::MAX) / SANDBOX_BYTES;
        let count = by_memory.clamp(1, compute_threads::count() as u64);
        (0..count).map(|_| OnDemandSandbox::new(WORKLOAD).into()).collect()
    });
    static WAITS: AtomicUsize = AtomicUsize::new(0);
    // A process starts on its first request, so taking the first free sandbox starts the fewest
    // processes.
    let mut sandbox = SANDBOXES.iter().find_map(Mutex::try_lock).unwrap_or_else(|| {
        // All sandboxes are busy. Spread the waiting threads over them round-robin.
        let index = WAITS.fetch_add(1, Ordering::Relaxed) % SANDBOXES.len();
        SANDBOXES[index].lock()
    });
    let result = sandbox.request(&[&[kind], bytes]);
    if let Err(HeifError::NotInstalled | HeifError::MissingFunction(_) | HeifError::Sandbox(_)) =
        result
    {
        // The process is at fault and not the file, so the next request gets a new process. For
        // example, a confined process cannot load a library that is installed later.
        *sandbox = OnDemandSandbox::new(WORKLOAD);
    }
    result
}

/// Decodes the primary image, applies its orientation, and passes it to `consume` while its memory
/// is still reserved.
fn decode<T>(bytes: &[u8], consume: impl FnOnce(RgbaImage) -> T) -> Result<T, HeifError> {
    let libheif = Libheif::get()?;
    // SAFETY: `bytes` outlives the context, the calls are in the order that libheif requires, and
    // each object is paired with its destructor.
    unsafe {
        let (context, handle) = libheif.open(bytes)?;
        let width = (libheif.handle_width)(handle.pointer) as u32;
        let height = (libheif.handle_height)(handle.pointer) as u32;
        let _permit = acquire_permit(width, height)?;
        // The coded tiles may be larger than the declared size.
        (libheif.set_size_limit)(context.pointer, (width.max(height) + TILE_SIDE) as c_int);
        let mut image = Owned { pointer: null_mut(), release: libheif.image_release };
        (libheif.decode)(
            handle.pointer,
            &mut image.pointer,
            COLORSPACE_RGB,
            CHROMA_INTERLEAVED_RGBA,
            null(),
        )
        .check()?;
        libheif.copy_pixels(image.pointer).map(consume)
    }
}

/// Checks that there is memory for two RGBA copies of an image: libheif's and ours.
fn acquire_permit(width: u32, height: u32) -> Result<DecodePermit, HeifError> {
    let bytes = (u64::from(width) * u64::from(height)).saturating_mul(8);
    check_size((width, height), bytes, PIXELS_MAX).map_err(|error| match error {
        ImageError::OutOfMemory(mebibytes) => HeifError::OutOfMemory(mebibytes),
        _ => HeifError::TooLarge { width, height },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_color_and_alpha() {
        if check_installed() == Err(HeifError::NotInstalled) {
            return test_support::skipped("libheif is not installed");
        }
        let image = decode(include_bytes!("../../../data/fixtures/half-red.heic"), |size| size)
            .expect("a good file");
        assert_eq!(image.dimensions(), (16, 8));
        let [red, transparent] = [2, 13].map(|column| image.get_pixel(column, 4).0);
        assert!(red[0] > 240 && red[1] < 15 && red[3] == 255, "{red:?}");
        assert_eq!(transparent[3], 0);
    }

    #[test]
    fn rejects_a_file_without_an_image() {
        if check_installed() == Err(HeifError::NotInstalled) {
            return test_support::skipped("libheif is not installed");
        }
        let file = include_bytes!("../../../data/fixtures/half-red.heic");
        let error = transcode(&file[..32]).expect_err("truncated");
        assert!(matches!(error, HeifError::Undecodable(_)), "{error}");
    }

    #[test]
    fn rejects_more_than_64_megapixels_before_decoding() {
        if check_installed() == Err(HeifError::NotInstalled) {
            return test_support::skipped("libheif is not installed");
        }
        let mut file = include_bytes!("../../../data/fixtures/half-red.heic").to_vec();
        for offset in 0..file.len() - 16 {
            // `ispe` is the image size, and `clap` the clean aperture (crop).
            if file[offset..].starts_with(b"ispe") {
                file[offset + 8..offset + 16].copy_from_slice(&9000u32.to_be_bytes().repeat(2));
            } else if file[offset..].starts_with(b"clap") {
                file[offset + 4..offset + 20]
                    .copy_from_slice(&[9000, 1].map(u32::to_be_bytes).concat().repeat(2));
            }
        }
        let error = transcode(&file).expect_err("too large").to_string();
        assert!(error.contains("too large (9000x9000 pixels)"), "{error}");
    }
}
