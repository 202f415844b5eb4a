//! Detects image formats by their signatures, and decodes them to 8 bits per channel.
//!
//! Limits keep a malicious file from consuming excessive memory or time.
//!
//! - 16-bit samples keep their highest 8 significant bits.
//!   Palettes and lower bit depths are expanded.
//! - Only the first frame of an animation is decoded. A TIFF file with several pages is rejected.
//! - Color profiles and gamma are ignored, as in torchvision.
//! - A file with missing or corrupt pixel data is rejected, not partially decoded. A missing
//!   trailer is tolerated. A PNG file is accepted if either of its two checksums is right.
//!
//! A `Meter` aborts a decoder that uses too much CPU time or memory.

use std::io::ErrorKind;
use std::panic::catch_unwind;

use image::codecs::pnm::PnmDecoder;
use image::error::ImageError as CodecError;
use image::metadata::Orientation;
use image::{DynamicImage, ExtendedColorType, ImageDecoder as _, ImageFormat, ImageReader, Limits};
use image_webp::WebPDecoder;
use png::{BitDepth, ColorType, DecodeOptions, DecodingError, Transformations};
use tiff::TiffError;

use crate::depth::{bits_of_tiff, narrow, to_8_bit};
use crate::error::{ImageError, corrupt};
use crate::geo_tiff::GeoTiff;
use crate::input_spec::InputSpec;
use crate::limits::TILED_PIXELS_MAX;
use crate::meter::Meter;
use crate::modes::Mode;
use crate::orientation::{orientation_from_metadata, orientation_from_png, orientation_from_tiff};
use crate::pixels::{DecodedImage, from_pixels};
use crate::tiff_pages::has_further_pages;
use crate::{headers, inner_sizes, jpeg, jpeg_tiff, raw};

/// Memory that a decoder may use in addition to the pixels, for row buffers and chunks.
const OVERHEAD_BYTES_MAX: usize = 16 << 20;

/// Decodes all of an image file at its full size, which may be up to 400 megapixels.
///
/// # Errors
///
/// Fails if the file is not a supported image, is corrupt, or is too large.
pub fn decode(file: &[u8]) -> Result<DecodedImage, ImageError> {
    // Release the memory permit: the caller may keep the image for long, and other decoders must
    // not wait for that. They still account for the image, because it reduces the available memory.
    Ok(DecodedImage { _permit: None, ..decode_for(file, &[], TILED_PIXELS_MAX)? })
}

/// A supported image file format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// PNG, including APNG.
    Png,
    /// Baseline or progressive JPEG.
    Jpeg,
    /// Lossy or lossless WebP.
    WebP,
    /// GIF.
    Gif,
    /// Windows bitmap.
    Bmp,
    /// TIFF, which includes the raw formats of many cameras.
    Tiff,
    /// Netpbm: PBM, PGM, PPM or PAM.
    Pnm,
    /// Truevision TGA.
    Tga,
    /// A camera raw file, of which the embedded JPEG preview is decoded.
    Raw,
    /// HEIC or AVIF, which must be transcoded before inference.
    Heif,
}

impl Format {
    /// Detects the format from the start of a file. The first 32 bytes are enough.
    ///
    /// # Errors
    ///
    /// Fails if the file is empty, ends within its signature, or has an unsupported or unknown
    /// format.
    pub fn detect(bytes: &[u8]) -> Result<Format, ImageError> {
        /// Offset, magic bytes, and the format, or its name if it is unsupported.
        const SIGNATURES: [(usize, &[u8], Result<Format, &str>); 26] = [
            (0, PNG, Ok(Format::Png)),
            (0, JPEG, Ok(Format::Jpeg)),
            (8, b"WEBP", Ok(Format::WebP)),
            (0, b"GIF8", Ok(Format::Gif)),
            (0, b"II*\0", Ok(Format::Tiff)),
            (0, b"MM\0*", Ok(Format::Tiff)),
            (0, b"II+\0", Ok(Format::Tiff)),
            (0, b"MM\0+", Ok(Format::Tiff)),
            (0, b"FUJIFILMCCD-RAW", Ok(Format::Raw)),
            (0, b"IIRO", Ok(Format::Raw)),
            (0, b"IIRS", Ok(Format::Raw)),
            (0, b"MMOR", Ok(Format::Raw)),
            (0, b"IIU\0", Ok(Format::Raw)),
            (0, b"\0MRM", Ok(Format::Raw)),
            (0, b"FOVb", Ok(Format::Raw)),
            (6, b"HEAPCCDR", Ok(Format::Raw)),
            (4, b"ftypcrx ", Ok(Format::Raw)),
            (0, b"\xff\x0a", Err("JPEG XL")),
            (4, b"JXL \r\n", Err("JPEG XL")),
            (4, b"jP  \r\n", Err("JPEG 2000")),
            (0, b"\xff\x4f\xff\x51", Err("JPEG 2000")),
            (0, b"\0\0\x01\0", Err("icon")),
            (0, b"8BPS", Err("Photoshop")),
            (0, b"gimp xcf", Err("GIMP")),
            (0, b"<svg", Err("SVG")),
            (0, b"v/1\x01", Err("OpenEXR")),
        ];
        const PNG: &[u8] = b"\x89PNG\r\n\x1a\n";
        const JPEG: &[u8] = b"\xff\xd8\xff";
        let has = |offset: usize, signature: &[u8]| {
            let rest = bytes.get(offset..);
            rest.is_some_and(|rest| rest.starts_with(signature))
        };
        let known = SIGNATURES.iter().find(|(offset, signature, _)| has(*offset, signature));
        match known {
            Some((_, _, Ok(format))) => Ok(*format),
            Some((_, _, Err(name))) => Err(ImageError::UnsupportedFormat(name)),
            None if bytes.is_empty() => Err(ImageError::Empty),
            None if has(4, b"ftyp") && is_heif(bytes) => Ok(Format::Heif),
            // Any text can start with "BM", so also check the size field of the DIB header.
            None if has(0, b"BM") && has(15, b"\0\0\0") => Ok(Format::Bmp),
            None if headers::is_pnm(bytes) => Ok(Format::Pnm),
            None if headers::is_tga(bytes) => Ok(Format::Tga),
            None if PNG.starts_with(bytes) => Err(ImageError::Truncated("PNG")),
            None if JPEG.starts_with(bytes) => Err(ImageError::Truncated("JPEG")),
            None => Err(ImageError::NotAnImage),
        }
    }
}

/// Returns whether the `ftyp` box has a HEIF or AVIF brand. Videos use the same container.
fn is_heif(bytes: &[u8]) -> bool {
    const BRANDS: [&[u8]; 5] = [b"hei", b"hev", b"mif", b"msf", b"avi"];
    let brand = &bytes[8..];
    BRANDS.iter().any(|known| brand.starts_with(known))
}

/// Decodes an image without applying its EXIF orientation. `inputs` describe the models that will
/// get the image. If there are any, a JPEG is decoded only at the scale and in the region that they
/// need: see [`jpeg::decode`].
pub(crate) fn decode_for(
    bytes: &[u8],
    inputs: &[&InputSpec],
    pixels_max: u64,
) -> Result<DecodedImage, ImageError> {
    let format = Format::detect(bytes)?;
    // A decoder can panic on a corrupt file, which must not crash the node.
    let decoded = catch_unwind(|| match format {
        Format::Png => decode_png(bytes, pixels_max),
        Format::Jpeg => jpeg::decode(bytes, inputs, pixels_max),
        Format::WebP => decode_webp(bytes, pixels_max),
        Format::Gif => decode_generic(bytes, ImageFormat::Gif, "GIF", pixels_max),
        Format::Bmp => decode_generic(bytes, ImageFormat::Bmp, "BMP", pixels_max),
        Format::Pnm => decode_pnm(bytes, pixels_max),
        Format::Tga => decode_tga(bytes, pixels_max),
        Format::Tiff | Format::Raw => match raw::extract_preview(bytes) {
            Some(preview) => jpeg::decode(&preview, inputs, pixels_max),
            None if format == Format::Raw => Err(corrupt("raw", "no embedded preview")),
            None if has_further_pages(bytes) => Err(ImageError::SeveralPages),
            None if jpeg_tiff::is_jpeg_compressed(bytes) => jpeg_tiff::decode(bytes, pixels_max),
            None => decode_generic(bytes, ImageFormat::Tiff, "TIFF", pixels_max),
        },
        Format::Heif => Err(ImageError::Heif),
    });
    // `error::reject` unwinds with an `ImageError`. Any other payload is a real panic.
    decoded.unwrap_or_else(|panic| {
        let error = panic.downcast().map(|error| *error);
        Err(error.unwrap_or_else(|_| corrupt("image", "the decoder panicked")))
    })
}

/// Decodes a PNG. The decoder requires an `IEND` chunk, so a missing one is appended.
fn decode_png(bytes: &[u8], pixels_max: u64) -> Result<DecodedImage, ImageError> {
    const IEND_CHUNK: &[u8] = b"\0\0\0\0IEND\xae\x42\x60\x82";
    match decode_complete_png(bytes, pixels_max) {
        Err(ImageError::Truncated(name)) => {
            decode_complete_png(&[bytes, IEND_CHUNK].concat(), pixels_max)
                .map_err(|_| ImageError::Truncated(name))
        }
        decoded => decoded,
    }
}

/// The checksums that cover the pixels of a PNG file.
#[derive(PartialEq)]
enum PngChecksum {
    /// The checksum of the decompressed pixels.
    Adler32,
    /// The checksum of each chunk.
    Crc,
}

/// Decodes a PNG that has its `IEND` chunk, and accepts it if either kind of checksum is right.
/// Some programs write one of the checksums wrongly, but damage to the pixels breaks both.
fn decode_complete_png(bytes: &[u8], pixels_max: u64) -> Result<DecodedImage, ImageError> {
    match decode_verified_png(bytes, pixels_max, PngChecksum::Adler32) {
        Err(error @ ImageError::Corrupt { .. }) => {
            decode_verified_png(bytes, pixels_max, PngChecksum::Crc).or(Err(error))
        }
        decoded => decoded,
    }
}

/// Decodes a PNG, and verifies only the given kind of `checksum`.
fn decode_verified_png(
    bytes: &[u8],
    pixels_max: u64,
    checksum: PngChecksum,
) -> Result<DecodedImage, ImageError> {
    let meter = Meter::new(bytes, pixels_max);
    let mut options = DecodeOptions::default();
    options.set_ignore_adler32(checksum != PngChecksum::Adler32);
    options.set_ignore_crc(checksum != PngChecksum::Crc);
    let mut decoder = png::Decoder::new_with_options(meter.reader(bytes), options);
    decoder.set_limits(png::Limits { bytes: OVERHEAD_BYTES_MAX });
    // An ICC profile could be a decompression bomb. Text chunks are not decompressed here.
    decoder.set_ignore_iccp_chunk(true);
    decoder.set_transformations(Transformations::EXPAND);
    let (width, height) = decoder.read_header_info().map_err(convert_png_error)?.size();
    // The bytes per pixel depend on later chunks. Check width and height first.
    meter.admit((width, height), 0)?;
    let mut reader = decoder.read_info().map_err(convert_png_error)?;
    let length = reader.output_buffer_size().unwrap_or(usize::MAX);
    let permit = meter.admit((width, height), length as u64)?;
    let (color_type, depth) = reader.output_color_type();
    let mut pixels = vec![0; length];
    reader.next_frame(&mut pixels).map_err(convert_png_error)?;
    let channels = color_type.samples() as u8;
    if depth == BitDepth::Sixteen {
        let significant_bits = reader.info().sbit.as_deref().and_then(<[u8]>::first).copied();
        pixels = narrow(pixels.as_chunks().0, u16::from_be_bytes, channels, significant_bits)?;
    }
    let image = from_pixels(channels, (width, height), pixels);
    let image = image.ok_or_else(|| corrupt("PNG", "invalid palette"))?;
    // The EXIF chunk may follow the pixel data.
    let _ = reader.finish();
    let orientation = orientation_from_png(reader.info())?;
    let mut decoded = DecodedImage::full_size(image, orientation, permit);
    decoded.mode = png_mode(reader.info()).unwrap_or(decoded.mode);
    Ok(decoded)
}

/// Returns Pillow's image mode for a PNG with a palette, a transparent color or 1-bit pixels, which
/// decoding expands. Returns `None` if the mode follows from the decoded pixels.
fn png_mode(info: &png::Info) -> Option<Mode> {
    // Pillow uses a color key if one entry is fully transparent and all others are opaque.
    let is_key = |alphas: &[u8]| alphas.iter().filter(|alpha| **alpha < u8::MAX).eq([&0]);
    match (info.color_type, &info.trns) {
        (ColorType::Indexed, Some(alphas)) if is_key(alphas) => Some(Mode::PaletteKey),
        (ColorType::Indexed, _) => Some(Mode::Palette),
        _ if info.bit_depth == BitDepth::One => Some(Mode::Bilevel),
        (ColorType::Grayscale, Some(_)) => Some(Mode::GrayKey),
        (ColorType::Rgb, Some(_)) => Some(Mode::ColorKey),
        _ => None,
    }
}

/// Decodes a Netpbm file, unless its header reaches 1 MiB. The decoder would buffer a header of any
/// length, and quote it in an error message of ten times its size.
fn decode_pnm(bytes: &[u8], pixels_max: u64) -> Result<DecodedImage, ImageError> {
    const HEADER_BYTES_MAX: usize = 1 << 20;
    if let Some(mut unread) = bytes.get(..HEADER_BYTES_MAX) {
        let _ = PnmDecoder::new(&mut unread);
        if unread.is_empty() {
            return Err(ImageError::MemoryLimit);
        }
    }
    decode_generic(bytes, ImageFormat::Pnm, "PNM", pixels_max)
}

fn decode_tga(bytes: &[u8], pixels_max: u64) -> Result<DecodedImage, ImageError> {
    let mut decoded = decode_generic(bytes, ImageFormat::Tga, "TGA", pixels_max)?;
    // If the header declares no alpha bits, the fourth byte is padding. It is often 0, which would
    // make the image transparent.
    if let DynamicImage::ImageRgba8(image) = &mut decoded.image
        && headers::tga_alpha_bits(bytes) == 0
    {
        image.pixels_mut().for_each(|pixel| pixel[3] = u8::MAX);
    }
    Ok(decoded)
}

fn decode_webp(bytes: &[u8], pixels_max: u64) -> Result<DecodedImage, ImageError> {
    let meter = Meter::new(bytes, pixels_max);
    let mut decoder = WebPDecoder::new(meter.reader(bytes)).map_err(convert_webp_error)?;
    let (width, height) = decoder.dimensions();
    let length = decoder.output_buffer_size().unwrap_or(usize::MAX);
    // The decoder keeps its own copy of the pixels.
    let permit = meter.admit((width, height), length.saturating_mul(2) as u64)?;
    inner_sizes::check_webp(bytes, (width, height))?;
    // This limit applies only to metadata, which is not compressed.
    decoder.set_memory_limit(bytes.len());
    let exif = decoder.exif_metadata().ok().flatten().unwrap_or_default();
    let xmp = decoder.xmp_metadata().ok().flatten().unwrap_or_default();
    let mut pixels = vec![0; length];
    decoder.read_image(&mut pixels).map_err(convert_webp_error)?;
    let channels = if decoder.has_alpha() { 4 } else { 3 };
    let image = from_pixels(channels, (width, height), pixels);
    let image = image.ok_or_else(|| corrupt("WebP", "incomplete pixel data"))?;
    let orientation = orientation_from_metadata(&exif, &xmp);
    Ok(DecodedImage::full_size(image, orientation, permit))
}

/// Decodes a file with the `image` crate. `name` is the name of the format in error messages.
fn decode_generic(
    bytes: &[u8],
    format: ImageFormat,
    name: &'static str,
    pixels_max: u64,
) -> Result<DecodedImage, ImageError> {
    let convert_error = |error| match error {
        CodecError::IoError(cause) if cause.kind() == ErrorKind::UnexpectedEof => {
            ImageError::Truncated(name)
        }
        CodecError::Unsupported(_) => ImageError::UnsupportedVariant(name),
        error => corrupt(name, &error.to_string()),
    };
    let meter = Meter::new(bytes, pixels_max);
    let open = || ImageReader::with_format(meter.reader(bytes), format);
    let decoder = open().into_decoder().map_err(convert_error)?;
    let (width, height) = decoder.dimensions();
    if width == 0 || height == 0 {
        return Err(corrupt(name, "it has no pixels"));
    }
    let length = decoder.total_bytes();
    // The decoder keeps its own copy of the pixels.
    let permit = meter.admit((width, height), length.saturating_mul(2))?;
    let orientation = match format {
        ImageFormat::Tiff => orientation_from_tiff(bytes),
        _ => Orientation::NoTransforms,
    };
    let is_bilevel = decoder.original_color_type() == ExtendedColorType::L1;
    let mode = if is_bilevel { Some(Mode::Bilevel) } else { headers::indexed_mode(format, bytes) };
    drop(decoder);
    let significant_bits = match format {
        ImageFormat::Tiff => bits_of_tiff(bytes),
        // The decoder scales a smaller range to all 16 bits.
        ImageFormat::Pnm => {
            let is_scaled = |pnm: PnmDecoder<_>| pnm.header().maximal_sample() < u16::MAX.into();
            PnmDecoder::new(bytes).is_ok_and(is_scaled).then_some(16)
        }
        _ => None,
    };
    if format == ImageFormat::Tiff {
        // Memory needs no further metering: the tags are parsed, and `check_tiff` bounds the
        // buffers of each strip.
        meter.ignore_memory();
        inner_sizes::check_tiff(bytes, &meter)?;
        if let Some(tiff) = GeoTiff::open(meter.reader(bytes)).map_err(convert_tiff_error)? {
            let image = to_8_bit(tiff.decode().map_err(convert_tiff_error)?, significant_bits)?;
            return Ok(DecodedImage::full_size(image, orientation, permit));
        }
    }
    let mut reader = open();
    let mut limits = Limits::default();
    // The limit also has to cover the compressed input and a fourth channel.
    limits.max_alloc = Some(3 * length + bytes.len() as u64 + OVERHEAD_BYTES_MAX as u64);
    reader.limits(limits);
    let image = match reader.decode() {
        Err(CodecError::Limits(_)) => return Err(ImageError::MemoryLimit),
        decoded => decoded.map_err(convert_error)?,
    };
    let image = to_8_bit(image, significant_bits)?;
    let mut decoded = DecodedImage::full_size(image, orientation, permit);
    decoded.mode = mode.unwrap_or(decoded.mode);
    Ok(decoded)
}

fn convert_webp_error(error: image_webp::DecodingError) -> ImageError {
    match &error {
        image_webp::DecodingError::IoError(cause) if cause.kind() == ErrorKind::UnexpectedEof => {
            ImageError::Truncated("WebP")
        }
        error => corrupt("WebP", &error.to_string()),
    }
}

fn convert_tiff_error(error: TiffError) -> ImageError {
    match &error {
        TiffError::IoError(cause) if cause.kind() == ErrorKind::UnexpectedEof => {
            ImageError::Truncated("TIFF")
        }
        TiffError::UnsupportedError(_) => ImageError::UnsupportedVariant("TIFF"),
        error => corrupt("TIFF", &error.to_string()),
    }
}

fn convert_png_error(error: DecodingError) -> ImageError {
    match &error {
        DecodingError::IoError(cause) if cause.kind() == ErrorKind::UnexpectedEof => {
            ImageError::Truncated("PNG")
        }
        error => corrupt("PNG", &error.to_string()),
    }
}
