//! How an image is resized and cropped to a model's input tensor. A height or width that is fixed
//! in the ONNX graph overrides the configured one.

use dlc_model::manifest::{Fit, InputSpec, Resize};

/// The height and width of a graph's input, with `None` for a dynamic side.
pub(super) type GraphSides = [Option<u32>; 2];

/// The size of a model's input tensor, and how an image is resized and cropped to reach it.
pub(super) struct Layout {
    /// The tensor's `[height, width]`. For [`Fit::Variable`], the shorter and the longer side.
    pub(super) sides: [u32; 2],
    pub(super) fit: Fit,
    pub(super) resize: Option<Resize>,
    pub(super) multiple_of: Option<u32>,
    /// The `[height, width]` that the settings ask for, or `None` if that depends on the image.
    pub(super) configured: Option<[u32; 2]>,
}

impl Layout {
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
        Layout { resize: Some(resize), ..stretched }
    }

    /// Resizes an image to the graph's sides, or else to the `configured` sides, without a crop.
    pub(super) fn stretch(configured: [u32; 2], graph: GraphSides) -> Layout {
        let sides = [graph[0].unwrap_or(configured[0]), graph[1].unwrap_or(configured[1])];
        Layout {
            sides,
            // The crop removes nothing, because the resized image already has the tensor's size.
            fit: Fit::Crop,
            resize: Some(Resize::Exact(sides)),
            multiple_of: None,
            configured: Some(configured),
        }
    }

    /// Switches to a resize that keeps the aspect ratio, such that the crop's longer side is
    /// `fraction` of the resized image's shorter side.
    pub(super) fn with_crop_fraction(self, fraction: f64) -> Layout {
        Layout { resize: Some(Resize::Shorter(enlarge(self.longer_side(), fraction))), ..self }
    }

    pub(super) fn longer_side(&self) -> u32 {
        self.sides[0].max(self.sides[1])
    }

    /// Returns whether the crop can reach beyond the resized image, which Python would pad.
    pub(super) fn needs_padding(&self) -> bool {
        match self.resize {
            Some(Resize::Shorter(side)) => side < self.longer_side(),
            Some(Resize::Exact([height, width])) => height < self.sides[0] || width < self.sides[1],
            None => false,
        }
    }

    /// Describes the resize and the crop for the user. `input` is the result of this layout.
    pub(super) fn describe(&self, input: &InputSpec) -> String {
        let [height, width] = self.sides;
        let filter = format!("{:?}", input.filter).to_lowercase();
        let steps = match (self.fit, input.effective_resize()) {
            (Fit::Crop, Resize::Exact(sides)) if sides == self.sides => {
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
        let rounding = self.multiple_of.map(|multiple| format!(", in multiples of {multiple}"));
        format!("images {steps}{}", rounding.unwrap_or_default())
    }

    /// Tells the user how the graph's fixed sides override the settings, if they do.
    pub(super) fn describe_override(&self) -> Option<String> {
        match self.configured {
            Some([height, width]) if [height, width] != self.sides => {
                Some(format!("scaled from {width}x{height} to the model's fixed size"))
            }
            None if self.fit == Fit::Crop => Some(
                "stretched to the model's fixed size, although its processor keeps the aspect ratio"
                    .into(),
            ),
            _ => None,
        }
    }
}

/// Returns the length of which `side` is `fraction`, rounded down as in timm and `transformers`.
pub(super) fn enlarge(side: u32, fraction: f64) -> u32 {
    (f64::from(side) / fraction) as u32
}
