//! Decodes HEIC and AVIF files, which phones write, with libheif if this machine has it.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr::{null, null_mut};
use std::sync::LazyLock;

use image::RgbaImage;
use libloading::Library;

use crate::preprocess::{check_size, put_on_white};

static LIBRARY: LazyLock<Option<Library>> = LazyLock::new(|| {
    // SAFETY: this library does nothing when it is loaded.
    unsafe { Library::new("libheif.so.1") }.ok()
});

const MISSING: &str = "this machine cannot read HEIC and AVIF images: install its package for libheif (on Debian and Ubuntu: libheif1), and run this again";

/// An image is cut from tiles, which may reach so far beyond it.
const TILE_SIDE: u32 = 1024;

// Constants of the library.
const RGB: c_int = 1;
const INTERLEAVED: c_int = 10;
const INTERLEAVED_RGBA: c_int = 11;

/// What most functions return. `code` is 0 if they succeeded.
#[repr(C)]
struct Failure {
    code: c_int,
    detail: c_int,
    message: *const c_char,
}

impl Failure {
    fn check(&self) -> Result<(), String> {
        if self.code == 0 {
            return Ok(());
        }
        // SAFETY: the library always gives a text.
        let message = unsafe { CStr::from_ptr(self.message) };
        Err(format!("libheif cannot read it: {}", message.to_string_lossy()))
    }
}

/// An object of the library, and the function that releases it.
struct Object<'a>(*mut c_void, &'a [u8]);

impl Drop for Object<'_> {
    fn drop(&mut self) {
        // SAFETY: the function belongs to the object.
        let release = function::<unsafe extern "C" fn(*mut c_void)>(self.1);
        release.map(|release| unsafe { release(self.0) }).ok();
    }
}

fn function<T: Copy>(name: &[u8]) -> Result<T, String> {
    let library = LIBRARY.as_ref().ok_or(MISSING)?;
    // SAFETY: the callers know the signatures of libheif 1.
    let function = unsafe { library.get::<T>(name) };
    function.map(|function| *function).map_err(|error| error.to_string())
}

/// The main image of a file as a JPEG file, which nodes can decode.
pub fn to_jpeg(bytes: &[u8]) -> Result<Vec<u8>, String> {
    decode(bytes, |image| {
        let mut image = image.into();
        put_on_white(&mut image);
        crate::jpeg_encoder::to_jpeg(image, crate::jpeg_encoder::QUALITY)
    })
}

/// Passes the main image of a file to `then`, upright.
fn decode<T>(bytes: &[u8], then: impl FnOnce(RgbaImage) -> T) -> Result<T, String> {
    type Read = unsafe extern "C" fn(*mut c_void, *const u8, usize, *const c_void) -> Failure;
    type Get = unsafe extern "C" fn(*mut c_void, *mut *mut c_void) -> Failure;
    type Decode =
        unsafe extern "C" fn(*mut c_void, *mut *mut c_void, c_int, c_int, *const c_void) -> Failure;
    type Side = unsafe extern "C" fn(*mut c_void, c_int) -> c_int;
    type Plane = unsafe extern "C" fn(*mut c_void, c_int, *mut c_int) -> *const u8;
    let create: unsafe extern "C" fn() -> *mut c_void = function(b"heif_context_alloc")?;
    let read: Read = function(b"heif_context_read_from_memory_without_copy")?;
    let get: Get = function(b"heif_context_get_primary_image_handle")?;
    let decode: Decode = function(b"heif_decode_image")?;
    let limit: unsafe extern "C" fn(*mut c_void, c_int) =
        function(b"heif_context_set_maximum_image_size_limit")?;
    let stated: [unsafe extern "C" fn(*mut c_void) -> c_int; 2] =
        [function(b"heif_image_handle_get_width")?, function(b"heif_image_handle_get_height")?];
    let width: Side = function(b"heif_image_get_width")?;
    let height: Side = function(b"heif_image_get_height")?;
    let plane: Plane = function(b"heif_image_get_plane_readonly")?;
    // SAFETY: `bytes` outlives the context, and the objects are used in the order that libheif demands. A row has
    // `length` bytes, of which four for each pixel are used.
    unsafe {
        let context = Object(create(), b"heif_context_free");
        read(context.0, bytes.as_ptr(), bytes.len(), null()).check()?;
        let mut handle = Object(null_mut(), b"heif_image_handle_release");
        get(context.0, &mut handle.0).check()?;
        let size = stated.map(|side| side(handle.0) as u32);
        let bytes = (u64::from(size[0]) * u64::from(size[1])).saturating_mul(8);
        let _turn = check_size(size.into(), bytes).map_err(|error| error.to_string())?;
        // The parts of the file may be larger than it says.
        limit(context.0, (size[0].max(size[1]) + TILE_SIDE) as c_int);
        let mut image = Object(null_mut(), b"heif_image_release");
        decode(handle.0, &mut image.0, RGB, INTERLEAVED_RGBA, null()).check()?;
        let size = [width, height].map(|side| side(image.0, INTERLEAVED) as usize);
        let mut length = 0;
        let pixels = plane(image.0, INTERLEAVED, &mut length);
        let row = |row| std::slice::from_raw_parts(pixels.add(row * length as usize), 4 * size[0]);
        let pixels = (0..size[1]).flat_map(|number| row(number).iter().copied());
        let image = RgbaImage::from_raw(size[0] as u32, size[1] as u32, pixels.collect());
        Ok(then(image.expect("as many bytes as pixels")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_and_transparency_are_those_of_the_file() {
        if LIBRARY.is_none() {
            return test_support::skipped("libheif is not installed");
        }
        let image = decode(include_bytes!("../../data/fixtures/half-red.heic"), |it| it)
            .expect("a good file");
        assert_eq!(image.dimensions(), (16, 8));
        let [red, nothing] = [2, 13].map(|column| image.get_pixel(column, 4).0);
        assert!(red[0] > 240 && red[1] < 15 && red[3] == 255, "{red:?}");
        assert_eq!(nothing[3], 0);
    }

    #[test]
    fn more_than_64_megapixels_are_refused_before_they_are_decoded() {
        if LIBRARY.is_none() {
            return test_support::skipped("libheif is not installed");
        }
        let mut file = include_bytes!("../../data/fixtures/half-red.heic").to_vec();
        for place in 0..file.len() - 16 {
            // The box with the size, and the one that cuts a part out.
            if file[place..].starts_with(b"ispe") {
                file[place + 8..place + 16].copy_from_slice(&9000u32.to_be_bytes().repeat(2));
            } else if file[place..].starts_with(b"clap") {
                file[place + 4..place + 20]
                    .copy_from_slice(&[9000, 1].map(u32::to_be_bytes).concat().repeat(2));
            }
        }
        let error = to_jpeg(&file).expect_err("too large");
        assert!(error.contains("9000x9000 pixels are too many"), "{error}");
    }
}
