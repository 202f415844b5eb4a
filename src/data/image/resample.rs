//! Resizes and crops an image in its stored orientation, for one [`Stage`] of preprocessing. The
//! *content* of a stage is the part of its result that shows the image, without the padding.
//!
//! Only what survives the crop is resized, and only the result is rotated. That yields the same
//! pixels as rotating, resizing and cropping the whole image.

use std::borrow::Cow;
use std::ops::Range;

use dlc_resize::{Axis, FilterType, FirstAxis, Size, Tap};
use image::DynamicImage;
use image::metadata::Orientation;

use crate::error::ImageError;
use crate::geometry::{decompose_orientation, swap_if};
use crate::limits::{PIXELS_MAX, check_size};
use crate::pixels::from_pixels;
use crate::plan::{Placement, Stage};
use crate::steps::Filter;
use crate::taps::{is_fixed_point, taps};

/// A JPEG is decoded at no less than this multiple of the target size, so that the resampling
/// filter rather than DCT scaling determines the result. Equivalent to Pillow's `reducing_gap`.
const REDUCING_GAP: f64 = 2.0;
/// The radius of the widest filter, in pixels of the coarser of the two images.
const FILTER_RADIUS_MAX: f64 = 4.0;

/// How closely a resize with one of Pillow's filters must match Pillow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Precision {
    /// A pixel may be rounded to the neighbouring level.
    Fast,
    /// Each pixel is rounded as in Pillow. The image must have been decoded at its full size.
    Exact,
}

/// The resize and crop of a [`Stage`], mapped from the upright image to the pixels as they were
/// decoded.
pub(crate) struct Resampling {
    stage: Stage,
    orientation: Orientation,
    columns: StoredAxis,
    rows: StoredAxis,
}

/// The resize and crop along one axis of the image as the file stores it.
#[derive(Clone, Copy)]
struct StoredAxis {
    placement: Placement,
    /// Whether the EXIF orientation flips this axis.
    is_reversed: bool,
    /// The factor by which the JPEG decoder has downscaled the image: 1, 2, 4 or 8.
    reduction: u32,
}

/// A fractional range of pixels along one axis of an image.
#[derive(Clone, Copy)]
struct Span {
    start: f64,
    length: f64,
}

impl StoredAxis {
    /// Returns the number of output pixels along this axis, without padding.
    fn count(&self) -> u32 {
        self.placement.content().len() as u32
    }

    /// Returns the range of decoded pixels that the output covers. If the decoder has downscaled a
    /// JPEG whose size is no multiple of the factor, the last pixel counts only as a fraction.
    fn span(&self) -> Span {
        let scale = self.placement.scale() / f64::from(self.reduction);
        let extent = f64::from(self.placement.source) / f64::from(self.reduction);
        let length = f64::from(self.count()) * scale;
        let start = self.placement.cropped() * scale;
        let start = if self.is_reversed { extent - start - length } else { start }.max(0.0);
        // Rounding errors can make the span overshoot the image.
        let mut length = length.min(extent - start);
        if start + length > extent {
            length = length.next_down();
        }
        Span { start, length }
    }

    /// Returns the decoded pixels that any filter reads to compute the output.
    fn needed(&self) -> Range<u32> {
        let Span { start, length } = self.span();
        let radius = FILTER_RADIUS_MAX * (length / f64::from(self.count())).max(1.0) + 1.0;
        let extent = self.placement.source.div_ceil(self.reduction);
        (start - radius) as u32..extent.min((start + length + radius).ceil() as u32)
    }

    fn taps(&self, stage: &Stage) -> Vec<Vec<Tap>> {
        let mut taps = taps(&self.placement, stage.filter, stage.enlarges());
        if self.is_reversed {
            let last = self.placement.source as usize - 1;
            taps.reverse();
            taps.iter_mut().flatten().for_each(|tap| tap.index = last - tap.index);
        }
        taps
    }
}

/// Returns the largest factor by which the decoder may downscale a JPEG before the resize of
/// `stage`: 1, 2, 4 or 8.
pub(crate) fn reduction_max(stage: &Stage) -> u32 {
    // The filters in `taps` depend on the positions of individual pixels, which DCT scaling loses.
    if convolution(stage.filter).is_none() {
        return 1;
    }
    let axes = [stage.rows, stage.columns];
    for reduction in [8_u32, 4, 2] {
        let has_enough_pixels = axes
            .iter()
            .all(|axis| f64::from(axis.source / reduction) >= REDUCING_GAP * axis.resized);
        if has_enough_pixels {
            return reduction;
        }
    }
    1
}

/// Returns the equivalent filter of `fast_image_resize`, or `None` if `filter` needs explicit
/// weights.
fn convolution(filter: Filter) -> Option<FilterType> {
    match filter {
        Filter::Bilinear => Some(FilterType::Bilinear),
        Filter::Hamming => Some(FilterType::Hamming),
        Filter::Bicubic => Some(FilterType::CatmullRom),
        Filter::Lanczos => Some(FilterType::Lanczos3),
        _ => None,
    }
}

impl Resampling {
    /// Maps `stage` to an image that is stored in `orientation`, and that the decoder has
    /// downscaled by `reduction`. `reduction` must not exceed [`reduction_max`].
    pub(crate) fn new(stage: Stage, orientation: Orientation, reduction: u32) -> Resampling {
        let (is_transposed, columns_reversed, rows_reversed) = decompose_orientation(orientation);
        let (columns, rows) = swap_if((stage.columns, stage.rows), is_transposed);
        Resampling {
            stage,
            orientation,
            columns: StoredAxis { placement: columns, is_reversed: columns_reversed, reduction },
            rows: StoredAxis { placement: rows, is_reversed: rows_reversed, reduction },
        }
    }

    /// Returns the columns and the rows that must be decoded.
    pub(crate) fn region_needed(&self) -> [Range<u32>; 2] {
        [self.columns.needed(), self.rows.needed()]
    }

    /// Resizes, crops and rotates `image`. The result is upright and has no padding yet.
    pub(crate) fn apply(
        &self,
        image: Cow<DynamicImage>,
        precision: Precision,
    ) -> Result<DynamicImage, ImageError> {
        let size = (self.columns.count(), self.rows.count());
        let mut content = if self.stage.resamples() {
            // Reserve memory for the intermediate image between the resizes of the two axes. For a
            // source of 1 x 65,535 pixels, it is far larger than both the source and the result.
            let area = |width: u32, height: u32| u64::from(width) * u64::from(height);
            let pixels = area(size.0, image.height().max(size.1)).max(area(image.width(), size.1));
            let _permit =
                check_size(size, pixels * u64::from(image.color().channel_count()), PIXELS_MAX)?;
            match convolution(self.stage.filter) {
                Some(filter) if precision == Precision::Fast => self.convolve(&image, filter)?,
                _ => self.apply_taps(&image),
            }
        } else if size == (image.width(), image.height()) {
            image.into_owned()
        } else {
            let range = |Span { start, length }| start as u32..(start + length) as u32;
            cut_out(&image, [range(self.columns.span()), range(self.rows.span())])
        };
        content.apply_orientation(self.orientation);
        Ok(content)
    }

    /// Returns which axis of the stored image is resized first.
    ///
    /// The order of the two axes affects the result: even rounding alone changes a confidence of
    /// ViT by 0.02. So the axes are resized in the order that they would have on the upright image.
    fn first_axis(&self) -> FirstAxis {
        let (is_transposed, ..) = decompose_orientation(self.orientation);
        match (self.stage.is_height_first, is_transposed) {
            (false, false) | (true, true) => FirstAxis::Horizontal,
            (true, false) | (false, true) => FirstAxis::Vertical,
        }
    }

    /// Resizes `image` with a filter of `fast_image_resize`, one axis at a time.
    fn convolve(
        &self,
        image: &DynamicImage,
        filter: FilterType,
    ) -> Result<DynamicImage, ImageError> {
        let axes = [self.columns, self.rows].map(|axis| {
            let Span { start, length } = axis.span();
            Axis { start, length, count: axis.count(), support: axis.needed() }
        });
        let pixels = dlc_resize::resize(&borrow(image), &axes, filter, self.first_axis());
        let pixels = pixels.map_err(|error| ImageError::ResizeFailed(error.to_string()))?;
        Ok(with_pixels(image, (self.columns.count(), self.rows.count()), pixels))
    }

    /// Resizes `image` with explicit weights, which is slower than [`Resampling::convolve`].
    fn apply_taps(&self, image: &DynamicImage) -> DynamicImage {
        assert_eq!(self.columns.reduction, 1, "taps refer to the pixels of the full image");
        let [columns, rows] = [self.columns, self.rows].map(|axis| axis.taps(&self.stage));
        let source = borrow(image);
        let pixels = if is_fixed_point(self.stage.filter) {
            dlc_resize::apply_taps_in_fixed_point(&source, &columns, &rows, self.first_axis())
        } else {
            dlc_resize::apply_taps(&source, &columns, &rows)
        };
        with_pixels(image, (self.columns.count(), self.rows.count()), pixels)
    }
}

/// Wraps the resampled `pixels` of `source`.
fn with_pixels(source: &DynamicImage, size: (u32, u32), pixels: Vec<u8>) -> DynamicImage {
    let content = from_pixels(source.color().channel_count(), size, pixels);
    content.expect("the buffer matches the dimensions")
}

fn borrow(image: &DynamicImage) -> dlc_resize::Image<'_> {
    dlc_resize::Image {
        pixels: image.as_bytes(),
        channels: image.color().channel_count(),
        size: Size { width: image.width(), height: image.height() },
    }
}

/// Returns a copy of the given columns and rows of `image`.
pub(crate) fn cut_out(image: &DynamicImage, [columns, rows]: [Range<u32>; 2]) -> DynamicImage {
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
