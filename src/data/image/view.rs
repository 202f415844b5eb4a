//! Resizes, crops and pads a decoded image, or a region of it, to a model's input.
//!
//! The EXIF orientation is applied first, then the treatment of transparency and palettes, and then
//! the stages of the image's [`Plan`].

use std::borrow::Cow;

use image::DynamicImage;
use image::metadata::Orientation;

use crate::error::ImageError;
use crate::geometry::{Geometry, decompose_orientation, swap_if};
use crate::input_image::{InputImage, Layout, Padding, Samples};
use crate::input_spec::InputSpec;
use crate::limits::{PIXELS_MAX, TILED_PIXELS_MAX, check_memory, check_size};
use crate::modes::{Mode, Treatment, premultiply, unpremultiply};
use crate::pixels::{DecodedImage, from_pixels};
use crate::plan::{Plan, Stage};
use crate::resample::{Precision, Resampling, cut_out};
use crate::steps::Filter;

/// A region of an image, after it has been resized, cropped and padded to a model's input.
#[derive(Clone, Debug, PartialEq)]
pub struct View {
    /// The pixels, at the size of the model's input.
    pub image: InputImage<'static>,
    /// The position and size of the region in the original image.
    pub geometry: Geometry,
}

impl DecodedImage {
    /// Returns the region that is the whole image.
    pub fn geometry(&self) -> Geometry {
        let (transposed, ..) = decompose_orientation(self.orientation);
        let (width, height) = swap_if(self.original_size, transposed);
        Geometry::new(width, height)
    }

    /// Resizes, crops and pads `region` for the model input `input`, as if the region were an image
    /// of its own.
    ///
    /// # Errors
    ///
    /// Fails if the region is empty, or is not within the image.
    pub fn view(&self, region: Geometry, input: &InputSpec) -> Result<View, ImageError> {
        let stored = region.as_stored(self.original_size, self.orientation);
        let stored = stored.ok_or(ImageError::InvalidRegion)?;
        if region == self.geometry() {
            return self.fit(Cow::Borrowed(&self.image), region, input);
        }
        let pixels = u64::from(region.width) * u64::from(region.height);
        let bytes = pixels * u64::from(self.image.color().channel_count());
        let _permit = check_size(region.size(), bytes, TILED_PIXELS_MAX)?;
        // Copy the region first, so that the filter cannot blend in the pixels around it.
        self.fit(Cow::Owned(cut_out(&self.image, stored)), region, input)
    }

    /// Fits the whole image to `input`, without copying it. This also works for a JPEG that was
    /// decoded only at the scale and in the region that `input` needs.
    pub(crate) fn into_view(mut self, input: &InputSpec) -> Result<View, ImageError> {
        let image = std::mem::take(&mut self.image);
        self.fit(Cow::Owned(image), self.geometry(), input)
    }

    /// Applies the steps of `input` to `image`, which holds the pixels of the region `geometry` in
    /// their stored orientation.
    fn fit(
        &self,
        mut image: Cow<DynamicImage>,
        geometry: Geometry,
        input: &InputSpec,
    ) -> Result<View, ImageError> {
        let plan = Plan::checked(input, geometry.size())?;
        let treatment = input.modes.treatment(self.mode);
        // A tile of a good image may well have one color.
        if self.mode != Mode::Opaque && geometry == self.geometry() && treatment.erases(&image) {
            return Err(ImageError::OnlyAlpha);
        }
        // Transparency and palettes affect the resize only if the model converts to RGB afterwards.
        let resized_mode =
            if treatment == Treatment::ResizeFirst { self.mode } else { Mode::Opaque };
        if treatment.changes(&image) {
            if let Cow::Borrowed(original) = image {
                check_memory(original.as_bytes().len() as u64)?;
            }
            image = Cow::Owned(treatment.apply(image.into_owned()));
        }
        let mut orientation = self.orientation;
        let mut reduction = self.reduction();
        let mut permits = Vec::new();
        // A step may pad the whole image before it is resized, so a stage of an image that is
        // already above the usual pixel limit needs the higher limit.
        let is_huge = u64::from(image.width()) * u64::from(image.height()) > PIXELS_MAX;
        let pixels_max = if is_huge { TILED_PIXELS_MAX } else { PIXELS_MAX };
        for stage in &plan.stages {
            let (width, height) = stage.size();
            let bytes = 4 * u64::from(width) * u64::from(height);
            permits.push(check_size(stage.size(), bytes, pixels_max)?);
            let content = resample(image, resized_mode, *stage, orientation, reduction)?;
            image = Cow::Owned(pad(content, stage));
            // The first stage has made the image upright, and has accounted for DCT scaling.
            orientation = Orientation::NoTransforms;
            reduction = 1;
        }
        let layout = Layout {
            height: image.height(),
            width: image.width(),
            samples: Samples::Pixels(image.color().channel_count()),
            padding: plan.padding(),
        };
        let image = InputImage { layout, bytes: image.into_owned().into_bytes().into() };
        Ok(View { image, geometry })
    }
}

/// Resizes and crops `image` for one preprocessing step, as Pillow does for an image of this
/// `mode`. The result is upright and has no padding yet.
fn resample(
    mut image: Cow<DynamicImage>,
    mode: Mode,
    mut stage: Stage,
    orientation: Orientation,
    reduction: u32,
) -> Result<DynamicImage, ImageError> {
    if matches!(mode, Mode::Palette | Mode::PaletteKey | Mode::Bilevel) {
        stage.filter = Filter::Nearest;
    }
    let resampling = Resampling::new(stage, orientation, reduction);
    if mode == Mode::Opaque || stage.filter == Filter::Nearest || !stage.resamples() {
        return resampling.apply(image, Precision::Fast);
    }
    premultiply(image.to_mut());
    // In a nearly transparent pixel, the division by alpha magnifies a rounding error up to 255
    // times.
    let mut content = resampling.apply(image, Precision::Exact)?;
    unpremultiply(&mut content);
    Ok(content)
}

/// Surrounds the resized and cropped image with the padding that `stage` specifies.
fn pad(mut content: DynamicImage, stage: &Stage) -> DynamicImage {
    let padding = stage.padding();
    if padding == Padding::default() {
        return content;
    }
    let [red, green, blue] = stage.fill.map(|level| level.round() as u8);
    // A grayscale image cannot hold colored padding.
    if !content.color().has_color() && [green, blue] != [red; 2] {
        content = content.into_rgb8().into();
    }
    let channels = content.color().channel_count();
    let bytes = |pixels: u32| pixels as usize * usize::from(channels);
    let (width, height) = stage.size();
    let mut pixels =
        [red, green, blue, u8::MAX][..bytes(1)].repeat(width as usize * height as usize);
    let targets = pixels.chunks_exact_mut(bytes(width)).skip(padding.top as usize);
    for (target, row) in targets.zip(content.as_bytes().chunks_exact(bytes(content.width()))) {
        target[bytes(padding.left)..][..row.len()].copy_from_slice(row);
    }
    from_pixels(channels, (width, height), pixels).expect("the buffer matches the dimensions")
}
