//! The input of a model: the size of its tensor, and how an image is fitted into it.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use crate::is_default;
use crate::modes::Modes;
use crate::steps::{Extent, Filter, Formula, Rounding, Scaling, Step, Window, WindowEnd};

/// Maximum height or width of an input tensor, and of any size in its resize, crop and pad steps.
const SIDE_MAX: u32 = 4096;
/// Maximum number of pixels in an input tensor. The process that runs the model holds the tensors
/// of several images, at 12 bytes per pixel.
const PIXELS_MAX: u32 = 2 << 20;

const STEPS_MAX: usize = 4;
/// The gray with which YOLO pads its input.
const LETTERBOX_GRAY: f32 = 114.0;

/// The shape of one input tensor, and how an image is brought to it.
///
/// The fields from `fit` to `rounds_down` are a short form of the usual `steps`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InputSpec {
    /// 1 (grayscale) or 3 (RGB).
    pub channels: u32,
    /// Height in pixels. If the size varies, the height of the largest tensor in landscape format.
    pub height: u32,
    /// Width in pixels. If the size varies, the width of the largest tensor in landscape format.
    pub width: u32,
    /// How an image whose aspect ratio differs from the tensor's is fitted into the tensor.
    #[serde(default, skip_serializing_if = "is_default")]
    pub fit: Fit,
    /// For [`Fit::Variable`]: both sides are rounded down to a multiple of this.
    pub multiple_of: Option<u32>,
    /// For [`Fit::Crop`]: the size before cropping. By default, the shorter side is resized to
    /// `max(height, width)`.
    pub resize: Option<Resize>,
    /// The resampling filter.
    #[serde(default, skip_serializing_if = "is_default")]
    pub filter: Filter,
    /// Whether the offset of a center crop, if it falls on half a pixel, is rounded down, as
    /// Hugging Face does, rather than to even, as torchvision does.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rounds_down: bool,
    /// Whether the channel order is BGR. Its TOML key is `bgr`.
    #[serde(rename = "bgr", default, skip_serializing_if = "is_default")]
    pub is_bgr: bool,
    /// The weights of red, green and blue for a conversion to grayscale, whose result fills all
    /// channels. A single-channel input uses the weights of ITU-R BT.601 by default.
    #[serde(default, skip_serializing_if = "is_default")]
    pub gray: Option<[f32; 3]>,
    /// Whether a JPEG is never decoded at a reduced scale. Its TOML key is `full_decode`.
    #[serde(rename = "full_decode", default, skip_serializing_if = "is_default")]
    pub is_full_decode: bool,
    /// Whether a JPEG is decoded only at the scale that the model needs, unless `is_full_decode`
    /// forbids that. Otherwise only a JPEG above the limit of pixels is reduced. A job sets this.
    #[serde(default, skip_serializing_if = "is_default")]
    pub prefers_reduced_scale: bool,
    /// How images with transparency or a palette are converted to RGB.
    #[serde(default, skip_serializing_if = "is_default")]
    pub modes: Modes,
    /// Explicit resize, crop and pad steps. If not empty, they replace the fields from `fit` to
    /// `rounds_down`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub steps: Vec<Step>,
}

/// How an image is fitted into the input tensor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Fit {
    /// The image is resized as [`InputSpec::resize`] says, and its center is cropped.
    #[default]
    Crop,
    /// The whole image is centered on a gray background, as in YOLO.
    Letterbox,
    /// The shorter side becomes `height`, unless the longer side would exceed `width`, as in DETR.
    Variable,
}

/// The size to which an image is resized before cropping, in pixels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Resize {
    /// Resizes the shorter side to this length, preserving the aspect ratio.
    Shorter(u32),
    /// Resizes to `[height, width]`, ignoring the aspect ratio.
    Exact([u32; 2]),
}

/// What is wrong with an [`InputSpec`].
#[derive(Debug, thiserror::Error)]
pub enum InputSpecError {
    /// This number of channels is unsupported.
    #[error("channels = {0}: use 1 (grayscale) or 3 (RGB)")]
    Channels(u32),
    /// A side of the input is out of range.
    #[error("{side} = {pixels}: use 1 to {max} pixels")]
    Side {
        /// `height` or `width`.
        side: &'static str,
        /// The length of the side in pixels.
        pixels: u32,
        /// The largest valid value.
        max: u32,
    },
    /// The input is too large.
    #[error("{width} x {height}: use at most 2 megapixels")]
    TooManyPixels {
        /// Width in pixels.
        width: u32,
        /// Height in pixels.
        height: u32,
    },
    /// The size before cropping is out of range.
    #[error(
        "resize = {resize}: use {min} to {max}, so that the crop fits within the resized image"
    )]
    Resize {
        /// The size in pixels.
        resize: u32,
        /// The smallest valid value.
        min: u32,
        /// The largest valid value.
        max: u32,
    },
    /// The settings of the input contradict each other.
    #[error(
        "`resize` needs fit = \"crop\", `multiple_of` needs fit = \"variable\", and that needs \
         1 <= multiple_of <= height <= width"
    )]
    Fit,
    /// The resize, crop and pad steps are invalid. The text states the requirement that they
    /// violate.
    #[error("the steps need {0}")]
    Steps(&'static str),
    /// The weights of the grayscale conversion are invalid.
    #[error("`gray` needs three weights from 0 to 1 whose sum is 1")]
    Gray,
}

impl InputSpec {
    /// Returns the maximum number of elements in one input tensor.
    pub fn len(&self) -> usize {
        self.channels as usize * self.height as usize * self.width as usize
    }

    /// Returns whether any dimension is zero.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the `resize` field, or its default.
    pub fn effective_resize(&self) -> Resize {
        let default = Resize::Shorter(self.height.max(self.width));
        self.resize.unwrap_or(default)
    }

    /// Returns the resize, crop and pad steps: the field `steps` or, if that is empty, the step
    /// that the fields from `fit` to `rounds_down` describe.
    pub fn steps(&self) -> Cow<'_, [Step]> {
        if !self.steps.is_empty() {
            return self.steps[..].into();
        }
        let size = [self.height, self.width];
        let mut scaling = Scaling { filter: self.filter, ..Scaling::default() };
        let mut window = Window::centered(Extent::Pixels(size));
        match (self.fit, self.effective_resize()) {
            (Fit::Crop, Resize::Exact(sides)) => scaling.to = Some(sides),
            (Fit::Crop, Resize::Shorter(side)) => scaling.cover = Some([side; 2]),
            (Fit::Letterbox, _) => {
                scaling.within = Some(size);
                scaling.formula = Formula::Scale;
                scaling.rounding = Rounding::Even;
                window.fill = [LETTERBOX_GRAY; 3];
            }
            (Fit::Variable, _) => {
                scaling.cover = Some([self.height; 2]);
                scaling.within = Some([self.width; 2]);
                scaling.formula = Formula::Detr;
                scaling.multiple_of = self.multiple_of;
                return vec![Step { resize: Some(scaling), window: None }].into();
            }
        }
        window.crop = if self.rounds_down { Rounding::Down } else { Rounding::Even };
        vec![Step { resize: Some(scaling), window: Some(window) }].into()
    }

    /// Returns a copy that uses `steps`, with the fields from `fit` to `rounds_down` reset.
    pub fn with_steps(&self, steps: Vec<Step>) -> InputSpec {
        let InputSpec { channels, height, width, is_bgr, gray, is_full_decode, modes, .. } = *self;
        let short_form = InputSpec::default();
        InputSpec {
            channels,
            height,
            width,
            is_bgr,
            gray,
            is_full_decode,
            prefers_reduced_scale: self.prefers_reduced_scale,
            modes,
            steps,
            ..short_form
        }
    }

    /// Returns whether the size of the tensor depends on the image.
    pub fn has_variable_size(&self) -> bool {
        self.fixed_size().is_none()
    }

    /// Returns the `[height, width]` that the last step always produces, or `None` if the size
    /// varies.
    fn fixed_size(&self) -> Option<[u32; 2]> {
        match *self.steps().last()? {
            Step { window: Some(Window { size: Extent::Pixels(size), .. }), .. } => Some(size),
            Step { window: None, resize: Some(scaling) } => scaling.to,
            _ => None,
        }
    }

    /// Returns whether JPEGs should be decoded with TensorFlow's settings, as for a Keras model.
    /// Such a model is recognized by its resizing: among the models without explicit `steps`, only
    /// Keras models stretch or crop without antialiasing.
    pub(crate) fn is_from_tensorflow(&self) -> bool {
        self.filter == Filter::Linear && self.fit == Fit::Crop
    }

    /// Validates settings that come from a file.
    ///
    /// # Errors
    ///
    /// A value is out of range, or the settings contradict each other.
    pub fn check(&self) -> Result<(), InputSpecError> {
        let InputSpec { channels, height, width, .. } = *self;
        if channels != 1 && channels != 3 {
            return Err(InputSpecError::Channels(channels));
        }
        for (side, pixels) in [("height", height), ("width", width)] {
            if !(1..=SIDE_MAX).contains(&pixels) {
                return Err(InputSpecError::Side { side, pixels, max: SIDE_MAX });
            }
        }
        if height * width > PIXELS_MAX {
            return Err(InputSpecError::TooManyPixels { width, height });
        }
        if let Some(weights) = self.gray {
            let is_valid = weights.iter().all(|weight| *weight >= 0.0)
                && (weights.iter().sum::<f32>() - 1.0).abs() < 1e-3;
            if !is_valid {
                return Err(InputSpecError::Gray);
            }
        }
        if !self.steps.is_empty() {
            return self.check_steps().map_err(InputSpecError::Steps);
        }
        match (self.fit, self.resize, self.multiple_of) {
            (Fit::Crop, _, None) => self.check_resize(),
            (Fit::Letterbox, None, None) => Ok(()),
            (Fit::Variable, None, multiple)
                if (1..=height).contains(&multiple.unwrap_or(1)) && height <= width =>
            {
                Ok(())
            }
            _ => Err(InputSpecError::Fit),
        }
    }

    fn check_steps(&self) -> Result<(), &'static str> {
        if self.steps.len() > STEPS_MAX {
            return Err("to be at most 4");
        }
        if *self != self.with_steps(self.steps.clone()) {
            return Err("no `fit`, `resize`, `filter`, `multiple_of` or `rounds_down` beside them");
        }
        for step in &self.steps {
            if let Some(scaling) = &step.resize {
                check_scaling(scaling)?;
            }
            if let Some(window) = &step.window {
                check_window(window)?;
            }
        }
        if self.fixed_size().is_some_and(|size| size != [self.height, self.width]) {
            return Err("to end with the `height` and the `width` of the input");
        }
        Ok(())
    }

    fn check_resize(&self) -> Result<(), InputSpecError> {
        let sides = match self.effective_resize() {
            Resize::Shorter(side) => [side; 2],
            Resize::Exact(sides) => sides,
        };
        for (resize, min) in sides.into_iter().zip([self.height, self.width]) {
            if !(min..=SIDE_MAX).contains(&resize) {
                return Err(InputSpecError::Resize { resize, min, max: SIDE_MAX });
            }
        }
        Ok(())
    }
}

fn check_sides<'a>(mut sides: impl Iterator<Item = &'a u32>) -> Result<(), &'static str> {
    if sides.all(|side| (1..=SIDE_MAX).contains(side)) {
        Ok(())
    } else {
        Err("sizes of 1 to 4,096 pixels")
    }
}

fn check_scaling(scaling: &Scaling) -> Result<(), &'static str> {
    let Scaling { to, cover, within, closest, multiple_of, .. } = scaling;
    if [*to, cover.or(*within), *closest].iter().flatten().count() != 1 {
        return Err("either `to` in a resize, or `closest`, or `cover` or `within`");
    }
    if to.is_some() && multiple_of.is_some() {
        return Err("no `multiple_of` beside `to`");
    }
    check_sides([to, cover, within, closest].into_iter().flatten().flatten().chain(multiple_of))
}

fn check_window(window: &Window) -> Result<(), &'static str> {
    if !window.position.iter().all(|share| (0.0..=1.0).contains(share)) {
        return Err("a `position` from 0 to 1");
    }
    if !window.fill.iter().all(|level| level.is_finite()) {
        return Err("a finite `fill`");
    }
    match window.size {
        Extent::Pixels(_) | Extent::MultipleOf(_) if window.rounding != Rounding::Down => {
            Err("no `rounding` for a window of whole pixels")
        }
        Extent::Pixels(_) | Extent::MultipleOf(_) if window.end != WindowEnd::Length => {
            Err("no `end` for a window of whole pixels")
        }
        Extent::Pixels(size) => check_sides(size.iter()),
        Extent::MultipleOf(stride) => check_sides([stride].iter()),
        Extent::Shorter(fraction) | Extent::Longer(fraction) | Extent::Each(fraction) => {
            if (0.01..=4.0).contains(&fraction) { Ok(()) } else { Err("fractions of 0.01 to 4") }
        }
    }
}
