//! Decodes JPEG files with libjpeg-turbo, the decoder that Pillow uses.
//!
//! The library supports DCT scaling, which decodes at 1/2, 1/4 or 1/8 size in a fraction of the
//! time, and it tolerates the nonconforming files that cameras and phones write. Its warnings are
//! ignored unless pixels are missing or wrong. Such a file is rejected instead of padded with gray.
//!
//! An `InputSpec` describes one model's input tensor and preprocessing. Several models may share a
//! decoded image.

use std::ffi::{CStr, c_int, c_ulong};
use std::marker::PhantomData;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::LazyLock;

use image::metadata::Orientation;

use self::bindings::{
    J_COLOR_SPACE, J_MESSAGE_CODE, JCS_CMYK, JCS_EXT_RGBX, JCS_GRAYSCALE, JCS_RGB, JCS_YCCK,
    JCS_YCbCr, JDCT_IFAST, JMSG_LENGTH_MAX, JPEG_LIB_VERSION, JWRN_ARITH_BAD_CODE, JWRN_HIT_MARKER,
    JWRN_HUFF_BAD_CODE, JWRN_JPEG_EOF, JWRN_MUST_RESYNC, Libjpeg, j_common_ptr, j_decompress_ptr,
    jpeg_decompress_struct, jpeg_error_mgr,
};
use crate::error::{ImageError, corrupt, reject};
use crate::geometry::{decompose_orientation, swap_if};
use crate::input_spec::InputSpec;
use crate::jpeg_segments::{EXIF, XMP, count_scans, find_metadata};
use crate::limits::{DecodePermit, PIXELS_MAX, check_size};
use crate::modes::Mode;
use crate::orientation::orientation_from_metadata;
use crate::pixels::{DecodedImage, JpegSettings, from_pixels};
use crate::plan::Plan;
use crate::resample::{Resampling, reduction_max};

mod bindings;

/// The file name of libjpeg-turbo. `make deps` and `make dist` install this library on the
/// executable's rpath.
const LIBRARY_FILE: &str = "libjpeg.so.62";
/// Maximum number of scans. A progressive JPEG usually has about 10, or 18 with four components.
/// Each scan visits every block, so a small file with many scans could take hours.
const SCANS_MAX: usize = 32;
/// Maximum number of pixels before DCT scaling. Larger images take seconds to read at any scale.
const SOURCE_PIXELS_MAX: u64 = 4 * PIXELS_MAX;
/// Number of extra pixels decoded on each side of a crop, because chroma upsampling has fewer
/// neighbours at the edge of a cropped scanline.
const UPSAMPLING_MARGIN: u32 = 4;
/// Warnings after which pixels are missing or wrong.
const FATAL_WARNINGS: [J_MESSAGE_CODE; 4] =
    [JWRN_HIT_MARKER, JWRN_HUFF_BAD_CODE, JWRN_ARITH_BAD_CODE, JWRN_MUST_RESYNC];

// SAFETY: the file name includes the ABI version for which the bindings were generated.
static LIBRARY: LazyLock<Result<Libjpeg, libloading::Error>> =
    LazyLock::new(|| unsafe { Libjpeg::new(LIBRARY_FILE) });

/// Loads libjpeg now, for a process that is about to be sandboxed and could not load it later. If
/// loading fails, the error is reported for each JPEG file.
pub fn preload() {
    LazyLock::force(&LIBRARY);
}

/// Chooses the decoding scale and the inverse DCT for the model input `input`. `upright_size` is
/// the image's width and height after its EXIF rotation.
fn settings_for(input: &InputSpec, upright_size: (u32, u32)) -> JpegSettings {
    let stage = Plan::new(input, upright_size).stages[0];
    let largest = if input.is_full_decode { 1 } else { reduction_max(&stage) };
    let mut reduction = if input.prefers_reduced_scale { largest } else { 1 };
    let pixels_at = |reduction| {
        let (width, height) = upright_size;
        u64::from(width.div_ceil(reduction)) * u64::from(height.div_ceil(reduction))
    };
    while reduction < largest && pixels_at(reduction) > PIXELS_MAX {
        reduction *= 2;
    }
    JpegSettings { reduction, has_fast_dct: input.is_from_tensorflow() }
}

/// Returns whether the model input `input` can reuse `image`, because it needs the same JPEG scale
/// and inverse DCT. Always true for other formats.
pub(crate) fn suits(image: &DecodedImage, input: &InputSpec) -> bool {
    image.jpeg_settings.is_none_or(|own| own == settings_for(input, image.geometry().size()))
}

/// Decodes a JPEG in its stored orientation. `inputs` describe the models that will get the image.
/// The first one determines the [`JpegSettings`]. Pixels outside the crops of all models with
/// those settings may be left black. Without `inputs`, the whole image is decoded at full size.
///
/// If the library rejects the file, this unwinds with an [`ImageError`] as the payload.
pub(crate) fn decode(
    bytes: &[u8],
    inputs: &[&InputSpec],
    pixels_max: u64,
) -> Result<DecodedImage, ImageError> {
    let library = LIBRARY.as_ref().map_err(|error| ImageError::NoDecoder(error.to_string()))?;
    let mut decoder = Decoder::read_header(library, bytes);
    let original_size = (decoder.state().image_width, decoder.state().image_height);
    let orientation =
        orientation_from_metadata(find_metadata(bytes, EXIF), find_metadata(bytes, XMP));
    let upright_size = swap_if(original_size, decompose_orientation(orientation).0);
    let settings = inputs.first().map(|input| settings_for(input, upright_size));
    decoder.configure(settings)?;
    // Only a file with several scans has its coefficients buffered.
    if decoder.coefficient_bytes() > 0 && count_scans(bytes) > SCANS_MAX {
        return Err(corrupt("JPEG", "too many scans"));
    }
    let permit = decoder.check_size(pixels_max)?;
    let state = decoder.state();
    let size = (state.output_width, state.output_height);
    let region =
        settings.and_then(|settings| region_needed(inputs, settings, upright_size, orientation));
    let [columns, rows] = region.unwrap_or([0..size.0, 0..size.1]);
    let pixels = decoder.read_region(columns, rows)?;
    let image = match decoder.state().out_color_space {
        JCS_CMYK => from_pixels(3, size, cmyk_to_rgb(&pixels)),
        _ => from_pixels(decoder.state().output_components as u8, size, pixels),
    };
    let image = image.expect("the buffer matches the dimensions");
    let decoded = DecodedImage::full_size(image, orientation, permit);
    Ok(DecodedImage { mode: Mode::Opaque, original_size, jpeg_settings: settings, ..decoded })
}

/// Returns the column and row ranges of the decoded image that cover the crops of all `inputs` with
/// these `settings`, or `None` if no input has them.
fn region_needed(
    inputs: &[&InputSpec],
    settings: JpegSettings,
    upright_size: (u32, u32),
    orientation: Orientation,
) -> Option<[Range<u32>; 2]> {
    let mut union = None;
    for input in inputs.iter().filter(|input| settings_for(input, upright_size) == settings) {
        let stage = Plan::new(input, upright_size).stages[0];
        let region = Resampling::new(stage, orientation, settings.reduction).region_needed();
        for (all, own) in union.get_or_insert(region.clone()).iter_mut().zip(region) {
            *all = all.start.min(own.start)..all.end.max(own.end);
        }
    }
    union
}

/// Everything that libjpeg and the callbacks share while one file is decoded.
///
/// `state` comes first, so that the callbacks can cast their argument to a pointer to this struct.
#[repr(C)]
struct Context {
    state: jpeg_decompress_struct,
    errors: jpeg_error_mgr,
    /// Whether libjpeg has tried to read past the end of the file.
    has_hit_eof: bool,
}

/// A decompressor for one file, whose header has been read.
struct Decoder<'a> {
    library: &'static Libjpeg,
    /// The state shared with libjpeg, which this decoder owns. Not a `Box`, because it holds
    /// pointers into itself.
    context: NonNull<Context>,
    file: PhantomData<&'a [u8]>,
}

impl<'a> Decoder<'a> {
    fn read_header(library: &'static Libjpeg, file: &'a [u8]) -> Decoder<'a> {
        // SAFETY: the struct has only numbers, a `bool` and nullable pointers, so zeros are valid.
        let context = unsafe { Box::<Context>::new_zeroed().assume_init() };
        let context = NonNull::from(Box::leak(context));
        let decoder = Decoder { library, context, file: PhantomData };
        let context = context.as_ptr();
        let state = decoder.as_ptr();
        // SAFETY: the context and `file` live as long as the decoder, and the calls are in the
        // order that libjpeg requires. It verifies the ABI version and the size of `state`.
        unsafe {
            (*state).err = library.jpeg_std_error(&raw mut (*context).errors);
            (*context).errors.error_exit = Some(on_error);
            (*context).errors.emit_message = Some(on_message);
            let state_size = size_of::<jpeg_decompress_struct>();
            library.jpeg_CreateDecompress(state, JPEG_LIB_VERSION as c_int, state_size);
            library.jpeg_mem_src(state, file.as_ptr(), file.len() as c_ulong);
            library.jpeg_read_header(state, 1);
        }
        decoder
    }

    fn as_ptr(&self) -> j_decompress_ptr {
        self.context.as_ptr().cast()
    }

    fn state(&self) -> &jpeg_decompress_struct {
        // SAFETY: libjpeg changes the state only in methods that take `&mut self`.
        unsafe { &*self.as_ptr() }
    }

    /// Chooses the color space, the inverse DCT and the scale, and computes the output size.
    /// Without `settings`, the image keeps its full size and the default inverse DCT.
    fn configure(&mut self, settings: Option<JpegSettings>) -> Result<(), ImageError> {
        // SAFETY: `self` is borrowed exclusively, and libjpeg is not running.
        let state = unsafe { &mut *self.as_ptr() };
        state.out_color_space = output_color_space(state.jpeg_color_space, settings.is_some())?;
        if let Some(JpegSettings { reduction, has_fast_dct }) = settings {
            state.scale_denom = reduction;
            if has_fast_dct {
                state.dct_method = JDCT_IFAST;
            }
        }
        // SAFETY: the header has been read.
        unsafe { self.library.jpeg_calc_output_dimensions(self.as_ptr()) };
        Ok(())
    }

    fn source_pixels(&self) -> u64 {
        u64::from(self.state().image_width) * u64::from(self.state().image_height)
    }

    /// Returns the size of the buffer in which libjpeg keeps all DCT coefficients of a multi-scan
    /// file, at up to two bytes per sample.
    fn coefficient_bytes(&self) -> u64 {
        // SAFETY: the header has been read, and the call changes nothing.
        let has_multiple_scans = unsafe { self.library.jpeg_has_multiple_scans(self.as_ptr()) };
        let samples = self.source_pixels() * self.state().num_components as u64;
        if has_multiple_scans != 0 { 2 * samples } else { 0 }
    }

    /// Returns the peak memory that decoding needs, in bytes.
    fn peak_bytes(&self) -> u64 {
        let state = self.state();
        let pixels = u64::from(state.output_width) * u64::from(state.output_height);
        // CMYK pixels are converted into a second, RGB buffer.
        let rgb_bytes = if state.out_color_space == JCS_CMYK { 3 * pixels } else { 0 };
        pixels * state.output_components as u64 + rgb_bytes + self.coefficient_bytes()
    }

    /// Applies [`check_size`] to the decoded size, and also limits the size before DCT scaling.
    /// [`ImageError::TooLarge`] always reports the size before scaling.
    fn check_size(&self, pixels_max: u64) -> Result<DecodePermit, ImageError> {
        let state = self.state();
        let too_large =
            ImageError::TooLarge { width: state.image_width, height: state.image_height };
        if self.source_pixels() > SOURCE_PIXELS_MAX.max(pixels_max)
            || self.coefficient_bytes() > 8 * pixels_max
        {
            return Err(too_large);
        }
        match check_size((state.output_width, state.output_height), self.peak_bytes(), pixels_max) {
            Err(ImageError::TooLarge { .. }) => Err(too_large),
            result => result,
        }
    }

    /// Decodes these `columns` of these `rows`, and leaves most of the rest black. Must follow
    /// [`Self::configure`].
    ///
    /// All other blocks are only entropy-decoded. That cannot stop at the region's end, because
    /// damage within the region often shows only when the data ends too early.
    fn read_region(
        &mut self,
        columns: Range<u32>,
        rows: Range<u32>,
    ) -> Result<Vec<u8>, ImageError> {
        // SAFETY: the header has been read.
        unsafe { self.library.jpeg_start_decompress(self.as_ptr()) };
        // That call reads all scans of a multi-scan file, so an end of file means that some may be
        // missing. Later it is harmless by itself: some phones omit the end-of-image marker.
        // SAFETY: libjpeg is not running.
        if unsafe { self.context.as_ref() }.has_hit_eof {
            return Err(ImageError::Truncated("JPEG"));
        }
        let state = self.state();
        let row_length = state.output_width as usize * state.output_components as usize;
        let height = state.output_height;
        let mut first = columns.start.saturating_sub(UPSAMPLING_MARGIN);
        let mut width = state.output_width.min(columns.end + UPSAMPLING_MARGIN) - first;
        // SAFETY: no row has been read. The call moves `first` to the left, and increases `width`
        // to match.
        unsafe { self.library.jpeg_crop_scanline(self.as_ptr(), &mut first, &mut width) };
        let pixel_bytes = self.state().output_components as usize;
        let [left, decoded] = [first, width].map(|pixels| pixels as usize * pixel_bytes);
        // To save time, only the bytes that libjpeg does not write are zeroed.
        let mut pixels = Vec::<u8>::with_capacity(row_length * height as usize);
        // libjpeg would return without decoding anything, if it were told to skip the last row too.
        let last_row = height - 1;
        for row in (rows.start..rows.end.min(last_row)).chain([last_row]) {
            let skipped = row - self.state().output_scanline;
            if skipped > 0 {
                // SAFETY: decompression has started, and the image has these rows.
                unsafe { self.library.jpeg_skip_scanlines(self.as_ptr(), skipped) };
            }
            pixels.resize(row as usize * row_length + left, 0);
            let mut start = pixels.spare_capacity_mut()[..decoded].as_mut_ptr().cast();
            // SAFETY: there is room for one cropped scanline, all of which is written if it is
            // read.
            unsafe {
                let count = self.library.jpeg_read_scanlines(self.as_ptr(), &mut start, 1);
                pixels.set_len(pixels.len() + decoded * count as usize);
            }
        }
        pixels.resize(row_length * height as usize, 0);
        Ok(pixels)
    }
}

impl Drop for Decoder<'_> {
    fn drop(&mut self) {
        // SAFETY: `jpeg_destroy_decompress` may be called in any state, even after an error. The
        // context was allocated as a `Box`, and nothing uses it afterwards.
        unsafe {
            self.library.jpeg_destroy_decompress(self.as_ptr());
            drop(Box::from_raw(self.context.as_ptr()));
        }
    }
}

// The constants keep their C names.
#[allow(non_upper_case_globals)]
fn output_color_space(
    stored: J_COLOR_SPACE,
    is_resized: bool,
) -> Result<J_COLOR_SPACE, ImageError> {
    match stored {
        // Only a grayscale file is decoded as gray. For saturated colors, the luma channel of a
        // color file differs from the gray that is computed from its RGB values.
        JCS_GRAYSCALE => Ok(JCS_GRAYSCALE),
        JCS_CMYK | JCS_YCCK => Ok(JCS_CMYK),
        // Four-byte pixels, with one byte of padding, resize twice as fast as three-byte ones.
        JCS_RGB | JCS_YCbCr if is_resized => Ok(JCS_EXT_RGBX),
        JCS_RGB | JCS_YCbCr => Ok(JCS_RGB),
        _ => Err(corrupt("JPEG", "unknown color space")),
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

/// Rejects the file with libjpeg's current message as the reason.
///
/// # Safety
///
/// As for all callbacks, `state` must point to a [`Context`].
unsafe extern "C-unwind" fn on_error(state: j_common_ptr) {
    let context = state.cast::<Context>();
    let mut text = [0; JMSG_LENGTH_MAX as usize];
    // SAFETY: `format_message` writes a C string of at most `JMSG_LENGTH_MAX` bytes.
    unsafe {
        if (*context).has_hit_eof {
            reject(ImageError::Truncated("JPEG"));
        }
        if let Some(format_message) = (*context).errors.format_message {
            format_message(state, text.as_mut_ptr());
        }
        reject(corrupt("JPEG", &CStr::from_ptr(text.as_ptr()).to_string_lossy()))
    }
}

/// Handles a libjpeg message. A negative `level` is a warning; all others are trace messages.
unsafe extern "C-unwind" fn on_message(state: j_common_ptr, level: c_int) {
    if level >= 0 {
        return;
    }
    let context = state.cast::<Context>();
    // SAFETY: `state` points to a `Context`.
    unsafe {
        match (*context).errors.msg_code as J_MESSAGE_CODE {
            JWRN_JPEG_EOF => (*context).has_hit_eof = true,
            code if FATAL_WARNINGS.contains(&code) => on_error(state),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::slice;

    use test_support::forge::FlatJpeg;

    use super::*;

    fn read_header(file: &[u8]) -> Decoder<'_> {
        Decoder::read_header(LIBRARY.as_ref().expect("libjpeg is installed"), file)
    }

    /// The codes are positions in a list that varies with the library's version and build options.
    #[test]
    #[ignore = "needs downloads"]
    fn message_codes_match_the_loaded_library() {
        let file = FlatJpeg::new(8, 8, &[0]).encode();
        let decoder = read_header(&file);
        // SAFETY: libjpeg is not running, and `last_jpeg_message` is the table's last index.
        let table = unsafe {
            let errors = &decoder.context.as_ref().errors;
            slice::from_raw_parts(errors.jpeg_message_table, errors.last_jpeg_message as usize + 1)
        };
        // SAFETY: the entries are static C strings.
        let text = |code: J_MESSAGE_CODE| unsafe { CStr::from_ptr(table[code as usize]) };
        assert_eq!(text(JWRN_JPEG_EOF), c"Premature end of JPEG file");
        let expected = [
            c"Corrupt JPEG data: premature end of data segment",
            c"Corrupt JPEG data: bad Huffman code",
            c"Corrupt JPEG data: bad arithmetic code",
            c"Corrupt JPEG data: found marker 0x%02x instead of RST%d",
        ];
        assert_eq!(FATAL_WARNINGS.map(text), expected);
    }

    #[test]
    #[ignore = "needs downloads"]
    fn only_a_single_scan_file_may_lack_the_end_marker() {
        let decode_without_end = |progressive| {
            let file = FlatJpeg { progressive, ..FlatJpeg::new(24, 16, &[40]) }.encode();
            crate::decode(&file[..file.len() - 2]).err()
        };
        assert_eq!(decode_without_end(false), None);
        assert_eq!(decode_without_end(true), Some(ImageError::Truncated("JPEG")));
    }

    #[test]
    #[ignore = "needs downloads"]
    fn peak_memory_includes_the_rgb_copy_of_cmyk_pixels() {
        let bytes_per_pixel = |components: &[i8]| {
            let file = FlatJpeg::new(24, 16, components).encode();
            let mut decoder = read_header(&file);
            decoder.configure(None).expect("a known color space");
            decoder.peak_bytes() / (24 * 16)
        };
        assert_eq!(bytes_per_pixel(&[0; 3]), 3);
        assert_eq!(bytes_per_pixel(&[0; 4]), 4 + 3);
    }
}
