//! Decodes image files into pixels of 8 bits a channel.
//!
//! The format is recognised by the contents of the file. Bounds keep a hostile file from taking much memory or time.
//!
//! - 16-bit channels lose their lower byte. Palettes and fewer bits are expanded to 8 bits.
//! - Of an animation, the first image is decoded.
//! - White is behind transparent pixels.
//! - Colour profiles and gamma are ignored, as in torchvision.
//! - What a damaged file still has of its pixels is not shown, but a wrong checksum or a missing end does no harm.

use std::io::{Cursor, ErrorKind};
use std::panic::catch_unwind;

use image::error::ImageError as Failure;
use image::{DynamicImage, ImageDecoder as _, ImageFormat, ImageReader, Limits};
use image_webp::WebPDecoder;
use png::{DecodingError, Transformations};

use super::orientation::{in_png_text, in_tiff};
use super::pixels::{Decoded, from_pixels, put_on_white};
use super::{DECODED_BYTES_MAX, ImageError, check_size, damaged, jpeg, raw};
use crate::manifest::Input;

/// Memory of a decoder besides the pixels: a row or two, and chunks.
const OTHER_BYTES_MAX: usize = 16 << 20;

/// Decodes an image file and turns it upright. The result has 8 bits a channel: grey, grey and alpha, colour, or colour
/// and alpha. Alpha has no meaning any more.
///
/// *Errors*: [`ImageError`]. Takes at most [`DECODED_BYTES_MAX`].
pub fn decode(bytes: &[u8]) -> Result<DynamicImage, ImageError> {
    let mut decoded = decode_as_stored(bytes, None)?;
    decoded.image.apply_orientation(decoded.orientation);
    Ok(decoded.image)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Png,
    Jpeg,
    WebP,
    Gif,
    Bmp,
    /// Also the raw files of many cameras.
    Tiff,
    /// The raw file of a camera, which has a JPEG file inside.
    Raw,
    /// HEIC or AVIF. No node decodes it.
    Heif,
}

impl Format {
    /// Recognises a file by its first bytes. It takes 32, if the file has as many.
    pub fn of(bytes: &[u8]) -> Result<Format, ImageError> {
        /// Offset, bytes at that offset, and the format or its name.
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
        let has = |at: usize, signature: &[u8]| {
            let rest = bytes.get(at..);
            rest.is_some_and(|rest| rest.starts_with(signature))
        };
        let known = SIGNATURES.iter().find(|(at, signature, _)| has(*at, signature));
        match known {
            Some((_, _, Ok(format))) => Ok(*format),
            Some((_, _, Err(name))) => Err(ImageError::UnsupportedFormat(name)),
            None if bytes.is_empty() => Err(ImageError::Empty),
            None if has(4, b"ftyp") && is_heif(bytes) => Ok(Format::Heif),
            // The size of its second header. Two letters alone may begin any text.
            None if has(0, b"BM") && has(15, b"\0\0\0") => Ok(Format::Bmp),
            None if PNG.starts_with(bytes) => Err(ImageError::Truncated("PNG")),
            None if JPEG.starts_with(bytes) => Err(ImageError::Truncated("JPEG")),
            None => Err(ImageError::NotAnImage),
        }
    }
}

/// Whether a file with these first bytes has an image of this family. Videos have the same container.
fn is_heif(bytes: &[u8]) -> bool {
    const BRANDS: [&[u8]; 5] = [b"hei", b"hev", b"mif", b"msf", b"avi"];
    let brand = &bytes[8..];
    BRANDS.iter().any(|known| brand.starts_with(known))
}

/// Decodes the pixels as they are stored. A JPEG file may give a smaller image that is enough for `input`, and whose last
/// rows are black if `input` does not need them.
pub(super) fn decode_as_stored(bytes: &[u8], input: Option<&Input>) -> Result<Decoded, ImageError> {
    let format = Format::of(bytes)?;
    // A decoder can panic on a damaged file. That must not end the node.
    let decoded = catch_unwind(|| match format {
        Format::Png => decode_png(bytes),
        Format::Jpeg => jpeg::decode(bytes, input),
        Format::WebP => decode_webp(bytes),
        Format::Gif => decode_other(bytes, ImageFormat::Gif, "GIF"),
        Format::Bmp => decode_other(bytes, ImageFormat::Bmp, "BMP"),
        Format::Tiff | Format::Raw => match raw::preview(bytes) {
            Some(preview) => jpeg::decode(&preview, input),
            None if format == Format::Raw => Err(damaged("raw", "it has no preview")),
            None => decode_other(bytes, ImageFormat::Tiff, "TIFF"),
        },
        Format::Heif => Err(ImageError::Heif),
    });
    let mut decoded = decoded.unwrap_or_else(|panic| {
        let refusal = panic.downcast().map(|refusal| *refusal);
        Err(refusal.unwrap_or_else(|_| damaged("image", "the decoder failed")))
    })?;
    if format != Format::Jpeg {
        put_on_white(&mut decoded.image);
    }
    Ok(decoded)
}

/// The last chunk of a PNG file may be missing, but the decoder wants it.
fn decode_png(bytes: &[u8]) -> Result<Decoded, ImageError> {
    const LAST_CHUNK: &[u8] = b"\0\0\0\0IEND\xae\x42\x60\x82";
    match decode_complete_png(bytes) {
        Err(ImageError::Truncated(name)) => decode_complete_png(&[bytes, LAST_CHUNK].concat())
            .map_err(|_| ImageError::Truncated(name)),
        decoded => decoded,
    }
}

fn decode_complete_png(bytes: &[u8]) -> Result<Decoded, ImageError> {
    let limits = png::Limits { bytes: OTHER_BYTES_MAX };
    let mut decoder = png::Decoder::new_with_limits(Cursor::new(bytes), limits);
    decoder.ignore_checksums(true);
    // A compressed profile could expand to any size. Texts stay compressed.
    decoder.set_ignore_iccp_chunk(true);
    decoder.set_transformations(Transformations::EXPAND | Transformations::STRIP_16);
    let (width, height) = decoder.read_header_info().map_err(png_refusal)?.size();
    // The bytes per pixel depend on later chunks. Check width and height first.
    check_size((width, height), 0)?;
    let mut reader = decoder.read_info().map_err(png_refusal)?;
    let length = reader.output_buffer_size().unwrap_or(usize::MAX);
    let turn = check_size((width, height), length as u64)?;
    let (colour, _) = reader.output_color_type();
    let mut pixels = vec![0; length];
    reader.next_frame(&mut pixels).map_err(png_refusal)?;
    let image = from_pixels(colour.samples() as u8, (width, height), pixels);
    let image = image.ok_or_else(|| damaged("PNG", "its palette is invalid"))?;
    // What follows the pixels may say how to turn them.
    let _ = reader.finish();
    let orientation = match &reader.info().exif_metadata {
        Some(exif) => in_tiff(exif),
        None => in_png_text(reader.info()),
    };
    Ok(Decoded::whole(image, orientation, turn))
}

fn decode_webp(bytes: &[u8]) -> Result<Decoded, ImageError> {
    let mut decoder = WebPDecoder::new(Cursor::new(bytes)).map_err(webp_refusal)?;
    let (width, height) = decoder.dimensions();
    let length = decoder.output_buffer_size().unwrap_or(usize::MAX);
    // The decoder holds the pixels a second time.
    let turn = check_size((width, height), length.saturating_mul(2) as u64)?;
    decoder.set_memory_limit(DECODED_BYTES_MAX as usize);
    let exif = decoder.exif_metadata().ok().flatten();
    let mut pixels = vec![0; length];
    decoder.read_image(&mut pixels).map_err(webp_refusal)?;
    let channels = if decoder.has_alpha() { 4 } else { 3 };
    let image = from_pixels(channels, (width, height), pixels);
    let image = image.ok_or_else(|| damaged("WebP", "it has too few pixels"))?;
    let orientation = in_tiff(&exif.unwrap_or_default());
    Ok(Decoded::whole(image, orientation, turn))
}

fn decode_other(
    bytes: &[u8],
    format: ImageFormat,
    name: &'static str,
) -> Result<Decoded, ImageError> {
    let refuse = |error| match error {
        Failure::IoError(cause) if cause.kind() == ErrorKind::UnexpectedEof => {
            ImageError::Truncated(name)
        }
        Failure::Unsupported(_) => ImageError::UnsupportedKind(name),
        error => damaged(name, &error.to_string()),
    };
    let open = || ImageReader::with_format(Cursor::new(bytes), format);
    let decoder = open().into_decoder().map_err(refuse)?;
    let ((width, height), length) = (decoder.dimensions(), decoder.total_bytes());
    // The decoder holds the pixels a second time.
    let turn = check_size((width, height), length.saturating_mul(2))?;
    let mut reader = open();
    let mut limits = Limits::default();
    // It also counts the part of the file that it reads, and a fourth colour.
    limits.max_alloc = Some(3 * length + bytes.len() as u64 + OTHER_BYTES_MAX as u64);
    reader.limits(limits);
    let image = match reader.decode() {
        Err(Failure::Limits(_)) => return Err(ImageError::TooLarge { width, height }),
        decoded => decoded.map_err(refuse)?,
    };
    Ok(Decoded::whole(to_bytes(image), in_tiff(bytes), turn))
}

/// Leaves the higher byte of each channel.
fn to_bytes(image: DynamicImage) -> DynamicImage {
    let size = (image.width(), image.height());
    let channels = image.color().channel_count();
    match image {
        DynamicImage::ImageLuma16(_)
        | DynamicImage::ImageLumaA16(_)
        | DynamicImage::ImageRgb16(_)
        | DynamicImage::ImageRgba16(_) => {
            let words = image.as_bytes().as_chunks::<2>().0.iter();
            let pixels = words.map(|word| (u16::from_ne_bytes(*word) >> 8) as u8);
            from_pixels(channels, size, pixels.collect()).expect("as many as before")
        }
        DynamicImage::ImageRgb32F(_) => image.into_rgb8().into(),
        DynamicImage::ImageRgba32F(_) => image.into_rgba8().into(),
        image => image,
    }
}

fn webp_refusal(error: image_webp::DecodingError) -> ImageError {
    match &error {
        image_webp::DecodingError::IoError(cause) if cause.kind() == ErrorKind::UnexpectedEof => {
            ImageError::Truncated("WebP")
        }
        error => damaged("WebP", &error.to_string()),
    }
}

fn png_refusal(error: DecodingError) -> ImageError {
    match &error {
        DecodingError::IoError(cause) if cause.kind() == ErrorKind::UnexpectedEof => {
            ImageError::Truncated("PNG")
        }
        error => damaged("PNG", &error.to_string()),
    }
}
