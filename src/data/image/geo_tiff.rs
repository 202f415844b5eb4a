//! Assembles the TIFF layouts that are usual for aerial images, and that `tiff` 0.11 misreads.
//!
//! | layout | what the crate does with the whole image |
//! |---|---|
//! | further bands, such as infrared | applies the predictor to the wrong samples |
//! | one plane per band, in tiles | panics in the last row of tiles |
//! | sparse: empty tiles are left out | takes the file's header for their pixels |
//!
//! `tests/python/test_tiff.py` compares all layouts with the arrays that were written.

use std::convert::identity;

use image::{DynamicImage, ImageBuffer};
use tiff::decoder::{ChunkType, Decoder, DecodingResult, Limits};
use tiff::tags::Tag;
use tiff::{ColorType, TiffError, TiffResult, TiffUnsupportedError};

use crate::meter::MeteredReader;
use crate::pixels::from_pixels;

/// The value of `PlanarConfiguration` for separate planes.
const PLANAR: u16 = 2;
/// The value of the `Predictor` tag if samples are stored as they are, and not as differences.
const NO_PREDICTOR: u16 = 1;

/// A TIFF file with a layout that the `tiff` crate misreads. Its *chunks* are its strips or tiles.
pub(crate) struct GeoTiff<'a> {
    decoder: Decoder<MeteredReader<'a>>,
    color: ColorType,
    is_planar: bool,
    /// The number of bands in the file, if the `tiff` crate will undo the TIFF predictor (delta
    /// encoding) on the wrong samples, because it drops the extra bands.
    mispredicted_bands: Option<usize>,
    /// The stored size in bytes of each strip or tile. It is 0 if a sparse file omits that chunk.
    lengths: Vec<u64>,
}

impl<'a> GeoTiff<'a> {
    /// Opens a TIFF file, or returns `None` if the `tiff` crate reads its layout correctly. The
    /// caller must have checked the sizes in the file.
    pub(crate) fn open(file: MeteredReader<'a>) -> TiffResult<Option<GeoTiff<'a>>> {
        let mut decoder = Decoder::new(file)?;
        let color = decoder.colortype()?;
        // The default of all three tags is 1.
        let mut tag = |tag| decoder.find_tag_unsigned::<u16>(tag).map(|value| value.unwrap_or(1));
        let bands = tag(Tag::SamplesPerPixel)?;
        let is_planar = tag(Tag::PlanarConfiguration)? == PLANAR && bands > 1;
        let has_predictor = tag(Tag::Predictor)? != NO_PREDICTOR;
        let is_tiled = decoder.get_chunk_type() == ChunkType::Tile;
        let lengths = if is_tiled { Tag::TileByteCounts } else { Tag::StripByteCounts };
        let lengths = decoder.get_tag_u64_vec(lengths)?;
        let drops_bands = !is_planar && bands > color.num_samples();
        let mispredicted_bands = (drops_bands && has_predictor).then_some(bands.into());
        // A file with extra bands is misread even without a predictor, because the crate then lets
        // the padding of tiles overwrite other pixels.
        let is_misread = drops_bands || is_planar && is_tiled || lengths.contains(&0);
        Ok(is_misread.then_some(GeoTiff { decoder, color, is_planar, mispredicted_bands, lengths }))
    }

    /// Decodes the image, with 8 or 16 bits per sample.
    pub(crate) fn decode(mut self) -> TiffResult<DynamicImage> {
        use ColorType::{Gray, RGB, RGBA};
        self.decoder = self.decoder.with_limits(Limits::unlimited());
        let (width, height) = self.decoder.dimensions()?;
        let image = match self.color {
            Gray(8) | RGB(8) | RGBA(8) => {
                let pixels = self.assemble(8, |sample| (sample >> 8) as u8)?;
                from_pixels(self.color.num_samples() as u8, (width, height), pixels)
            }
            Gray(16) => ImageBuffer::from_raw(width, height, self.assemble(16, identity)?)
                .map(DynamicImage::ImageLuma16),
            RGB(16) => ImageBuffer::from_raw(width, height, self.assemble(16, identity)?)
                .map(DynamicImage::ImageRgb16),
            RGBA(16) => ImageBuffer::from_raw(width, height, self.assemble(16, identity)?)
                .map(DynamicImage::ImageRgba16),
            _ => return Err(self.unsupported()),
        };
        Ok(image.expect("the buffer matches the dimensions"))
    }

    /// Returns the samples of all chunks, which have this many `bits`. `convert` gets each of them
    /// in the high end of 16 bits.
    fn assemble<T: Copy>(&mut self, bits: u8, convert: impl Fn(u16) -> T) -> TiffResult<Vec<T>> {
        let no_data = self.decoder.get_tag_ascii_string(Tag::GdalNodata).unwrap_or_default();
        let no_data = no_data.trim().parse::<f64>().unwrap_or(0.0) as u16;
        let channels = usize::from(self.color.num_samples());
        let size = self.decoder.dimensions()?;
        let length = size.0 as usize * size.1 as usize * channels;
        let mut pixels = vec![convert(no_data << (16 - bits)); length];
        let (chunk_width, chunk_height) = self.decoder.chunk_dimensions();
        let mut index = 0;
        for plane in 0..if self.is_planar { channels } else { 1 } {
            for top in (0..size.1 as usize).step_by(chunk_height as usize) {
                for left in (0..size.0 as usize).step_by(chunk_width as usize) {
                    let start = (top * size.0 as usize + left) * channels + plane;
                    let targets = pixels[start..].chunks_mut(size.0 as usize * channels);
                    self.copy_chunk(index, targets, &convert)?;
                    index += 1;
                }
            }
        }
        Ok(pixels)
    }

    /// Decodes the strip or tile `index`. For each of its rows, `targets` yields a slice of the
    /// output image, which begins where the row's first sample must be written.
    fn copy_chunk<'b, T: 'b>(
        &mut self,
        index: u32,
        targets: impl Iterator<Item = &'b mut [T]>,
        convert: impl Fn(u16) -> T,
    ) -> TiffResult<()> {
        // A sparse file omits empty chunks. Their pixels keep the no-data value.
        if self.lengths.get(index as usize) == Some(&0) {
            return Ok(());
        }
        let channels = usize::from(self.color.num_samples());
        let stride = if self.is_planar { channels } else { 1 };
        let chunk = self.decoder.read_chunk(index)?;
        let row_length = self.decoder.chunk_data_dimensions(index).0 as usize * channels / stride;
        let rows: &mut dyn Iterator<Item = Vec<u16>> = match &chunk {
            // 8-bit samples move to the high byte, so that the 16-bit sums in `correct_prediction`
            // wrap around as 8-bit sums would.
            DecodingResult::U8(samples) => &mut samples
                .chunks(row_length)
                .map(|row| row.iter().map(|sample| u16::from(*sample) << 8).collect()),
            DecodingResult::U16(samples) => &mut samples.chunks(row_length).map(<[u16]>::to_vec),
            _ => return Err(self.unsupported()),
        };
        for (mut row, target) in rows.zip(targets) {
            if let Some(bands) = self.mispredicted_bands {
                correct_prediction(&mut row, bands, channels);
            }
            for (slot, sample) in target.iter_mut().step_by(stride).zip(row) {
                *slot = convert(sample);
            }
        }
        Ok(())
    }

    fn unsupported(&self) -> TiffError {
        TiffUnsupportedError::UnsupportedColorType(self.color).into()
    }
}

/// Repairs a row to which the `tiff` crate has applied the horizontal predictor wrongly.
///
/// The crate drops the extra bands first, and then sums differences that are `bands` apart. This
/// function restores the differences, and sums them `channels` apart (TIFF 6.0, section 14).
fn correct_prediction(row: &mut [u16], bands: usize, channels: usize) {
    for index in (bands..row.len()).rev() {
        row[index] = row[index].wrapping_sub(row[index - bands]);
    }
    for index in channels..row.len() {
        row[index] = row[index].wrapping_add(row[index - channels]);
    }
}
