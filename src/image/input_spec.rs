//! The input of a model: the size of its tensor, and how an image is fitted into it.

use serde::{Deserialize, Serialize};

const SIDE_MAX: u32 = 4096;
/// Bounds memory use: a runner holds the tensors of several images, at 12 bytes per pixel.
const PIXELS_MAX: u32 = 2 << 20;

/// The shape of one input tensor, and how an image is resized to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InputSpec {
    /// 1 (grayscale) or 3 (RGB).
    pub channels: u32,
    /// Height in pixels. For [`Fit::Variable`], the shorter side.
    pub height: u32,
    /// Width in pixels. For [`Fit::Variable`], the limit of the longer side.
    pub width: u32,
    /// What happens to an image with another aspect ratio.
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
    /// Whether a half-pixel crop margin is rounded down, as Hugging Face does, rather than to
    /// even, as torchvision does.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rounds_down: bool,
    /// Whether the channel order is BGR. Its TOML key is `bgr`.
    #[serde(rename = "bgr", default, skip_serializing_if = "is_default")]
    pub is_bgr: bool,
}

/// How an image is fitted into the input tensor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Fit {
    /// It is resized as [`InputSpec::resize`] says, and its center is cropped.
    #[default]
    Crop,
    /// The whole image is centered on a gray background, as in YOLO.
    Letterbox,
    /// The tensor takes the aspect ratio of the image, as in DETR.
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

/// A resampling filter. All except [`Filter::Linear`] match the Pillow filter of the same name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Filter {
    /// Nearest neighbor.
    Nearest,
    /// Box filter (area average).
    Box,
    /// Triangle filter with antialiasing.
    #[default]
    Bilinear,
    /// Hamming-windowed sinc.
    Hamming,
    /// Catmull-Rom spline.
    Bicubic,
    /// Lanczos with three lobes.
    Lanczos,
    /// Interpolates between the four nearest pixels without antialiasing, which TensorFlow and
    /// OpenCV call bilinear.
    Linear,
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
        /// Its value.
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

    /// Returns the width and height to which an upright image of this width and height is resized,
    /// before it is cropped or padded.
    pub fn resized_size(&self, (width, height): (u32, u32)) -> (u32, u32) {
        let size = (width.max(1), height.max(1));
        match (self.fit, self.effective_resize()) {
            (Fit::Crop, Resize::Exact([height, width])) => (width, height),
            (Fit::Crop, Resize::Shorter(side)) => with_shorter_side(size, side),
            (Fit::Letterbox, _) => self.letterboxed_size(size),
            (Fit::Variable, _) => self.variable_size(size),
        }
    }

    /// Returns the width and height of the tensor for an upright image of this width and height.
    pub fn tensor_size(&self, image: (u32, u32)) -> (u32, u32) {
        match self.fit {
            Fit::Crop | Fit::Letterbox => (self.width, self.height),
            Fit::Variable => self.resized_size(image),
        }
    }

    /// Returns the width of the padding on the left of an image, and its height above the image.
    pub fn padding(&self, image: (u32, u32)) -> (u32, u32) {
        let (width, height) = self.resized_size(image);
        match self.fit {
            Fit::Letterbox => ((self.width - width) / 2, (self.height - height) / 2),
            Fit::Crop | Fit::Variable => (0, 0),
        }
    }

    /// Rounds as `LetterBox` in Ultralytics does.
    fn letterboxed_size(&self, (width, height): (u32, u32)) -> (u32, u32) {
        let ratio = |limit: u32, side: u32| f64::from(limit) / f64::from(side);
        let scale = ratio(self.width, width).min(ratio(self.height, height));
        let scaled = |side: u32| (f64::from(side) * scale).round_ties_even() as u32;
        (scaled(width).clamp(1, self.width), scaled(height).clamp(1, self.height))
    }

    /// Rounds as `get_size_with_aspect_ratio` in transformers does.
    fn variable_size(&self, (width, height): (u32, u32)) -> (u32, u32) {
        let shorter = f64::from(width.min(height));
        let longer = f64::from(width.max(height));
        let limit = f64::from(self.width);
        let mut exact = f64::from(self.height);
        if longer / shorter * exact > limit {
            exact = limit * shorter / longer;
        }
        let new_shorter = exact.round_ties_even();
        let new_longer = if new_shorter == shorter { longer } else { exact * longer / shorter };
        let multiple = self.multiple_of.unwrap_or(1);
        let round = |side: f64| (side.min(limit) as u32 / multiple).max(1) * multiple;
        if width < height {
            (round(new_shorter), round(new_longer))
        } else {
            (round(new_longer), round(new_shorter))
        }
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

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The longer side is rounded down, as in torchvision's `Resize`.
fn with_shorter_side((width, height): (u32, u32), side: u32) -> (u32, u32) {
    let scaled = |pixels: u32| {
        let scaled = u64::from(pixels) * u64::from(side) / u64::from(width.min(height));
        u32::try_from(scaled).unwrap_or(u32::MAX).max(1)
    };
    (scaled(width), scaled(height))
}
