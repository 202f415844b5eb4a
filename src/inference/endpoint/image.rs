//! The image that a server sees: what a person sees in the file, as a JPEG without metadata.
//!
//! Servers differ in the formats that they decode, and some ignore the EXIF orientation. So each
//! file is decoded, turned upright, put on white if it is transparent, and encoded again.

use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use dlc_image::{Filter, InputImage, InputSpec, Layout, Modes, Rounding, Samples, Scaling, Step};
use dlc_rows::Value;
use jpeg_encoder::{ColorType, Encoder, SamplingFactor};

/// The default of `--max-side`, in pixels.
pub const DEFAULT_SIDE: u32 = 1_440;
/// The maximum of `--max-side`. A larger square exceeds the decoder's limit of 2 megapixels.
pub const SIDE_MAX: u32 = 1_448;
/// The JPEG qualities that are tried in turn, until the file has at most [`JPEG_BYTES_MAX`].
const QUALITIES: [u8; 2] = [90, 60];
/// Some servers refuse an image of 5 MB, and Base64 adds a third.
const JPEG_BYTES_MAX: usize = 3 << 20;
/// The side of the test image, in pixels. Some models refuse tiny images.
const TEST_SIDE: u32 = 224;

/// The image of one call, and what its row needs apart from the answer.
pub struct Image {
    /// The JPEG file in Base64.
    pub(crate) encoded: Arc<str>,
    /// The width and the height of that JPEG.
    pub(crate) size: [u32; 2],
    /// The value of the column `metadata`, if the job has that column.
    pub(crate) metadata: Option<Value>,
}

impl Image {
    /// Encodes `pixels`, which the decoder has prepared for the model of a
    /// [`Prompt`](crate::Prompt).
    pub fn new(pixels: &InputImage, metadata: Option<Value>) -> Image {
        Image {
            encoded: encode(pixels),
            size: [pixels.layout.width, pixels.layout.height],
            metadata,
        }
    }
}

/// Returns the preprocessing that shrinks an image until no side exceeds `side` pixels.
pub(crate) fn input_spec(side: u32) -> InputSpec {
    let scaling = Scaling {
        within: Some([side; 2]),
        only_shrinks: true,
        rounding: Rounding::HalfUp,
        filter: Filter::Bicubic,
        ..Scaling::default()
    };
    InputSpec {
        channels: 3,
        height: side,
        width: side,
        modes: Modes::ON_WHITE,
        // As in Pillow's `thumbnail`.
        prefers_reduced_scale: true,
        steps: vec![Step { resize: Some(scaling), window: None }],
        ..InputSpec::default()
    }
}

/// Returns a color gradient, as a JPEG in Base64. If a server answers for this *test image*, but
/// not for another image, then that image is at fault.
pub(crate) fn test_image(side_max: u32) -> Arc<str> {
    let side = TEST_SIDE.min(side_max);
    let mut bytes = Vec::new();
    for row in 0..side {
        for column in 0..side {
            bytes.extend([u8::MAX, (255 * row / side) as u8, (255 * column / side) as u8]);
        }
    }
    encode(&InputImage { layout: Layout::new(side, side, Samples::Pixels(3)), bytes: bytes.into() })
}

fn encode(InputImage { layout, bytes }: &InputImage) -> Arc<str> {
    let color = match layout.samples {
        Samples::Pixels(1) => ColorType::Luma,
        Samples::Pixels(3) => ColorType::Rgb,
        Samples::Pixels(4) => ColorType::Rgba,
        samples => unreachable!("the decoder never returns {samples:?}"),
    };
    let mut jpeg = Vec::new();
    for quality in QUALITIES {
        jpeg.clear();
        let mut encoder = Encoder::new(&mut jpeg, quality);
        encoder.set_sampling_factor(SamplingFactor::F_2_2);
        let encoded = encoder.encode(bytes, layout.width as u16, layout.height as u16, color);
        encoded.expect("the sides of a model's input are valid, and writing to a Vec cannot fail");
        if jpeg.len() <= JPEG_BYTES_MAX {
            break;
        }
    }
    BASE64_STANDARD.encode(jpeg).into()
}
