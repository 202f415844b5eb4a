//! Decodes JPEG files with libjpeg-turbo, the decoder that Pillow uses.
//!
//! The library supports DCT scaling, which decodes at 1/2, 1/4 or 1/8 size in a fraction of the
//! time, and it tolerates the nonconforming files that cameras and phones write. Its warnings are
//! ignored unless pixels are missing or wrong. Such a file is rejected instead of padded with gray.

use std::ffi::{CStr, c_char, c_int, c_long, c_uint, c_ulong, c_void};
use std::mem::size_of;
use std::panic::resume_unwind;
use std::ptr::slice_from_raw_parts;
use std::sync::LazyLock;

use image::metadata::Orientation;

use super::orientation::orientation_from_tiff;
use super::pixels::{DecodedImage, from_pixels};
use super::{ImageError, PIXELS_MAX, check_size, corrupt, decoded_side_min, rows_needed};
use crate::manifest::{Filter, InputSpec};

/// `make libtorch` and `make dist` install this library on the executable's rpath.
const LIBRARY: &str = "libjpeg.so.62";
/// `JPEG_LIB_VERSION` of the struct layouts below.
const VERSION: c_int = 62;
/// Maximum number of scans. A progressive JPEG usually has about 10, or 18 with four components.
/// Each scan visits every block, so a small file with many scans could take hours.
const SCANS_MAX: c_int = 32;
/// Maximum number of pixels before DCT scaling. Larger images take seconds to read at any scale.
const SOURCE_PIXELS_MAX: u64 = 4 * PIXELS_MAX;
const EXIF_MARKER: c_int = 0xe1;
const EXIF_HEADER: &[u8] = b"Exif\0\0";

// Values of `J_COLOR_SPACE`.
const GRAYSCALE: c_int = 1;
const RGB: c_int = 2;
const YCBCR: c_int = 3;
const CMYK: c_int = 4;
const YCCK: c_int = 5;
/// `JCS_EXT_RGBX`: four bytes per pixel, the last of which is padding.
const RGBX: c_int = 7;

/// TensorFlow decodes with this less accurate inverse DCT, and small models are sensitive to the
/// difference.
const JDCT_IFAST: c_int = 1;

/// Value of `global_state` while the scans of a multi-scan file are being buffered.
const DSTATE_PRELOAD: c_int = 203;

/// `jpeg_decompress_struct`.
#[repr(C)]
struct Decompress {
    err: *mut ErrorManager,
    mem: *mut c_void,
    progress: *mut ProgressManager,
    /// Reserved for the application. Set to non-null after a premature end of file.
    client_data: *mut c_void,
    is_decompressor: c_int,
    global_state: c_int,
    source: *mut c_void,
    width: c_uint,
    height: c_uint,
    num_components: c_int,
    jpeg_color_space: c_int,
    out_color_space: c_int,
    scale_num: c_uint,
    scale_denom: c_uint,
    gamma: f64,
    buffers: [c_int; 2],
    dct_method: c_int,
    settings: [c_int; 9],
    output_width: c_uint,
    output_height: c_uint,
    out_color_components: c_int,
    output_components: c_int,
    _output_rest: [c_int; 2],
    colormap: *mut c_void,
    output_scanline: c_uint,
    input_scan_number: c_int,
    tables: [u64; 28],
    marker_list: *const Marker,
    _rest: [u64; 28],
}

type Callback = unsafe extern "C-unwind" fn(&mut Decompress);

/// `jpeg_error_mgr`.
#[repr(C)]
struct ErrorManager {
    error_exit: Option<Callback>,
    emit_message: Option<unsafe extern "C-unwind" fn(&mut Decompress, c_int)>,
    output_message: Option<Callback>,
    format_message: Option<unsafe extern "C-unwind" fn(&mut Decompress, *mut c_char)>,
    _rest: [u64; 17],
}

/// `jpeg_progress_mgr`.
#[repr(C)]
struct ProgressManager {
    monitor: Option<Callback>,
    passes: [c_long; 3],
}

/// `jpeg_marker_struct`.
#[repr(C)]
struct Marker {
    next: *const Marker,
    marker: u8,
    original_length: c_uint,
    length: c_uint,
    data: *const u8,
}

/// Entry points of the library. They unwind when one of this module's callbacks rejects the image.
struct Functions {
    std_error: unsafe extern "C-unwind" fn(&mut ErrorManager) -> *mut ErrorManager,
    create_decompress: unsafe extern "C-unwind" fn(&mut Decompress, c_int, usize),
    mem_src: unsafe extern "C-unwind" fn(&mut Decompress, *const u8, c_ulong),
    save_markers: unsafe extern "C-unwind" fn(&mut Decompress, c_int, c_uint),
    read_header: unsafe extern "C-unwind" fn(&mut Decompress, c_int) -> c_int,
    calc_output_dimensions: Callback,
    has_multiple_scans: unsafe extern "C-unwind" fn(&mut Decompress) -> c_int,
    start_decompress: unsafe extern "C-unwind" fn(&mut Decompress) -> c_int,
    read_scanlines: unsafe extern "C-unwind" fn(&mut Decompress, &mut *mut u8, c_uint) -> c_uint,
    destroy_decompress: Callback,
}

static FUNCTIONS: LazyLock<Result<Functions, String>> =
    LazyLock::new(|| load().map_err(|error| error.to_string()));

fn load() -> Result<Functions, libloading::Error> {
    // SAFETY: the signatures match version 62 of the libjpeg ABI. The library is never unloaded.
    unsafe {
        let library = Box::leak(Box::new(libloading::Library::new(LIBRARY)?));
        Ok(Functions {
            std_error: *library.get(b"jpeg_std_error")?,
            create_decompress: *library.get(b"jpeg_CreateDecompress")?,
            mem_src: *library.get(b"jpeg_mem_src")?,
            save_markers: *library.get(b"jpeg_save_markers")?,
            read_header: *library.get(b"jpeg_read_header")?,
            calc_output_dimensions: *library.get(b"jpeg_calc_output_dimensions")?,
            has_multiple_scans: *library.get(b"jpeg_has_multiple_scans")?,
            start_decompress: *library.get(b"jpeg_start_decompress")?,
            read_scanlines: *library.get(b"jpeg_read_scanlines")?,
            destroy_decompress: *library.get(b"jpeg_destroy_decompress")?,
        })
    }
}

/// The decompression state for one file. `state` holds pointers to the boxes after it.
struct Decoder {
    functions: &'static Functions,
    state: Box<Decompress>,
    _errors: Box<ErrorManager>,
    _progress: Box<ProgressManager>,
}

impl Drop for Decoder {
    fn drop(&mut self) {
        // SAFETY: `jpeg_destroy_decompress` may be called in any state, even after an error.
        unsafe { (self.functions.destroy_decompress)(&mut self.state) };
    }
}

/// Decodes a JPEG in its stored orientation. Given an `input`, it downscales by a power of two (to
/// 1/8 at most) and skips the rows below the crop.
///
/// If the library rejects the file, this unwinds with an [`ImageError`] as the payload.
pub(super) fn decode(bytes: &[u8], input: Option<&InputSpec>) -> Result<DecodedImage, ImageError> {
    let functions = FUNCTIONS.as_ref();
    let functions = functions.map_err(|error| ImageError::NoDecoder(error.clone()))?;
    let mut decoder = Decoder::new(functions);
    let state = &mut *decoder.state;
    // SAFETY: `bytes` outlives `decoder`, and the calls are in the order that libjpeg requires.
    unsafe {
        (functions.mem_src)(state, bytes.as_ptr(), bytes.len() as c_ulong);
        (functions.save_markers)(state, EXIF_MARKER, 0xffff);
        (functions.read_header)(state, 1);
    }
    state.out_color_space = match (state.jpeg_color_space, input.map(|input| input.channels)) {
        (GRAYSCALE, _) | (YCBCR, Some(1)) => GRAYSCALE,
        (CMYK | YCCK, _) => CMYK,
        // Four-byte pixels resize twice as fast as three-byte ones.
        (RGB | YCBCR, Some(3)) => RGBX,
        (RGB | YCBCR, _) => RGB,
        _ => return Err(corrupt("JPEG", "unknown color space")),
    };
    if input.is_some_and(|input| input.filter == Filter::Linear) {
        state.dct_method = JDCT_IFAST;
    }
    let shorter = state.width.min(state.height);
    let is_large_enough =
        |divisor: &u32| input.is_some_and(|input| shorter / divisor >= decoded_side_min(input));
    state.scale_denom = [8, 4, 2].into_iter().find(is_large_enough).unwrap_or(1);
    // SAFETY: the header has been read.
    unsafe { (functions.calc_output_dimensions)(state) };
    let size = (state.output_width, state.output_height);
    let row_length = size.0 as usize * state.output_components as usize;
    let length = row_length * size.1 as usize;
    let width = state.width;
    let height = state.height;
    let source_pixels = u64::from(width) * u64::from(height);
    // For a multi-scan file, libjpeg buffers all DCT coefficients, at up to two bytes per sample.
    // SAFETY: the header has been read.
    let has_multiple_scans = unsafe { (functions.has_multiple_scans)(state) } != 0;
    let coefficient_bytes =
        if has_multiple_scans { 2 * source_pixels * state.num_components as u64 } else { 0 };
    let permit = match check_size(size, length as u64 + coefficient_bytes) {
        Ok(permit) if source_pixels <= SOURCE_PIXELS_MAX && coefficient_bytes <= 8 * PIXELS_MAX => {
            permit
        }
        Err(error @ ImageError::OutOfMemory(_)) => return Err(error),
        _ => return Err(ImageError::TooLarge { width, height }),
    };
    let orientation = decoder.orientation();
    let rows = input.map_or(size.1, |input| rows_needed(size, (width, height), orientation, input));
    let state = &mut *decoder.state;
    let mut pixels = vec![0; length];
    // SAFETY: each chunk is large enough for one output scanline.
    unsafe {
        (functions.start_decompress)(state);
        for row in pixels.chunks_exact_mut(row_length).take(rows as usize) {
            (functions.read_scanlines)(state, &mut row.as_mut_ptr(), 1);
        }
    }
    let channels = match state.out_color_space {
        CMYK => {
            pixels = cmyk_to_rgb(&pixels);
            3
        }
        _ => state.output_components as u8,
    };
    let image = from_pixels(channels, size, pixels).expect("the buffer matches the dimensions");
    Ok(DecodedImage { image, original_size: (width, height), orientation, permit })
}

impl Decoder {
    fn new(functions: &'static Functions) -> Decoder {
        // SAFETY: both structs contain only numbers and nullable pointers, so all zeros is valid.
        let (mut state, mut errors) = unsafe {
            (
                Box::<Decompress>::new_zeroed().assume_init(),
                Box::<ErrorManager>::new_zeroed().assume_init(),
            )
        };
        let mut progress = Box::new(ProgressManager { monitor: Some(limit_scans), passes: [0; 3] });
        // SAFETY: libjpeg initializes both structs, and verifies the size of the larger one.
        unsafe {
            (functions.std_error)(&mut errors);
            errors.error_exit = Some(on_error);
            errors.emit_message = Some(on_message);
            state.err = &raw mut *errors;
            (functions.create_decompress)(&mut state, VERSION, size_of::<Decompress>());
        }
        state.progress = &raw mut *progress;
        Decoder { functions, state, _errors: errors, _progress: progress }
    }

    /// Returns the orientation from the first EXIF segment.
    fn orientation(&self) -> Orientation {
        let mut next = self.state.marker_list;
        // SAFETY: the marker list is valid until `jpeg_destroy_decompress`.
        while let Some(marker) = unsafe { next.as_ref() } {
            let data = unsafe { &*slice_from_raw_parts(marker.data, marker.length as usize) };
            if let Some(exif) = data.strip_prefix(EXIF_HEADER) {
                return orientation_from_tiff(exif);
            }
            next = marker.next;
        }
        Orientation::NoTransforms
    }
}

/// Converts CMYK to RGB. Following Adobe's convention, the values are inverted: 255 means no ink.
fn cmyk_to_rgb(pixels: &[u8]) -> Vec<u8> {
    let multiply = |ink: u8, black: u8| ((u32::from(ink) * u32::from(black) + 127) / 255) as u8;
    let pixels = pixels.as_chunks::<4>().0.iter();
    pixels
        .flat_map(|[cyan, magenta, yellow, black]| {
            [cyan, magenta, yellow].map(|ink| multiply(*ink, *black))
        })
        .collect()
}

/// Aborts decoding by unwinding through libjpeg. `decode_as_stored` catches the payload.
fn reject(error: ImageError) -> ! {
    resume_unwind(Box::new(error))
}

fn message(state: &mut Decompress) -> String {
    // libjpeg writes at most 200 bytes (`JMSG_LENGTH_MAX`).
    let mut text = [0; 256];
    // SAFETY: `err` was set by `Decoder::new`.
    unsafe {
        if let Some(format_message) = (*state.err).format_message {
            format_message(state, text.as_mut_ptr());
        }
        CStr::from_ptr(text.as_ptr()).to_string_lossy().into()
    }
}

unsafe extern "C-unwind" fn on_error(state: &mut Decompress) {
    let message = message(state);
    reject(if state.client_data.is_null() {
        corrupt("JPEG", &message)
    } else {
        ImageError::Truncated("JPEG")
    })
}

/// Handles a libjpeg message. A negative `level` is a warning; all others are trace messages.
unsafe extern "C-unwind" fn on_message(state: &mut Decompress, level: c_int) {
    if level >= 0 {
        return;
    }
    let text = message(state);
    if text.starts_with("Premature end of JPEG") {
        // The pixels may still be complete: some phones omit the end-of-image marker.
        state.client_data = &raw mut *state as *mut c_void;
        if state.global_state == DSTATE_PRELOAD {
            reject(ImageError::Truncated("JPEG"));
        }
    }
    let fatal_warnings =
        ["premature end of data", "bad Huffman", "bad arithmetic", "instead of RST"];
    if fatal_warnings.iter().any(|warning| text.contains(warning)) {
        unsafe { on_error(state) };
    }
}

unsafe extern "C-unwind" fn limit_scans(state: &mut Decompress) {
    if state.input_scan_number > SCANS_MAX {
        reject(corrupt("JPEG", "too many scans"));
    }
}
