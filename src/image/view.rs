//! Takes the view of a decoded image that a model sees.
//!
//! It matches torchvision's `Resize` and `CenterCrop` on Pillow images, except that the EXIF
//! orientation is applied first. Detectors take the whole image instead of a crop: see [`Fit`].
//! Only what survives the crop is resized, which yields the same pixels with less work.

use std::ops::Range;

use dlc_resize::{FilterType, Rect, ResizeAlg, Size};
use image::DynamicImage;
use image::metadata::Orientation;

use crate::error::ImageError;
use crate::geometry::{Geometry, Span, crop_region, cropped_size, decompose_orientation, swap_if};
use crate::input_image::{InputImage, Layout, Samples};
use crate::input_spec::{Filter, Fit, InputSpec};
use crate::limits::check_size;
use crate::pixels::{DecodedImage, Warning, from_pixels};

/// The gray with which YOLO pads its input.
const LETTERBOX_GRAY: u8 = 114;

/// A region of an image, as a model sees it.
#[derive(Clone, Debug, PartialEq)]
pub struct View {
    /// The pixels, at the size of the model's input.
    pub image: InputImage<'static>,
    /// The region, before it was resized and cropped or padded.
    pub geometry: Geometry,
    /// What the decoder has noticed about the file.
    pub warning: Option<Warning>,
}

impl DecodedImage {
    /// Returns the region that is the whole image.
    pub fn geometry(&self) -> Geometry {
        let (transposed, ..) = decompose_orientation(self.orientation);
        let (width, height) = swap_if(self.original_size, transposed);
        Geometry::new(width, height)
    }

    /// Fits a `region` to `input`, as if it were an image of its own.
    ///
    /// # Errors
    ///
    /// Fails if the region is empty, or is not within the image.
    pub fn view(&self, region: Geometry, input: &InputSpec) -> Result<View, ImageError> {
        let stored = region.as_stored(self.original_size, self.orientation);
        // Resizing in place would let the filter blend in the pixels around the region.
        let pixels = cut_out(&self.image, stored.ok_or(ImageError::InvalidRegion)?);
        let view = DecodedImage::full_size(pixels, self.orientation, None).into_view(input)?;
        Ok(View { image: view.image, geometry: region, warning: self.warning })
    }

    /// Fits the whole image to `input`, without copying it. It may have been decoded for `input`
    /// alone.
    pub(crate) fn into_view(self, input: &InputSpec) -> Result<View, ImageError> {
        let geometry = self.geometry();
        let mut image = resize_and_crop(self.image, self.original_size, self.orientation, input)?;
        if input.fit == Fit::Letterbox {
            image = pad(&image, input.padding(geometry.size()), (input.width, input.height));
        }
        let samples = Samples::Pixels(image.color().channel_count());
        let layout = Layout { height: image.height(), width: image.width(), samples };
        let image = InputImage { layout, bytes: image.into_bytes().into() };
        Ok(View { image, geometry, warning: self.warning })
    }
}

fn cut_out(image: &DynamicImage, [columns, rows]: [Range<u32>; 2]) -> DynamicImage {
    let channels = image.color().channel_count();
    let bytes = |pixels: u32| pixels as usize * usize::from(channels);
    let size = (columns.end - columns.start, rows.end - rows.start);
    let mut pixels = Vec::with_capacity(bytes(size.0) * rows.len());
    let all_rows = image.as_bytes().chunks_exact(bytes(image.width()));
    for row in all_rows.skip(rows.start as usize).take(rows.len()) {
        pixels.extend_from_slice(&row[bytes(columns.start)..bytes(columns.end)]);
    }
    from_pixels(channels, size, pixels).expect("the buffer matches the dimensions")
}

/// Places `image` at `left` and `top` on a gray image of `size`.
fn pad(image: &DynamicImage, (left, top): (u32, u32), size: (u32, u32)) -> DynamicImage {
    let channels = image.color().channel_count();
    let bytes = |pixels: u32| pixels as usize * usize::from(channels);
    let mut pixels = vec![LETTERBOX_GRAY; bytes(size.0) * size.1 as usize];
    let targets = pixels.chunks_exact_mut(bytes(size.0)).skip(top as usize);
    for (target, row) in targets.zip(image.as_bytes().chunks_exact(bytes(image.width()))) {
        target[bytes(left)..][..row.len()].copy_from_slice(row);
    }
    from_pixels(channels, size, pixels).expect("the buffer matches the dimensions")
}

/// Resizes, center-crops and orients an image. Only the cropped region is resized and rotated.
/// `original_size` is the size declared in the file, which may be larger than `image`.
fn resize_and_crop(
    image: DynamicImage,
    original_size: (u32, u32),
    orientation: Orientation,
    input: &InputSpec,
) -> Result<DynamicImage, ImageError> {
    let decoded_size = (image.width(), image.height());
    let transposed = decompose_orientation(orientation).0;
    let region = crop_region(decoded_size, original_size, orientation, input);
    let target_size = swap_if(cropped_size(swap_if(original_size, transposed), input), transposed);
    let full = [decoded_size.0, decoded_size.1].map(Span::full);
    let mut cropped = if region == full && decoded_size == target_size {
        image
    } else {
        scale(&image, region, target_size, transposed, input.filter)?
    };
    cropped.apply_orientation(orientation);
    Ok(cropped)
}

/// Resizes a region of an image to `size`.
///
/// The order of the two passes affects the result. Even rounding alone changes a confidence of
/// ViT by 0.02. So with the filters that models are trained with, the horizontal pass (of the upright
/// image) runs first, as in torchvision. For the others the resizer picks the order, which is twice
/// as fast.
pub(crate) fn scale(
    image: &DynamicImage,
    [columns, rows]: [Span; 2],
    size: (u32, u32),
    is_transposed: bool,
    filter: Filter,
) -> Result<DynamicImage, ImageError> {
    let algorithm = match filter {
        Filter::Nearest => ResizeAlg::Nearest,
        Filter::Linear => ResizeAlg::Interpolation(FilterType::Bilinear),
        Filter::Box => ResizeAlg::Convolution(FilterType::Box),
        Filter::Bilinear => ResizeAlg::Convolution(FilterType::Bilinear),
        Filter::Hamming => ResizeAlg::Convolution(FilterType::Hamming),
        Filter::Bicubic => ResizeAlg::Convolution(FilterType::CatmullRom),
        Filter::Lanczos => ResizeAlg::Convolution(FilterType::Lanczos3),
    };
    let scale = |image: &DynamicImage, columns: Span, rows: Span, (width, height)| {
        let channels = image.color().channel_count();
        let source = dlc_resize::Image {
            pixels: image.as_bytes(),
            channels,
            size: Size { width: image.width(), height: image.height() },
        };
        let region = Rect {
            left: columns.start,
            top: rows.start,
            width: columns.length,
            height: rows.length,
        };
        let pixels = dlc_resize::resize(&source, region, algorithm, Size { width, height });
        let pixels = pixels.map_err(|error| ImageError::ResizeFailed(error.to_string()))?;
        Ok(from_pixels(channels, (width, height), pixels)
            .expect("the buffer matches the dimensions"))
    };
    let width = image.width();
    let height = image.height();
    // Between the passes, an image of 1 x 65,535 pixels is far larger than before or after them.
    let area = |width: u32, height: u32| u64::from(width) * u64::from(height);
    let pixels = area(size.0, height).max(area(width, size.1));
    let _permit = check_size(size, pixels * u64::from(image.color().channel_count()))?;
    if !matches!(filter, Filter::Bilinear | Filter::Bicubic | Filter::Lanczos) {
        return scale(image, columns, rows, size);
    }
    if is_transposed {
        let intermediate = scale(image, Span::full(width), rows, (width, size.1))?;
        return scale(&intermediate, columns, Span::full(size.1), size);
    }
    let intermediate = scale(image, columns, Span::full(height), (size.0, height))?;
    scale(&intermediate, Span::full(size.0), rows, size)
}
