//! How an image is resized, cropped and padded to a model's input tensor. A height or width that is
//! fixed in the ONNX graph overrides the configured one.

use dlc_image::{Extent, Formula, Modes, Plan, Rounding, Scaling, Step, Window};
use dlc_model::manifest::{Filter, Fit, InputSpec, Resize};

use super::colors::Colors;

/// The largest tensor of an image that is not resized, as in `dlc_export.preprocessing`.
const UNRESIZED_SIDES: [u32; 2] = [1024, 2048];
/// The largest aspect ratio that a tensor may have if its resize does not limit the longer side.
const ASPECT_RATIO_MAX: u32 = 8;
const SIDE_MAX: u32 = 4096;
/// The widths and heights of the images on which two layouts are compared.
const TEST_SIZES: [(u32, u32); 3] = [(900, 900), (1200, 800), (700, 1000)];

/// The height and width of a graph's input, with `None` for a dynamic side.
pub(super) type GraphSides = [Option<u32>; 2];

/// The color of the padding that the last step of a [`Layout`] adds.
#[derive(Clone, Copy)]
pub(super) enum Fill {
    /// The color that the step has.
    Own,
    /// The color that becomes 0, as if the image was padded after its normalization.
    Mean,
    /// The nearest 8-bit color to [`Fill::Mean`].
    RoundedMean,
}

/// The size of a model's input tensor, and how an image is brought to it.
#[derive(Clone)]
pub(super) struct Layout {
    /// The geometry. It has the short form, without `steps`, wherever that suffices.
    input: InputSpec,
    filter: Filter,
    fill: Fill,
    /// The `[height, width]` that the settings ask for, or `None` if that depends on the image.
    configured: Option<[u32; 2]>,
}

impl Layout {
    fn new(input: InputSpec, configured: Option<[u32; 2]>) -> Layout {
        Layout { input, filter: Filter::default(), fill: Fill::Own, configured }
    }

    /// Returns a layout that resizes an image, and crops it to the `configured` height and width.
    /// If the ONNX graph fixes another input size, the crop has that size, and `resize` is scaled
    /// in proportion.
    pub(super) fn crop(resize: Resize, configured: [u32; 2], graph: GraphSides) -> Layout {
        let stretched = Layout::stretch(configured, graph);
        let scale =
            f64::from(stretched.longer_side()) / f64::from(configured[0].max(configured[1]));
        let scaled = |side: u32| (f64::from(side) * scale).round() as u32;
        let resize = match resize {
            Resize::Shorter(side) => Resize::Shorter(scaled(side)),
            Resize::Exact(sides) if sides == configured => return stretched,
            Resize::Exact(sides) => Resize::Exact(sides.map(scaled)),
        };
        stretched.with_resize(resize)
    }

    /// Resizes an image to the graph's sides, or else to the `configured` sides, without a crop.
    pub(super) fn stretch(configured: [u32; 2], graph: GraphSides) -> Layout {
        let [height, width] =
            [graph[0].unwrap_or(configured[0]), graph[1].unwrap_or(configured[1])];
        // The crop removes nothing, because the resized image already has the tensor's size.
        let resize = Some(Resize::Exact([height, width]));
        Layout::new(InputSpec { height, width, resize, ..InputSpec::default() }, Some(configured))
    }

    /// Stretches an image to the only `sides` that the graph accepts, although the size of the
    /// processor's output depends on the image.
    pub(super) fn forced(sides: [u32; 2]) -> Layout {
        Layout { configured: None, ..Layout::stretch(sides, [None; 2]) }
    }

    /// Resizes the shorter side to `height`, unless the longer side would exceed `width`.
    pub(super) fn bounded([height, width]: [u32; 2], multiple_of: Option<u32>) -> Layout {
        let fit = Fit::Variable;
        Layout::new(InputSpec { height, width, fit, multiple_of, ..InputSpec::default() }, None)
    }

    /// Resizes the shorter side to `side`, without a crop.
    pub(super) fn covering(side: u32) -> Layout {
        Layout::of_step(Some(Scaling { cover: Some([side; 2]), ..Scaling::default() }), None)
    }

    /// Makes an image just fit into `sides`, as `max_height` and `max_width` do in `transformers`.
    pub(super) fn within(sides: [u32; 2], crop: Option<[u32; 2]>) -> Layout {
        let scaling =
            Scaling { within: Some(sides), formula: Formula::Scale, ..Scaling::default() };
        Layout::of_step(Some(scaling), crop)
    }

    /// Returns a layout with an optional resize, and then an optional center crop that pads a
    /// smaller image with black.
    pub(super) fn of_step(resize: Option<Scaling>, crop: Option<[u32; 2]>) -> Layout {
        let window = crop.map(|sides| Window {
            crop: Rounding::Even,
            ..Window::centered(Extent::Pixels(sides))
        });
        let [height, width] = crop.or(resize.map(largest_sides)).unwrap_or(UNRESIZED_SIDES);
        let steps = vec![Step { resize, window }];
        Layout::new(InputSpec { height, width, steps, ..InputSpec::default() }, crop)
    }

    pub(super) fn with_resize(mut self, resize: Resize) -> Layout {
        self.input.resize = Some(resize);
        self
    }

    /// Switches to a resize that keeps the aspect ratio, such that the crop's longer side is
    /// `fraction` of the resized image's shorter side.
    pub(super) fn with_crop_fraction(self, fraction: f64) -> Layout {
        let side = enlarge(self.longer_side(), fraction);
        self.with_resize(Resize::Shorter(side))
    }

    pub(super) fn with_filter(self, filter: Filter) -> Layout {
        Layout { filter, ..self }
    }

    pub(super) fn with_fill(self, fill: Fill) -> Layout {
        Layout { fill, ..self }
    }

    /// Rounds the margin of a center crop down, as Hugging Face does.
    pub(super) fn rounding_down(mut self) -> Layout {
        self.input.rounds_down = self.input.resize.is_some();
        let windows = self.input.steps.iter_mut().filter_map(|step| step.window.as_mut());
        windows.for_each(|window| window.crop = Rounding::Down);
        self
    }

    /// Returns whether [`Layout::rounding_down`] would change nothing.
    pub(super) fn rounds_down(&self) -> bool {
        self.clone().rounding_down().input == self.input
    }

    /// Switches to fitting the whole image into the tensor, on gray.
    pub(super) fn letterboxed(mut self) -> Layout {
        self.input.fit = Fit::Letterbox;
        self.input.resize = None;
        self
    }

    /// Composites an image onto the center of a white square before it is resized.
    pub(super) fn after_white_square(mut self) -> Layout {
        let window = Window { fill: [255.0; 3], ..Window::centered(Extent::Longer(1.0)) };
        let square = Step { resize: None, window: Some(window) };
        self.input =
            self.input.with_steps(vec![square, Step { resize: self.scaling(), window: None }]);
        self.input.modes = Modes::ON_WHITE;
        self
    }

    /// Appends a `window` that pads the normalized image with 0.
    pub(super) fn padded(mut self, mut window: Window) -> Layout {
        let is_fixed = !self.input.has_variable_size();
        let sides = match window.size {
            Extent::Pixels(sides) => sides,
            Extent::MultipleOf(stride) => {
                self.sides().map(|side| side.checked_next_multiple_of(stride).unwrap_or(u32::MAX))
            }
            _ => self.sides(),
        };
        if is_fixed {
            window.size = Extent::Pixels(sides);
        }
        let mut steps = self.input.steps().into_owned();
        match steps.last_mut() {
            Some(last) if last.window.is_none() => last.window = Some(window),
            _ => steps.push(Step { resize: None, window: Some(window) }),
        }
        [self.input.height, self.input.width] = sides;
        let input = self.input.with_steps(steps);
        let configured = (!input.has_variable_size()).then_some(sides);
        Layout { input, configured, fill: Fill::Mean, ..self }
    }

    /// Returns the tensor's `[height, width]`, or the largest tensor's sides if the size varies.
    pub(super) fn sides(&self) -> [u32; 2] {
        [self.input.height, self.input.width]
    }

    pub(super) fn longer_side(&self) -> u32 {
        self.input.height.max(self.input.width)
    }

    /// Returns the tensor's `[height, width]`, unless that depends on the image.
    pub(super) fn fixed_sides(&self) -> Option<[u32; 2]> {
        (!self.input.has_variable_size()).then_some(self.sides())
    }

    /// Returns whether no image gets a tensor that is higher or wider than `sides`.
    pub(super) fn fits_into(&self, sides: [u32; 2]) -> bool {
        let bounds = self.fixed_sides().or(self.scaling().and_then(|scaling| scaling.within));
        bounds.is_some_and(|[height, width]| height <= sides[0] && width <= sides[1])
    }

    /// Returns the first resize.
    pub(super) fn scaling(&self) -> Option<Scaling> {
        self.input.steps().iter().find_map(|step| step.resize)
    }

    /// Returns whether the graph's fixed sides have replaced the size that the settings ask for.
    pub(super) fn is_overridden(&self) -> bool {
        self.configured.is_some_and(|configured| configured != self.sides())
    }

    /// Returns whether even a square image loses a margin.
    pub(super) fn cuts_margin(&self) -> bool {
        Plan::new(&self.input, TEST_SIZES[0]).image_extent().is_none()
    }

    /// Returns whether both layouts put the same part of an image into the same tensor. Libraries
    /// round a size differently, so the corners may differ by a pixel of the tensor.
    pub(super) fn is_like(&self, other: &Layout) -> bool {
        TEST_SIZES.into_iter().all(|size| {
            let own = Plan::new(&self.input, size);
            let other = Plan::new(&other.input, size);
            let is_close = |corner: [f64; 2]| {
                let [own, other] = [&own, &other].map(|plan| plan.to_tensor(corner));
                (own[0] - other[0]).abs() <= 1.0 && (own[1] - other[1]).abs() <= 1.0
            };
            own.tensor_size() == other.tensor_size()
                && is_close([0.0; 2])
                && is_close([size.0.into(), size.1.into()])
        })
    }

    /// Returns whether the crop of the short form can reach beyond the resized image.
    fn needs_padding(&self) -> bool {
        match self.input.resize {
            Some(Resize::Shorter(side)) => side < self.longer_side(),
            Some(Resize::Exact([height, width])) => {
                height < self.input.height || width < self.input.width
            }
            None => false,
        }
    }

    /// Returns the input of a manifest.
    pub(super) fn to_input(&self, channels: u32, colors: &Colors) -> InputSpec {
        let input = InputSpec { channels, is_bgr: colors.is_bgr, ..self.input.clone() };
        if input.steps.is_empty() && !self.needs_padding() {
            return InputSpec { filter: self.filter, ..input };
        }
        let mut steps = input.steps().into_owned();
        for scaling in steps.iter_mut().filter_map(|step| step.resize.as_mut()) {
            scaling.filter = self.filter;
        }
        let mut mean = [0, 1, 2].map(|channel| 255.0 * colors.mean[channel % colors.mean.len()]);
        if colors.is_bgr {
            mean.reverse();
        }
        if let Some(window) = steps.last_mut().and_then(|step| step.window.as_mut()) {
            window.fill = match self.fill {
                Fill::Own => window.fill,
                Fill::Mean => mean,
                Fill::RoundedMean => mean.map(f32::round_ties_even),
            };
        }
        input.with_steps(steps)
    }

    /// Describes the resize, the crop and the padding for the user.
    pub(super) fn describe(&self) -> String {
        let [height, width] = self.sides();
        let filter = format!("{:?}", self.filter).to_lowercase();
        let steps = match (self.input.fit, self.input.effective_resize()) {
            _ if !self.input.steps.is_empty() => describe_steps(&self.input.steps, &filter),
            (Fit::Crop, Resize::Exact(sides)) if sides == self.sides() => {
                format!("resized to {width}x{height} ({filter})")
            }
            (Fit::Crop, Resize::Exact([rows, columns])) => {
                format!("resized to {columns}x{rows} ({filter}), center crop of {width}x{height}")
            }
            (Fit::Crop, Resize::Shorter(side)) => format!(
                "resized to a shorter side of {side} ({filter}), center crop of {width}x{height}"
            ),
            (Fit::Letterbox, _) => format!("letterboxed to {width}x{height} ({filter})"),
            (Fit::Variable, _) => format!(
                "resized to a shorter side of {height} and a longer side of at most {width} \
                 ({filter})"
            ),
        };
        let rounding = self.input.multiple_of.map(|side| format!(", in multiples of {side}"));
        format!("images {steps}{}", rounding.unwrap_or_default())
    }

    /// Tells the user how the graph's fixed sides override the settings, if they do.
    pub(super) fn describe_override(&self) -> Option<String> {
        match self.configured {
            Some([height, width]) if self.is_overridden() => {
                Some(format!("scaled from {width}x{height} to the model's fixed size"))
            }
            None if self.input.resize.is_some() => Some(
                "stretched to the model's fixed size, although its processor keeps the aspect ratio"
                    .into(),
            ),
            _ => None,
        }
    }
}

fn describe_steps(steps: &[Step], filter: &str) -> String {
    let mut parts = Vec::new();
    for Step { resize, window } in steps {
        if let Some(Scaling { to, cover, within, closest, multiple_of, only_shrinks, .. }) = resize
        {
            let targets = [("", to), ("cover ", cover), ("fit ", within), ("a side of ", closest)];
            let targets = targets.into_iter().filter_map(|(verb, sides)| {
                sides.map(|[height, width]| format!("{verb}{width}x{height}"))
            });
            let verb = if *only_shrinks { "shrunk" } else { "resized" };
            parts.push(format!("{verb} to {} ({filter})", Vec::from_iter(targets).join(" and ")));
            parts.extend(multiple_of.map(|side| format!("in multiples of {side}")));
        }
        parts.extend(window.map(|window| match window.size {
            Extent::Pixels([height, width]) => format!("cropped or padded to {width}x{height}"),
            Extent::MultipleOf(stride) => format!("padded to a multiple of {stride}"),
            _ => "padded to a square".into(),
        }));
    }
    if parts.is_empty() { "at their own size, up to 2 megapixels".into() } else { parts.join(", ") }
}

/// Returns the sides of the largest tensor that `scaling` may make.
fn largest_sides(scaling: Scaling) -> [u32; 2] {
    let [height, width] = match (scaling.to, scaling.cover.or(scaling.closest), scaling.within) {
        (Some(sides), ..) | (_, None, Some(sides)) => return sides,
        (_, Some([shorter, _]), Some([longer, _])) => return [shorter, longer],
        (_, sides, _) => sides.unwrap_or(UNRESIZED_SIDES),
    };
    let multiple = scaling.multiple_of.unwrap_or(1);
    let shorter = height.max(width).checked_next_multiple_of(multiple).unwrap_or(u32::MAX);
    let pixels_max = UNRESIZED_SIDES[0] * UNRESIZED_SIDES[1];
    let longer =
        shorter.saturating_mul(ASPECT_RATIO_MAX).min(SIDE_MAX).min(pixels_max / shorter.max(1));
    [shorter, (longer / multiple * multiple).max(shorter)]
}

/// Returns the length of which `side` is `fraction`, rounded down as in timm and `transformers`.
pub(super) fn enlarge(side: u32, fraction: f64) -> u32 {
    (f64::from(side) / fraction) as u32
}
