//! The steps that bring an image to the size of a model's input, as the model's TOML manifest
//! describes them.
//!
//! Libraries agree on what a resize or a crop is, but not on how its sizes are rounded. A
//! difference of one pixel shifts the whole image, so each rounding is a setting. The Python module
//! `dlc_export.preprocessing` infers these settings from a model's own code, and has the same
//! arithmetic. All sizes are `[height, width]` in pixels.

use serde::{Deserialize, Serialize};

use crate::is_default;

/// Resizes an image, and then crops or pads it. Either part may be absent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Step {
    /// The resize, which is applied first.
    pub resize: Option<Scaling>,
    /// The crop or padding, which is applied after the resize.
    pub window: Option<Window>,
}

/// How the size of an image changes. A resize needs either `to`, or `closest`, or at least one of
/// `cover` and `within`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Scaling {
    /// Stretches the image to this size.
    pub to: Option<[u32; 2]>,
    /// Keeps the aspect ratio, and makes the image just cover this size.
    pub cover: Option<[u32; 2]>,
    /// Keeps the aspect ratio, and makes the image just fit this size. If `cover` is set too, the
    /// smaller scale wins.
    pub within: Option<[u32; 2]>,
    /// Keeps the aspect ratio, and scales the image to this height or to this width, whichever
    /// needs the factor closer to 1. The DPT depth models resize this way.
    #[serde(skip_serializing_if = "is_default")]
    pub closest: Option<[u32; 2]>,
    /// Whether an image keeps its size instead of being enlarged.
    #[serde(skip_serializing_if = "is_default")]
    pub only_shrinks: bool,
    /// The floating-point expression that computes each resized side.
    #[serde(skip_serializing_if = "is_default")]
    pub formula: Formula,
    /// If set, the side that determines the scale gets exactly its target length, without
    /// `formula`. The value says which side that is in a square image.
    pub exact_side: Option<Side>,
    /// How a resized side is rounded to whole pixels.
    pub rounding: Rounding,
    /// If set, both resized sides are rounded to a multiple of this many pixels.
    pub multiple_of: Option<u32>,
    /// How the sides are rounded to a multiple of `multiple_of`.
    #[serde(skip_serializing_if = "is_default")]
    pub multiple_rounding: Rounding,
    /// The resampling filter.
    pub filter: Filter,
    /// The filter that replaces `filter` if either side grows.
    pub enlarging_filter: Option<Filter>,
    /// Whether the width or the height is resized first.
    #[serde(skip_serializing_if = "is_default")]
    pub order: AxisOrder,
}

/// The order in which an antialiasing filter resizes the width and the height of an image. The
/// pixels are rounded to 8 bits after each axis, so the order changes the result slightly.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AxisOrder {
    /// The width is always resized first, as in PyTorch. Pillow 12 does the same, unless an image
    /// is more than 100 times as high as wide.
    #[default]
    WidthFirst,
    /// The height is resized first if it shrinks, and loses more than twice as many pixels as the
    /// width. Pillow does this from version 13 on.
    ByShape,
}

/// The floating-point expression for a new `side`, if a side of `reference` pixels becomes
/// `target`. The expressions differ where the exact result is on a rounding boundary, as it often
/// is for 4:3.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Formula {
    /// `side * target / reference`
    #[default]
    Exact,
    /// `side * (target / reference)`
    Scale,
    /// `side / (reference / target)`
    Ratio,
    /// `side / reference * target`
    Aspect,
    /// `target * (width / height)` for a width, and `target / (width / height)` for a height.
    WidthOverHeight,
    /// Resizes to cover the size `cover`, rounds, and then shrinks to fit the size `within`, as
    /// `max_size` does in torchvision.
    Twice,
    /// `get_size_with_aspect_ratio` of transformers: the shorter side is resized to `cover`, unless
    /// the longer side would exceed `within`. Both settings are taken to be squares.
    Detr,
}

/// One of the two sides of an image. Its value is its index in a size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Side {
    /// The number of rows.
    Height = 0,
    /// The number of columns.
    Width = 1,
}

/// How a number of pixels becomes a whole number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Rounding {
    /// Python's `int`.
    #[default]
    Down,
    /// Python's `round`: halves go to the even number.
    Even,
    /// `int(x + 0.5)`.
    HalfUp,
    /// `math.ceil`.
    Up,
    /// The fraction stays, as in Pillow's `ImageOps.fit`.
    None,
    /// `math.ceil(x) - 1`, the largest integer strictly below `x`. It turns `side / 2` into `(side
    /// - 1) // 2`.
    Below,
}

/// A resampling filter. The variants from `Nearest` to `Lanczos` are Pillow's filters, of which all
/// but `Nearest` antialias.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Filter {
    /// Takes the source pixel under the center of the output pixel.
    Nearest,
    /// Averages the source pixels whose centers the output pixel covers.
    Box,
    /// A triangle kernel, with antialiasing.
    #[default]
    Bilinear,
    /// A Hamming-windowed sinc.
    Hamming,
    /// A Catmull-Rom spline.
    Bicubic,
    /// Lanczos with three lobes.
    Lanczos,
    /// Interpolates between 2 x 2 pixels, like OpenCV, TensorFlow, and PyTorch without
    /// antialiasing.
    Linear,
    /// Interpolates between 4 x 4 pixels, like OpenCV, and PyTorch without antialiasing.
    Cubic,
    /// OpenCV's `INTER_LANCZOS4`, which interpolates between 8 x 8 pixels.
    Lanczos4,
    /// OpenCV's `INTER_AREA`.
    Area,
    /// Takes the source pixel under the top left corner of the output pixel.
    OpencvNearest,
    /// [`Filter::OpencvNearest`] in single precision, which decides some ties differently.
    TorchNearest,
    /// [`Filter::Nearest`] in single precision.
    TorchNearestExact,
}

/// A rectangle to which an image is cropped or padded. Parts of the image outside the rectangle are
/// cropped, and parts of the rectangle outside the image are padded.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Window {
    /// The size of the rectangle.
    pub size: Extent,
    /// Rounds the size. With [`Rounding::None`], both edges of a crop are rounded instead.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rounding: Rounding,
    /// The fractions of the cropped or padded margin that lie at the top and at the left. 0.5
    /// centers the window.
    #[serde(default = "center")]
    pub position: [f64; 2],
    /// How the top and left margins are rounded when the image is cropped.
    #[serde(default)]
    pub crop: Rounding,
    /// How the top and left margins are rounded when the image is padded.
    #[serde(default)]
    pub pad: Rounding,
    /// The red, green and blue of the padding, from 0 to 255. The values may be fractional, for a
    /// model that pads after it normalizes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub fill: [f32; 3],
    /// If set, the window starts half its length before the image's center, as in `side // 2 -
    /// length // 2`. This field then rounds the center, `crop` rounds the half length, and `pad`
    /// has no effect.
    #[serde(default, skip_serializing_if = "is_default")]
    pub center: Option<Rounding>,
    /// Where the rectangle ends. Only a size that is a fraction of the image can have this setting.
    #[serde(default, skip_serializing_if = "is_default")]
    pub end: WindowEnd,
}

/// How the bottom and the right edge of a [`Window`] are computed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WindowEnd {
    /// The crop ends at `start + length`.
    #[default]
    Length,
    /// The crop's end coordinate is rounded like its start coordinate, as in Pillow's `crop`. This
    /// applies only if `Window::center` is `None`.
    Rounded,
    /// The crop extends by the rounded half length on both sides of the center, which makes its
    /// length even. This applies only if `Window::center` is set.
    Symmetric,
    /// The crop ends at `start + length` or at the image's edge, whichever comes first, as a slice
    /// of an array does. This applies only if `Window::center` is set.
    Clipped,
}

fn center() -> [f64; 2] {
    [0.5; 2]
}

/// The size of a [`Window`].
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Extent {
    /// A fixed size.
    Pixels([u32; 2]),
    /// A square whose side is this fraction of the image's shorter side.
    Shorter(f64),
    /// A square whose side is this fraction of the image's longer side.
    Longer(f64),
    /// A rectangle whose width and height are this fraction of the image's width and height.
    Each(f64),
    /// Each side is rounded up to a multiple of this stride.
    MultipleOf(u32),
}

impl Rounding {
    fn apply(self, pixels: f64) -> f64 {
        match self {
            Rounding::Down => pixels.floor(),
            Rounding::Even => pixels.round_ties_even(),
            Rounding::HalfUp => (pixels + 0.5).floor(),
            Rounding::Up => pixels.ceil(),
            Rounding::None => pixels,
            Rounding::Below => pixels.ceil() - 1.0,
        }
    }
}

/// A scale factor, kept as a fraction: the side on `axis` goes from `reference` to `target` pixels.
#[derive(Clone, Copy)]
struct Factor {
    axis: usize,
    target: f64,
    reference: f64,
}

impl Factor {
    /// Returns the two factors that bring the height and the width to `target`, smaller factor
    /// first.
    fn ascending(size: [f64; 2], target: [u32; 2]) -> [Factor; 2] {
        let mut factors = Factor::of_each_side(size, target);
        factors.sort_by(|a, b| a.value().total_cmp(&b.value()));
        factors
    }

    /// Returns the factor of the side that must change less to reach `target`. The height wins a
    /// tie.
    fn closest(size: [f64; 2], target: [u32; 2]) -> Factor {
        let [height, width] = Factor::of_each_side(size, target);
        if (1.0 - width.value()).abs() < (1.0 - height.value()).abs() { width } else { height }
    }

    fn of_each_side(size: [f64; 2], target: [u32; 2]) -> [Factor; 2] {
        [0, 1].map(|axis| Factor { axis, target: target[axis].into(), reference: size[axis] })
    }

    fn value(self) -> f64 {
        self.target / self.reference
    }
}

impl Scaling {
    /// Returns the new size of an image. The sides are whole numbers, except for
    /// [`Rounding::None`].
    pub(crate) fn apply(&self, size: [f64; 2]) -> [f64; 2] {
        let scaled = match (self.to, self.formula, self.cover, self.within) {
            (Some(to), ..) => to.map(f64::from),
            (_, Formula::Detr, Some([shorter, _]), Some([longer, _])) => {
                detr_size(size, shorter.into(), longer.into())
            }
            (_, Formula::Twice, Some(_), Some(_)) => {
                let covering = Scaling { within: None, ..*self }.keep_aspect_ratio(size);
                Scaling { cover: None, only_shrinks: true, ..*self }.keep_aspect_ratio(covering)
            }
            _ => self.keep_aspect_ratio(size),
        };
        match self.multiple_of.map(f64::from) {
            Some(multiple) => {
                scaled.map(|side| self.multiple_rounding.apply(side / multiple).max(1.0) * multiple)
            }
            None => scaled.map(|side| side.max(1.0)),
        }
    }

    /// Scales both sides of `size` by the one factor that `cover`, `within` or `closest`
    /// determines.
    fn keep_aspect_ratio(&self, size: [f64; 2]) -> [f64; 2] {
        let cover = self.cover.map(|target| Factor::ascending(size, target)[1]);
        let within = self.within.map(|target| Factor::ascending(size, target)[0]);
        let factor = cover.into_iter().chain(within).min_by(|a, b| a.value().total_cmp(&b.value()));
        let factor = factor.or(self.closest.map(|target| Factor::closest(size, target)));
        let Some(factor) = factor.filter(|factor| !self.only_shrinks || factor.value() < 1.0)
        else {
            return size;
        };
        let Factor { target, reference, .. } = factor;
        let exact_axis = self
            .exact_side
            .map(|side| if size[0] == size[1] { side as usize } else { factor.axis });
        let scale = |axis: usize| match self.formula {
            _ if exact_axis == Some(axis) => target,
            Formula::Exact | Formula::Twice | Formula::Detr => size[axis] * target / reference,
            Formula::Scale => size[axis] * (target / reference),
            Formula::Ratio => size[axis] / (reference / target),
            // This computes the height when the width determines the scale.
            Formula::WidthOverHeight if axis < factor.axis => target / (reference / size[axis]),
            Formula::Aspect | Formula::WidthOverHeight => size[axis] / reference * target,
        };
        [0, 1].map(|axis| self.rounding.apply(scale(axis)))
    }
}

/// Returns the size that `get_size_with_aspect_ratio` of transformers computes: the shorter side
/// becomes `shorter_target`, unless the longer side would exceed `limit`.
fn detr_size([height, width]: [f64; 2], shorter_target: f64, limit: f64) -> [f64; 2] {
    let shorter = width.min(height);
    let longer = width.max(height);
    let mut exact = shorter_target;
    if longer / shorter * exact > limit {
        exact = limit * shorter / longer;
    }
    let new_shorter = exact.round_ties_even();
    let new_longer = if new_shorter == shorter { longer } else { exact * longer / shorter };
    let new_longer = new_longer.floor();
    if width < height { [new_longer, new_shorter] } else { [new_shorter, new_longer] }
}

impl Window {
    /// Returns a centered window whose margins are rounded down, and whose padding is black.
    pub fn centered(size: Extent) -> Window {
        let rounding = Rounding::Down;
        Window {
            size,
            rounding,
            position: center(),
            crop: rounding,
            pad: rounding,
            fill: [0.0; 3],
            center: None,
            end: WindowEnd::Length,
        }
    }

    /// Returns the start and the length of the window along one `axis` of an image of `size`. A
    /// negative start means padding before the image.
    pub(crate) fn apply(&self, size: [f64; 2], axis: usize) -> (f64, f64) {
        let side = size[axis];
        let length = self.rounding.apply(match self.size {
            Extent::Pixels(pixels) => pixels[axis].into(),
            Extent::Shorter(fraction) => fraction * size[0].min(size[1]),
            Extent::Longer(fraction) => fraction * size[0].max(size[1]),
            Extent::Each(fraction) => fraction * side,
            Extent::MultipleOf(stride) => (side / f64::from(stride)).ceil() * f64::from(stride),
        });
        let length = length.max(1.0);
        if let Some(rounding) = self.center {
            return self.around_center(rounding, side, length.floor(), axis);
        }
        let margin = (side - length).abs() * self.position[axis];
        if length > side {
            return (-self.pad.apply(margin).floor(), length.floor());
        }
        let start = self.crop.apply(margin);
        if self.rounding == Rounding::None || self.end == WindowEnd::Rounded {
            return (start, (self.crop.apply(margin + length) - start).round().max(1.0));
        }
        (start, length)
    }

    /// Returns the start and the length of a window that is placed relative to the image's center,
    /// which is rounded with `rounding`.
    fn around_center(&self, rounding: Rounding, side: f64, length: f64, axis: usize) -> (f64, f64) {
        let center = rounding.apply(side * self.position[axis]);
        let half = self.crop.apply(length * self.position[axis]);
        let start = (center - half).floor().min(side.floor() - 1.0);
        let length = match self.end {
            WindowEnd::Length | WindowEnd::Rounded => length,
            WindowEnd::Symmetric => 2.0 * half,
            WindowEnd::Clipped => length.min(side - start),
        };
        (start, length.floor().max(1.0))
    }
}
