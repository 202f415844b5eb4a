//! Finds the preprocessing that a graph performs itself, before its first layer.
//!
//! The analysis follows the image through the operators that only move, resize, pool or scale its
//! pixels. Any other operator that reads the image is a layer, and ends that path.

use std::collections::{HashMap, HashSet};

use dlc_image::Filter;

use super::node::Node;
use super::numbers::{Constants, Numbers};

/// Operators that change neither the geometry of an image nor the range of its values.
const NEUTRAL_OPERATORS: [&str; 7] =
    ["Identity", "Cast", "Clip", "Round", "Floor", "QuantizeLinear", "DequantizeLinear"];
/// ImageNet's mean of red, green and blue, for values from 0 to 1.
const IMAGENET_MEAN: [f64; 3] = [0.485, 0.456, 0.406];
/// The limit on the axes of an image, which bounds the memory for a hostile graph.
const AXES_MAX: usize = 8;
/// A node with more inputs or outputs counts as a layer, which bounds the memory too.
const EDGES_MAX: usize = 64;
/// How many of the images that one node reads are remembered.
const IMAGES_PER_NODE_MAX: usize = 4;

/// What a graph does to an image before its first layer.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Prologue {
    /// How the graph scales pixel values, if it does, or if its input has an integer type.
    pub normalization: Option<OwnNormalization>,
    /// Whether the graph reverses the order of the color channels.
    pub flips_channels: bool,
    /// Whether the graph subtracts ImageNet's mean of blue from the first channel of its input.
    pub has_bgr_mean: bool,
    /// The resize that precedes every layer.
    pub resize: Option<OwnResize>,
    /// Whether a crop precedes every layer.
    pub crops: bool,
}

/// How a graph scales pixel values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnNormalization {
    /// The graph takes values that span this range, and subtracts no mean.
    Scales(PixelRange),
    /// The graph takes exactly this range, and subtracts a mean.
    Centers(PixelRange),
    /// The graph divides by a standard deviation, such as ImageNet's, and subtracts no mean.
    Spreads,
    /// The graph normalizes each image by its own statistics, so any range will do.
    PerImage,
    /// The graph shifts or scales the channels by constants that imply no range.
    Unclear,
}

/// The range of pixel values that a model expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PixelRange {
    /// 0 to 255.
    Bytes,
    /// -128 to 127.
    SignedBytes,
    /// 0 to 1.
    Unit,
    /// -1 to 1.
    Symmetric,
}

impl PixelRange {
    /// Returns the values of black and of white.
    pub fn bounds(self) -> [f32; 2] {
        match self {
            PixelRange::Bytes => [0.0, 255.0],
            PixelRange::SignedBytes => [-128.0, 127.0],
            PixelRange::Unit => [0.0, 1.0],
            PixelRange::Symmetric => [-1.0, 1.0],
        }
    }
}

/// The first resize of an image in a graph.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OwnResize {
    /// The resulting `[height, width]`, if it is a constant.
    pub size: Option<[u32; 2]>,
    /// The filter with which a node can stretch an image to `size` in advance, without changing the
    /// result.
    pub filter: Option<Filter>,
}

#[derive(Clone, Copy, PartialEq)]
enum Axis {
    Channel,
    Height,
    Width,
    Other,
}

/// One channel of a tensor: `scale` times the input's channel `source`, plus `offset`.
#[derive(Clone, Copy)]
struct Channel {
    source: usize,
    scale: f64,
    offset: f64,
    /// The range that the earliest conclusive operator implies.
    range: Option<PixelRange>,
}

impl Channel {
    /// Returns the input value that becomes 0.
    fn mean(&self) -> f64 {
        -self.offset / self.scale
    }

    fn transform(&mut self, factor: f64, summand: f64) {
        self.scale *= factor;
        self.offset = self.offset * factor + summand;
        self.range = self.range.or(match (self.scale.abs(), self.mean()) {
            // A factor such as 1/255, or a mean such as 127.5.
            (..0.05, _) | (_, 20.0..) => Some(PixelRange::Bytes),
            // A mean such as 0.485, or a factor of 255.
            (0.99.., 0.1..=1.01) | (1.9.., 0.001..0.1) | (254.0..=256.0, _) => {
                Some(PixelRange::Unit)
            }
            (0.5 | 127.5, -1.0) => Some(PixelRange::Symmetric),
            _ => None,
        });
    }
}

/// A tensor that still holds the image, and what has happened to it.
#[derive(Clone, Default)]
struct Image {
    /// Empty if a reshape has made the axes unknown.
    axes: Vec<Axis>,
    channels: Vec<Channel>,
    resize: Option<OwnResize>,
    is_cropped: bool,
    is_padded: bool,
    is_pooled: bool,
}

impl Image {
    /// Returns the position of the ONNX axis `index`, which may count from the end.
    fn position(&self, index: f64) -> Option<usize> {
        let rank = self.axes.len() as f64;
        let position = if index < 0.0 { index + rank } else { index };
        (0.0..rank).contains(&position).then_some(position as usize)
    }

    /// Returns the image after the `node` that reads it, or `None` if that node is a layer.
    fn after(mut self, node: &Node, constants: &Constants) -> Option<Image> {
        match node.operator {
            operator if NEUTRAL_OPERATORS.contains(&operator) => {}
            // Pooling keeps the range of the values, so a normalization may still follow.
            "AveragePool" | "MaxPool" => self.is_pooled = true,
            // A flattened pool is a vector of features.
            "Reshape" | "Flatten" if self.is_pooled => return None,
            // A resize or a crop after pooling belongs to the network.
            "Resize" | "Upsample" | "CenterCropPad" if self.is_pooled => {}
            "Reshape" | "Flatten" => self.axes.clear(),
            "Pad" => self.is_padded = true,
            "CenterCropPad" => self.is_cropped = true,
            "Transpose" => {
                let order = Numbers::of_attribute(node, "perm")?;
                let axes = order.iter().map(|index| Some(self.axes[self.position(*index)?]));
                self.axes = axes.collect::<Option<_>>().unwrap_or_default();
            }
            "Squeeze" | "Unsqueeze" => self.change_rank(node, constants),
            "Gather" => self.gather(node, constants)?,
            "Slice" => self.slice(node, constants)?,
            "Resize" | "Upsample" => {
                self.resize = self.resize.or(Some(self.describe_resize(node, constants)));
            }
            "Add" | "Sub" | "Mul" | "Div" => self.calculate(node, constants)?,
            "BatchNormalization" => self.standardize(node, constants)?,
            _ => return None,
        }
        Some(self)
    }

    fn change_rank(&mut self, node: &Node, constants: &Constants) {
        let indexes = constants.argument(node, 1, "axes");
        match indexes.as_deref() {
            Some(&[index]) if node.operator == "Squeeze" => match self.position(index) {
                Some(position) => drop(self.axes.remove(position)),
                None => self.axes.clear(),
            },
            Some(&[index]) if (1..AXES_MAX).contains(&self.axes.len()) => {
                // The index refers to the axes of the result.
                self.axes.push(Axis::Other);
                match self.position(index) {
                    Some(position) => self.axes[position..].rotate_right(1),
                    None => self.axes.clear(),
                }
            }
            _ => self.axes.clear(),
        }
    }

    fn gather(&mut self, node: &Node, constants: &Constants) -> Option<()> {
        let position = self.position(node.integer("axis").unwrap_or(0) as f64)?;
        let indexes = constants.input(node, 1)?;
        match self.axes[position] {
            Axis::Channel => {
                let count = self.channels.len() as f64;
                let pick =
                    |index: &f64| self.channels.get(index.rem_euclid(count) as usize).copied();
                self.channels = indexes.iter().map(pick).collect::<Option<_>>()?;
            }
            Axis::Other => {}
            Axis::Height | Axis::Width => return None,
        }
        if indexes.is_scalar() {
            self.axes.remove(position);
        }
        Some(())
    }

    fn slice(&mut self, node: &Node, constants: &Constants) -> Option<()> {
        let starts = constants.argument(node, 1, "starts");
        let ends = constants.argument(node, 2, "ends");
        let steps = constants.input(node, 4);
        let indexes = match constants.argument(node, 3, "axes") {
            Some(indexes) => indexes.to_vec(),
            None => (0..self.axes.len().min(starts.as_ref()?.len())).map(|i| i as f64).collect(),
        };
        for (entry, index) in indexes.into_iter().enumerate() {
            let value = |numbers: &Option<Numbers>| numbers.as_ref()?.get(entry).copied();
            let start = value(&starts).unwrap_or(f64::NAN);
            let end = value(&ends).unwrap_or(f64::NAN);
            let step = value(&steps).unwrap_or(1.0);
            let is_whole = start == 0.0 && end >= f64::from(i32::MAX) && step == 1.0;
            match self.axes[self.position(index)?] {
                _ if is_whole => {}
                Axis::Other => {}
                Axis::Channel if step == -1.0 => self.channels.reverse(),
                Axis::Channel if step == 1.0 && start >= 0.0 && end > 0.0 => {
                    self.channels.truncate(end as usize);
                    self.channels = self.channels.get(start as usize..)?.to_vec();
                }
                Axis::Height | Axis::Width if step == 1.0 => self.is_cropped |= !self.is_pooled,
                // A strided slice is a layer, such as `Focus` in YOLOv5.
                _ => return None,
            }
        }
        Some(())
    }

    fn describe_resize(&self, node: &Node, constants: &Constants) -> OwnResize {
        let keeps_aspect_ratio = !matches!(node.text("keep_aspect_ratio_policy"), "" | "stretch");
        let size = self.resized_sides(node, constants).filter(|_| !keeps_aspect_ratio);
        let mode = node.text("coordinate_transformation_mode");
        let is_reproducible = size.is_some()
            && !self.is_cropped
            && !self.is_padded
            && matches!(mode, "" | "half_pixel" | "pytorch_half_pixel");
        let filter = match (node.text("mode"), node.integer("antialias")) {
            ("linear", Some(1)) => Some(Filter::Bilinear),
            ("linear", _) => Some(Filter::Linear),
            _ => None,
        };
        OwnResize { size, filter: filter.filter(|_| is_reproducible) }
    }

    fn resized_sides(&self, node: &Node, constants: &Constants) -> Option<[u32; 2]> {
        let sizes = constants.input(node, 3)?;
        let axes = match Numbers::of_attribute(node, "axes") {
            Some(indexes) => {
                let axes = indexes.iter().map(|index| Some(self.axes[self.position(*index)?]));
                axes.collect::<Option<_>>()?
            }
            None => self.axes.clone(),
        };
        // The leading sizes often come from the image's shape, so their number is unknown.
        let side = |wanted| {
            let mut pairs = axes.iter().rev().zip(sizes.iter().rev());
            let (_, size) = pairs.find(|(axis, _)| **axis == wanted)?;
            (*size >= 1.0).then_some(*size as u32)
        };
        Some([side(Axis::Height)?, side(Axis::Width)?])
    }

    fn calculate(&mut self, node: &Node, constants: &Constants) -> Option<()> {
        let first = constants.input(node, 0);
        let is_constant_first = first.is_some();
        let constant = first.or(constants.input(node, 1))?;
        // A factor that differs widely between pixels is a mask, and not a scale.
        if constant.varies_widely() && matches!(node.operator, "Mul" | "Div") {
            return None;
        }
        let operands = constant.per_channel(self.channels.len())?;
        for (channel, operand) in self.channels.iter_mut().zip(operands) {
            match (node.operator, is_constant_first) {
                ("Add", _) => channel.transform(1.0, operand),
                ("Sub", false) => channel.transform(1.0, -operand),
                ("Sub", true) => channel.transform(-1.0, operand),
                ("Mul", _) => channel.transform(operand, 0.0),
                ("Div", false) => channel.transform(operand.recip(), 0.0),
                _ => return None,
            }
        }
        Some(())
    }

    /// Applies the statistics of a batch normalization, unless they describe an image that is
    /// normalized already, whose variance is about 1.
    fn standardize(&mut self, node: &Node, constants: &Constants) -> Option<()> {
        let means = constants.input(node, 3)?.per_channel(self.channels.len())?;
        let variances = constants.input(node, 4)?.per_channel(self.channels.len())?;
        if means.iter().any(|mean| *mean <= 0.0)
            || variances.iter().any(|variance| (0.26..100.0).contains(variance))
        {
            return None;
        }
        for (channel, (mean, variance)) in self.channels.iter_mut().zip(means.iter().zip(variances))
        {
            channel.transform(variance.sqrt().recip(), -mean / variance.sqrt());
        }
        Some(())
    }

    fn normalization(&self) -> Option<OwnNormalization> {
        let channels = &self.channels;
        let is_shifted = channels.iter().any(|channel| channel.offset != 0.0);
        if let Some(range) = channels.iter().find_map(|channel| channel.range) {
            let kind =
                if is_shifted { OwnNormalization::Centers } else { OwnNormalization::Scales };
            return Some(kind(range));
        }
        // GoogLeNet and Inception in torchvision take ImageNet's normalization, and convert it.
        if channels.iter().all(|channel| (0.44..0.46).contains(&channel.scale)) {
            return None;
        }
        let is_uneven = channels.iter().any(|channel| channel.scale != channels[0].scale);
        // These are the reciprocals of the standard deviations of ImageNet and of CLIP.
        if !is_shifted
            && is_uneven
            && channels.iter().all(|channel| (3.5..4.6).contains(&channel.scale))
        {
            return Some(OwnNormalization::Spreads);
        }
        (is_shifted || is_uneven).then_some(OwnNormalization::Unclear)
    }

    fn has_bgr_mean(&self) -> bool {
        let is_opposite = |channel: &Channel| {
            let white = if channel.range == Some(PixelRange::Bytes) { 255.0 } else { 1.0 };
            (channel.mean() / white - IMAGENET_MEAN[2 - channel.source]).abs() < 0.01
        };
        self.channels.len() == 3 && self.channels.iter().all(is_opposite)
    }
}

/// Follows an image through the nodes of a graph, in their topological order.
#[derive(Default)]
struct Tracer<'a> {
    images: HashMap<&'a [u8], Image>,
    /// The values that reduce the image, such as its mean.
    statistics: HashSet<&'a [u8]>,
    /// The images that the first layers read.
    layer_inputs: Vec<Image>,
    is_normalized_per_image: bool,
}

impl<'a> Tracer<'a> {
    fn visit(&mut self, node: &Node<'a>, constants: &Constants) {
        let images = node.inputs.iter().filter_map(|name| self.images.get(name));
        let images = Vec::from_iter(images.take(IMAGES_PER_NODE_MAX).cloned());
        let Some(image) = images.first() else { return };
        let reads_statistics = node.inputs.iter().any(|name| self.statistics.contains(name));
        let result = match node.operator {
            "Shape" | "Size" => return,
            _ if has_too_many_edges(node) => None,
            // After a reshape, statistics may describe a patch, as in a layer normalization.
            operator if operator.starts_with("Reduce") && image.axes.is_empty() => None,
            operator if operator.starts_with("Reduce") || operator == "GlobalAveragePool" => {
                self.statistics.insert(node.first_output());
                None
            }
            "Sub" | "Div" if reads_statistics => {
                self.is_normalized_per_image = true;
                None
            }
            "InstanceNormalization" | "MeanVarianceNormalization" => {
                self.is_normalized_per_image = true;
                None
            }
            "Split" if self.split(node, image).is_some() => return,
            "Concat" => self.concatenate(node, image.clone()),
            _ => image.clone().after(node, constants),
        };
        match result {
            Some(result) => drop(self.images.insert(node.first_output(), result)),
            None => self.layer_inputs.extend(images),
        }
    }

    /// Follows a split into single channels, or into the images of a batch.
    fn split(&mut self, node: &Node<'a>, image: &Image) -> Option<()> {
        let axis = image.axes[image.position(node.integer("axis").unwrap_or(0) as f64)?];
        let is_by_channel = axis == Axis::Channel && node.outputs.len() == image.channels.len();
        if !is_by_channel && axis != Axis::Other {
            return None;
        }
        for (index, name) in node.outputs.iter().enumerate() {
            let mut part = image.clone();
            if is_by_channel {
                part.channels = vec![image.channels[index]];
            }
            self.images.insert(name, part);
        }
        Some(())
    }

    /// Follows the concatenation of single channels, or of the images of a batch.
    fn concatenate(&self, node: &Node, mut first: Image) -> Option<Image> {
        let position = first.position(node.integer("axis")? as f64)?;
        let parts = node.inputs.iter().map(|name| self.images.get(name));
        let parts: Vec<&Image> = parts.collect::<Option<_>>()?;
        if parts.iter().any(|part| part.resize != first.resize) {
            return None;
        }
        let channels = Vec::from_iter(parts.iter().flat_map(|part| part.channels.clone()));
        if channels.len() <= 3 && matches!(first.axes[position], Axis::Channel | Axis::Other) {
            first.axes[position] = Axis::Channel;
            first.channels = channels;
            return Some(first);
        }
        (first.axes[position] == Axis::Other).then_some(first)
    }

    fn conclude(mut self, channels: usize) -> Prologue {
        let resizes = Vec::from_iter(self.layer_inputs.iter().map(|image| image.resize));
        // A network that also reads the original, as for a pyramid, does not preprocess.
        let resize = resizes.first().copied().flatten().filter(|_| !resizes.contains(&None));
        let crops = !resizes.is_empty() && self.layer_inputs.iter().all(|image| image.is_cropped);
        // Arithmetic on some of the channels is no normalization.
        self.layer_inputs.retain(|image| image.channels.len() >= channels);
        let images = &self.layer_inputs;
        let per_image = self.is_normalized_per_image.then_some(OwnNormalization::PerImage);
        let is_flipped =
            |image: &Image| image.channels.iter().map(|channel| channel.source).eq([2, 1, 0]);
        Prologue {
            normalization: images.iter().find_map(Image::normalization).or(per_image),
            flips_channels: !images.is_empty() && images.iter().all(is_flipped),
            has_bgr_mean: images.iter().any(Image::has_bgr_mean),
            resize,
            crops,
        }
    }
}

fn has_too_many_edges(node: &Node) -> bool {
    node.inputs.len() > EDGES_MAX || node.outputs.len() > EDGES_MAX
}

/// The image input of a graph.
pub(super) struct Input<'a> {
    pub(super) name: &'a [u8],
    pub(super) is_gray: bool,
    pub(super) is_channels_last: bool,
}

/// Finds out what the `nodes` do to the `input` before the first layer. `outputs` has the names of
/// the graph's outputs.
pub(super) fn trace<'a>(
    input: &Input<'a>,
    nodes: &[Node<'a>],
    outputs: &[&'a [u8]],
    mut constants: Constants<'a>,
) -> Prologue {
    let mut axes = vec![Axis::Other, Axis::Channel, Axis::Height, Axis::Width];
    if input.is_channels_last {
        axes[1..].rotate_left(1);
    }
    let count = if input.is_gray { 1 } else { 3 };
    let channels =
        (0..count).map(|source| Channel { source, scale: 1.0, offset: 0.0, range: None });
    let mut tracer = Tracer::default();
    let image = Image { axes, channels: channels.collect(), ..Image::default() };
    tracer.images.insert(input.name, image);
    for node in nodes {
        if !has_too_many_edges(node) {
            constants.fold(node);
        }
        tracer.visit(node, &constants);
    }
    let returned = outputs.iter().filter_map(|name| tracer.images.get(name)).cloned();
    tracer.layer_inputs.extend(returned);
    tracer.conclude(count)
}

#[cfg(test)]
mod tests;
