//! Decodes HEIC and AVIF images with libheif, which is optional and loaded at run time.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr::{null, null_mut};
use std::sync::LazyLock;

use dlc_util::sandbox::{Sandbox, SandboxError};
use image::RgbaImage;
use libloading::Library;
use serde::{Deserialize, Serialize};

use crate::preprocess::{ImageError, check_size, composite_on_white};

static LIBRARY: LazyLock<Option<Library>> = LazyLock::new(|| {
    // SAFETY: loading libheif runs no initialization code with side effects.
    unsafe { Library::new("libheif.so.1") }.ok()
});

/// The name of the sandbox workload that calls [`to_jpeg`] on each request.
pub const WORKLOAD: &str = "heif";
/// Images are stored as tiles, which may extend this many pixels past the edge.
const TILE_SIDE: u32 = 1024;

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
    /// The sandbox of [`to_jpeg_sandboxed`] failed.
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

/// An owned libheif object, and the name of the function that releases it.
struct HeifObject<'a>(*mut c_void, &'a [u8]);

impl Drop for HeifObject<'_> {
    fn drop(&mut self) {
        // SAFETY: the named function is the destructor for this type of object.
        let release = symbol::<unsafe extern "C" fn(*mut c_void)>(self.1);
        release.map(|release| unsafe { release(self.0) }).ok();
    }
}

fn symbol<T: Copy>(name: &[u8]) -> Result<T, HeifError> {
    let library = LIBRARY.as_ref().ok_or(HeifError::NotInstalled)?;
    // SAFETY: all callers instantiate `T` with the symbol's signature in libheif 1.
    let symbol = unsafe { library.get::<T>(name) };
    symbol
        .map(|symbol| *symbol)
        .map_err(|_| HeifError::MissingFunction(String::from_utf8_lossy(name).into()))
}

/// Transcodes the primary image of a HEIC or AVIF file to JPEG, which every node can decode.
///
/// # Errors
///
/// Fails if libheif is not installed, or if the image is corrupt or too large.
pub fn to_jpeg(bytes: &[u8]) -> Result<Vec<u8>, HeifError> {
    decode(bytes, |image| {
        let mut image = image.into();
        composite_on_white(&mut image);
        crate::jpeg_encoder::to_jpeg(image, crate::jpeg_encoder::TRANSCODE_QUALITY)
    })
}

/// Runs [`to_jpeg`] in a sandbox process, so that an untrusted file cannot crash this one. The
/// program must serve the [`WORKLOAD`], as `node` does.
///
/// # Errors
///
/// As for [`to_jpeg`], or [`HeifError::Sandbox`] if the decoder crashes or exceeds a limit.
pub fn to_jpeg_sandboxed(bytes: &[u8]) -> Result<Vec<u8>, HeifError> {
    static SANDBOX: LazyLock<Sandbox> = LazyLock::new(|| Sandbox::new(&[WORKLOAD]));
    SANDBOX.request(&[bytes])
}

/// Decodes the primary image, applies its orientation, and passes it to `consume` while the memory
/// permit is held.
fn decode<T>(bytes: &[u8], consume: impl FnOnce(RgbaImage) -> T) -> Result<T, HeifError> {
    type Read = unsafe extern "C" fn(*mut c_void, *const u8, usize, *const c_void) -> Status;
    type Get = unsafe extern "C" fn(*mut c_void, *mut *mut c_void) -> Status;
    type Decode =
        unsafe extern "C" fn(*mut c_void, *mut *mut c_void, c_int, c_int, *const c_void) -> Status;
    type Dimension = unsafe extern "C" fn(*mut c_void, c_int) -> c_int;
    type Plane = unsafe extern "C" fn(*mut c_void, c_int, *mut c_int) -> *const u8;
    let create: unsafe extern "C" fn() -> *mut c_void = symbol(b"heif_context_alloc")?;
    let read: Read = symbol(b"heif_context_read_from_memory_without_copy")?;
    let get: Get = symbol(b"heif_context_get_primary_image_handle")?;
    let decode: Decode = symbol(b"heif_decode_image")?;
    let limit: unsafe extern "C" fn(*mut c_void, c_int) =
        symbol(b"heif_context_set_maximum_image_size_limit")?;
    let declared_size: [unsafe extern "C" fn(*mut c_void) -> c_int; 2] =
        [symbol(b"heif_image_handle_get_width")?, symbol(b"heif_image_handle_get_height")?];
    let width: Dimension = symbol(b"heif_image_get_width")?;
    let height: Dimension = symbol(b"heif_image_get_height")?;
    let plane: Plane = symbol(b"heif_image_get_plane_readonly")?;
    // SAFETY: `bytes` outlives the context, and the calls are in the order that libheif requires.
    // Each row spans `stride` bytes, which include four bytes per pixel.
    unsafe {
        let context = HeifObject(create(), b"heif_context_free");
        read(context.0, bytes.as_ptr(), bytes.len(), null()).check()?;
        let mut handle = HeifObject(null_mut(), b"heif_image_handle_release");
        get(context.0, &mut handle.0).check()?;
        let size = declared_size.map(|dimension| dimension(handle.0) as u32);
        let bytes = (u64::from(size[0]) * u64::from(size[1])).saturating_mul(8);
        let _permit = check_size(size.into(), bytes).map_err(|error| match error {
            ImageError::OutOfMemory(mebibytes) => HeifError::OutOfMemory(mebibytes),
            _ => HeifError::TooLarge { width: size[0], height: size[1] },
        })?;
        // The coded tiles may be larger than the declared size.
        limit(context.0, (size[0].max(size[1]) + TILE_SIDE) as c_int);
        let mut image = HeifObject(null_mut(), b"heif_image_release");
        decode(handle.0, &mut image.0, COLORSPACE_RGB, CHROMA_INTERLEAVED_RGBA, null()).check()?;
        let size =
            [width, height].map(|dimension| dimension(image.0, CHANNEL_INTERLEAVED) as usize);
        let mut stride = 0;
        let pixels = plane(image.0, CHANNEL_INTERLEAVED, &mut stride);
        let row = |row| std::slice::from_raw_parts(pixels.add(row * stride as usize), 4 * size[0]);
        let pixels = (0..size[1]).flat_map(|index| row(index).iter().copied());
        let image = RgbaImage::from_raw(size[0] as u32, size[1] as u32, pixels.collect());
        Ok(consume(image.expect("the buffer matches the dimensions")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_color_and_alpha() {
        if LIBRARY.is_none() {
            return test_support::skipped("libheif is not installed");
        }
        let image = decode(include_bytes!("../../data/fixtures/half-red.heic"), |it| it)
            .expect("a good file");
        assert_eq!(image.dimensions(), (16, 8));
        let [red, transparent] = [2, 13].map(|column| image.get_pixel(column, 4).0);
        assert!(red[0] > 240 && red[1] < 15 && red[3] == 255, "{red:?}");
        assert_eq!(transparent[3], 0);
    }

    #[test]
    fn rejects_more_than_64_megapixels_before_decoding() {
        if LIBRARY.is_none() {
            return test_support::skipped("libheif is not installed");
        }
        let mut file = include_bytes!("../../data/fixtures/half-red.heic").to_vec();
        for offset in 0..file.len() - 16 {
            // `ispe` is the image size, and `clap` the clean aperture (crop).
            if file[offset..].starts_with(b"ispe") {
                file[offset + 8..offset + 16].copy_from_slice(&9000u32.to_be_bytes().repeat(2));
            } else if file[offset..].starts_with(b"clap") {
                file[offset + 4..offset + 20]
                    .copy_from_slice(&[9000, 1].map(u32::to_be_bytes).concat().repeat(2));
            }
        }
        let error = to_jpeg(&file).expect_err("too large").to_string();
        assert!(error.contains("too large (9000x9000 pixels)"), "{error}");
    }
}
