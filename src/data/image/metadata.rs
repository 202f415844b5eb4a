//! Describes an image file without decoding its pixels.

use std::borrow::Cow;
use std::panic::catch_unwind;

use image_webp::WebPDecoder;
use ring::digest::{SHA256, digest};

use crate::convert::ConvertError;
use crate::decode::Format;
use crate::exif::Capture;
use crate::jpeg_segments::{EXIF, XMP, find_metadata, find_picture_index};
use crate::limits::PIXELS_MAX;
use crate::meter::Meter;
use crate::orientation::{exif_from_png_text, without_signature};
use crate::tiff_directory::tiff_integer;
use crate::{heif, raw};

/// What `--metadata` reports about a file, apart from the size of its image.
#[derive(Clone, Debug, PartialEq)]
pub struct FileMetadata {
    /// The name that Pillow gives the format, such as `JPEG`.
    pub format: &'static str,
    /// The size of the file in bytes.
    pub bytes: u64,
    /// The SHA-256 of the file, in 64 lowercase hexadecimal digits.
    pub sha256: String,
    /// When and where the photograph was taken, according to its EXIF block. Both are `None` if the
    /// block is missing or unreadable.
    pub capture: Capture,
}

impl FileMetadata {
    /// Describes `file`. For HEIC and AVIF, the running executable must handle `--sandbox heif`,
    /// because a subprocess reads such files.
    ///
    /// # Errors
    /// Fails if the file is not a supported image, or this machine lacks the memory or the library
    /// to read it.
    pub fn read(file: &[u8]) -> Result<FileMetadata, ConvertError> {
        let format = Format::detect(file)?;
        let block = find_exif(format, file)?;
        let hash = digest(&SHA256, file);
        Ok(FileMetadata {
            format: pillow_name(format, file),
            bytes: file.len() as u64,
            sha256: hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect(),
            capture: Capture::parse(without_signature(&block)),
        })
    }
}

fn pillow_name(format: Format, file: &[u8]) -> &'static str {
    match format {
        Format::Png => "PNG",
        Format::Jpeg if is_multi_picture(file) => "MPO",
        Format::Jpeg => "JPEG",
        Format::WebP => "WEBP",
        Format::Gif => "GIF",
        Format::Bmp => "BMP",
        Format::Tiff => "TIFF",
        Format::Pnm => "PPM",
        Format::Tga => "TGA",
        Format::Heif if is_avif(file) => "AVIF",
        // This is the name in the plugin pillow-heif.
        Format::Heif => "HEIF",
        // Pillow cannot open these files.
        Format::Raw => "RAW",
    }
}

/// Returns whether a JPEG file contains several pictures (the MPO format). As in Pillow, an Ultra
/// HDR file does not count, although its gain map is stored as a second picture.
fn is_multi_picture(jpeg: &[u8]) -> bool {
    const NUMBER_OF_IMAGES: u16 = 0xb001;
    let count = find_picture_index(jpeg).and_then(|index| tiff_integer(index, NUMBER_OF_IMAGES));
    count.is_some_and(|count| count > 1)
        && !String::from_utf8_lossy(find_metadata(jpeg, XMP)).contains(" hdrgm:Version=\"")
}

/// Returns whether the first box of a HEIF file lists a brand of AVIF.
fn is_avif(file: &[u8]) -> bool {
    let words = file.as_chunks::<4>().0;
    let box_words = words.first().map_or(0, |size| u32::from_be_bytes(*size) as usize / 4);
    words.iter().take(box_words).any(|brand| matches!(brand, b"avif" | b"avis"))
}

/// Returns the EXIF block of `file`, which is empty if the file has none.
fn find_exif(format: Format, file: &[u8]) -> Result<Cow<'_, [u8]>, ConvertError> {
    Ok(match format {
        Format::Jpeg => find_metadata(file, EXIF).into(),
        Format::Tiff => file.into(),
        Format::Raw => raw::embedded_tiff(file).into(),
        Format::Heif => heif::read_exif_sandboxed(file)?.into(),
        Format::Png => run_metered(find_png_exif, file).into(),
        Format::WebP => run_metered(find_webp_exif, file).into(),
        Format::Gif | Format::Bmp | Format::Pnm | Format::Tga => Cow::default(),
    })
}

/// Runs `find` within a decoder's limits on CPU time and memory. If they are exceeded, the
/// [`Meter`] unwinds, and the result is empty.
fn run_metered(find: fn(&Meter, &[u8]) -> Option<Vec<u8>>, file: &[u8]) -> Vec<u8> {
    let found = catch_unwind(|| find(&Meter::new(file, PIXELS_MAX), file));
    found.ok().flatten().unwrap_or_default()
}

fn find_png_exif(meter: &Meter, file: &[u8]) -> Option<Vec<u8>> {
    let mut decoder = png::Decoder::new(meter.reader(file));
    decoder.ignore_checksums(true);
    decoder.set_ignore_iccp_chunk(true);
    let mut reader = decoder.read_info().ok()?;
    // The block may follow the pixels, and a missing end of the file does not matter.
    let _ = reader.finish();
    match &reader.info().exif_metadata {
        Some(block) => Some(block.to_vec()),
        None => exif_from_png_text(reader.info()).ok(),
    }
}

fn find_webp_exif(meter: &Meter, file: &[u8]) -> Option<Vec<u8>> {
    let mut decoder = WebPDecoder::new(meter.reader(file)).ok()?;
    decoder.set_memory_limit(file.len());
    decoder.exif_metadata().ok()?
}
