//! Decodes JPEG files with libjpeg-turbo, as Pillow does.
//!
//! The library can decode an image at 1/2, 1/4 or 1/8 of its size, in a fraction of the time. It reads whatever cameras
//! and phones write. What it only warns about is accepted, unless pixels are missing or wrong: such a file is refused
//! instead of being partly grey.

use std::ffi::{CStr, c_char, c_int, c_long, c_uint, c_ulong, c_void};
use std::mem::size_of;
use std::panic::resume_unwind;
use std::ptr::slice_from_raw_parts;
use std::sync::LazyLock;

use image::metadata::Orientation;

use super::orientation::in_tiff;
use super::pixels::{Decoded, from_pixels};
use super::{ImageError, PIXELS_MAX, check_size, damaged, rows_needed, side_min};
use crate::manifest::{Filter, Input};

/// `make libtorch` and `make dist` put it where the program looks for it.
const LIBRARY: &str = "libjpeg.so.62";
/// The version of the structures below.
const VERSION: c_int = 62;
/// Maximum number of scans. A progressive JPEG usually has about 10, or 18 with four components. Each scan visits every
/// block, so a small file with many scans could take hours.
const SCANS_MAX: c_int = 32;
/// Images with more pixels are refused, even if they could be decoded small enough: reading them takes seconds.
const PIXELS_READ_MAX: u64 = 4 * PIXELS_MAX;
const EXIF_MARKER: c_int = 0xe1;
const EXIF: &[u8] = b"Exif\0\0";

// Colour spaces.
const GREY: c_int = 1;
const RGB: c_int = 2;
const YCBCR: c_int = 3;
const CMYK: c_int = 4;
const YCCK: c_int = 5;
/// Four bytes for each pixel. The last has no meaning.
const RGB_PADDED: c_int = 7;

/// TensorFlow decodes with this less exact method. Small networks notice the difference.
const FAST_TRANSFORM: c_int = 1;

/// Value of `Decompress::phase` while the scans of a file that has several are read.
const READS_AHEAD: c_int = 203;

/// `jpeg_decompress_struct`.
#[repr(C)]
struct Decompress {
    errors: *mut Errors,
    memory: *mut c_void,
    progress: *mut Progress,
    /// Free for the caller: not null once the file has ended too early.
    ended: *mut c_void,
    is_decompressor: c_int,
    phase: c_int,
    source: *mut c_void,
    width: c_uint,
    height: c_uint,
    components: c_int,
    stored_colours: c_int,
    colours: c_int,
    scale: c_uint,
    scale_divisor: c_uint,
    gamma: f64,
    buffers: [c_int; 2],
    transform: c_int,
    settings: [c_int; 9],
    output_width: c_uint,
    output_height: c_uint,
    colour_components: c_int,
    output_components: c_int,
    more_output: [c_int; 2],
    colour_map: *mut c_void,
    output_row: c_uint,
    scan: c_int,
    tables: [u64; 28],
    markers: *const Marker,
    more: [u64; 28],
}

type Callback = unsafe extern "C-unwind" fn(&mut Decompress);

/// `jpeg_error_mgr`.
#[repr(C)]
struct Errors {
    fail: Option<Callback>,
    warn: Option<unsafe extern "C-unwind" fn(&mut Decompress, c_int)>,
    print: Option<Callback>,
    describe: Option<unsafe extern "C-unwind" fn(&mut Decompress, *mut c_char)>,
    more: [u64; 17],
}

/// `jpeg_progress_mgr`.
#[repr(C)]
struct Progress {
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

/// The functions of the library. They unwind where this file's callbacks refuse an image.
struct Functions {
    standard_errors: unsafe extern "C-unwind" fn(&mut Errors) -> *mut Errors,
    create: unsafe extern "C-unwind" fn(&mut Decompress, c_int, usize),
    read_from: unsafe extern "C-unwind" fn(&mut Decompress, *const u8, c_ulong),
    keep_markers: unsafe extern "C-unwind" fn(&mut Decompress, c_int, c_uint),
    read_header: unsafe extern "C-unwind" fn(&mut Decompress, c_int) -> c_int,
    compute_size: Callback,
    has_scans: unsafe extern "C-unwind" fn(&mut Decompress) -> c_int,
    start: unsafe extern "C-unwind" fn(&mut Decompress) -> c_int,
    read_rows: unsafe extern "C-unwind" fn(&mut Decompress, &mut *mut u8, c_uint) -> c_uint,
    destroy: Callback,
}

static FUNCTIONS: LazyLock<Result<Functions, String>> =
    LazyLock::new(|| load().map_err(|error| error.to_string()));

fn load() -> Result<Functions, libloading::Error> {
    // SAFETY: the signatures are those of libjpeg's interface 62. The library is never unloaded.
    unsafe {
        let library = Box::leak(Box::new(libloading::Library::new(LIBRARY)?));
        Ok(Functions {
            standard_errors: *library.get(b"jpeg_std_error")?,
            create: *library.get(b"jpeg_CreateDecompress")?,
            read_from: *library.get(b"jpeg_mem_src")?,
            keep_markers: *library.get(b"jpeg_save_markers")?,
            read_header: *library.get(b"jpeg_read_header")?,
            compute_size: *library.get(b"jpeg_calc_output_dimensions")?,
            has_scans: *library.get(b"jpeg_has_multiple_scans")?,
            start: *library.get(b"jpeg_start_decompress")?,
            read_rows: *library.get(b"jpeg_read_scanlines")?,
            destroy: *library.get(b"jpeg_destroy_decompress")?,
        })
    }
}

/// The library's state for one file. It has pointers to the other fields.
struct Decoder {
    functions: &'static Functions,
    state: Box<Decompress>,
    _errors: Box<Errors>,
    _progress: Box<Progress>,
}

impl Drop for Decoder {
    fn drop(&mut self) {
        // SAFETY: allowed at any time, also after an error.
        unsafe { (self.functions.destroy)(&mut self.state) };
    }
}

/// Decodes the pixels as they are stored. For an `input`, the image is made smaller by a power of two, down to 1/8, and
/// only the rows that it needs are decoded.
///
/// Unwinds with an [`ImageError`] if the library refuses the file.
pub(super) fn decode(bytes: &[u8], input: Option<&Input>) -> Result<Decoded, ImageError> {
    let functions = FUNCTIONS.as_ref();
    let functions = functions.map_err(|error| ImageError::NoDecoder(error.clone()))?;
    let mut decoder = Decoder::new(functions);
    let state = &mut *decoder.state;
    // SAFETY: `bytes` outlives `decoder`, and the functions are called in the order that the library demands.
    unsafe {
        (functions.read_from)(state, bytes.as_ptr(), bytes.len() as c_ulong);
        (functions.keep_markers)(state, EXIF_MARKER, 0xffff);
        (functions.read_header)(state, 1);
    }
    state.colours = match (state.stored_colours, input.map(|input| input.channels)) {
        (GREY, _) | (YCBCR, Some(1)) => GREY,
        (CMYK | YCCK, _) => CMYK,
        // Pixels of four bytes are scaled in half the time of three bytes.
        (RGB | YCBCR, Some(3)) => RGB_PADDED,
        (RGB | YCBCR, _) => RGB,
        _ => return Err(damaged("JPEG", "its colours are unknown")),
    };
    if input.is_some_and(|input| input.filter == Filter::Linear) {
        state.transform = FAST_TRANSFORM;
    }
    let shorter = state.width.min(state.height);
    let fits = |by: &u32| input.is_some_and(|input| shorter / by >= side_min(input));
    state.scale_divisor = [8, 4, 2].into_iter().find(fits).unwrap_or(1);
    // SAFETY: the header was read.
    unsafe { (functions.compute_size)(state) };
    let size = (state.output_width, state.output_height);
    let row_length = size.0 as usize * state.output_components as usize;
    let length = row_length * size.1 as usize;
    let (width, height) = (state.width, state.height);
    let stored = u64::from(width) * u64::from(height);
    // With several scans, the library keeps up to two bytes for each value that is stored.
    // SAFETY: the header was read.
    let has_scans = unsafe { (functions.has_scans)(state) } != 0;
    let kept = if has_scans { 2 * stored * state.components as u64 } else { 0 };
    let turn = match check_size(size, length as u64 + kept) {
        Ok(turn) if stored <= PIXELS_READ_MAX && kept <= 8 * PIXELS_MAX => turn,
        Err(error @ ImageError::NoMemory(_)) => return Err(error),
        _ => return Err(ImageError::TooLarge { width, height }),
    };
    let orientation = decoder.orientation();
    let rows = input.map_or(size.1, |input| rows_needed(size, (width, height), orientation, input));
    let state = &mut *decoder.state;
    let mut pixels = vec![0; length];
    // SAFETY: each row has room for one row of the image.
    unsafe {
        (functions.start)(state);
        for row in pixels.chunks_exact_mut(row_length).take(rows as usize) {
            (functions.read_rows)(state, &mut row.as_mut_ptr(), 1);
        }
    }
    let channels = match state.colours {
        CMYK => {
            pixels = to_rgb(&pixels);
            3
        }
        _ => state.output_components as u8,
    };
    let image = from_pixels(channels, size, pixels).expect("as many bytes as pixels");
    Ok(Decoded { image, size: (width, height), orientation, turn })
}

impl Decoder {
    fn new(functions: &'static Functions) -> Decoder {
        // SAFETY: the structures consist of numbers and of pointers that may be null.
        let (mut state, mut errors) = unsafe {
            (
                Box::<Decompress>::new_zeroed().assume_init(),
                Box::<Errors>::new_zeroed().assume_init(),
            )
        };
        let mut progress = Box::new(Progress { monitor: Some(check_scans), passes: [0; 3] });
        // SAFETY: the library fills in both structures. It checks the size of the larger one.
        unsafe {
            (functions.standard_errors)(&mut errors);
            errors.fail = Some(fail);
            errors.warn = Some(warn);
            state.errors = &raw mut *errors;
            (functions.create)(&mut state, VERSION, size_of::<Decompress>());
        }
        state.progress = &raw mut *progress;
        Decoder { functions, state, _errors: errors, _progress: progress }
    }

    /// What the first EXIF block says.
    fn orientation(&self) -> Orientation {
        let mut next = self.state.markers;
        // SAFETY: the library keeps this list until `destroy`.
        while let Some(marker) = unsafe { next.as_ref() } {
            let data = unsafe { &*slice_from_raw_parts(marker.data, marker.length as usize) };
            if let Some(exif) = data.strip_prefix(EXIF) {
                return in_tiff(exif);
            }
            next = marker.next;
        }
        Orientation::NoTransforms
    }
}

/// Adobe stores CMYK inverted, and other programs do the same: 255 lets all light through.
fn to_rgb(pixels: &[u8]) -> Vec<u8> {
    let through = |ink: u8, black: u8| ((u32::from(ink) * u32::from(black) + 127) / 255) as u8;
    let pixels = pixels.as_chunks::<4>().0.iter();
    pixels
        .flat_map(|[cyan, magenta, yellow, black]| {
            [cyan, magenta, yellow].map(|ink| through(*ink, *black))
        })
        .collect()
}

/// Leaves the library by unwinding, which `decode_as_stored` catches.
fn refuse(error: ImageError) -> ! {
    resume_unwind(Box::new(error))
}

fn message(state: &mut Decompress) -> String {
    // The library writes at most 200 bytes.
    let mut text = [0; 256];
    // SAFETY: `errors` was set by `Decoder::new`.
    unsafe {
        if let Some(describe) = (*state.errors).describe {
            describe(state, text.as_mut_ptr());
        }
        CStr::from_ptr(text.as_ptr()).to_string_lossy().into()
    }
}

unsafe extern "C-unwind" fn fail(state: &mut Decompress) {
    let message = message(state);
    refuse(if state.ended.is_null() {
        damaged("JPEG", &message)
    } else {
        ImageError::Truncated("JPEG")
    })
}

/// `level` is negative for a warning. Others only say what the file has.
unsafe extern "C-unwind" fn warn(state: &mut Decompress, level: c_int) {
    if level >= 0 {
        return;
    }
    let text = message(state);
    if text.starts_with("Premature end of JPEG") {
        // The pixels may be complete: some phones omit the end.
        state.ended = &raw mut *state as *mut c_void;
        if state.phase == READS_AHEAD {
            refuse(ImageError::Truncated("JPEG"));
        }
    }
    let are_pixels_wrong =
        ["premature end of data", "bad Huffman", "bad arithmetic", "instead of RST"];
    if are_pixels_wrong.iter().any(|sign| text.contains(sign)) {
        unsafe { fail(state) };
    }
}

unsafe extern "C-unwind" fn check_scans(state: &mut Decompress) {
    if state.scan > SCANS_MAX {
        refuse(damaged("JPEG", "it has too many scans"));
    }
}
