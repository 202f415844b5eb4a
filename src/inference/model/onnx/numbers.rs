//! Reads the small constants of an ONNX graph, such as a mean per channel or a list of axes.
//!
//! A constant with a value for each pixel, such as the mean image of a Caffe model, counts as the
//! average of each of its channels.

use std::collections::HashMap;
use std::ops::Deref;

use super::node::Node;
use super::protobuf::{Value, fields, get_bytes, get_integer, unpack_varints};
use super::schema::{attribute_proto, data_type, tensor_proto};

/// The most values in a small constant.
const VALUES_MAX: usize = 8;
/// How many pixels of a large constant are read, which bounds the time for a hostile graph.
const SAMPLED_PIXELS: usize = 251;
/// The values of a scale, such as a standard deviation, differ by at most this factor.
const SCALE_RATIO_MAX: f64 = 4.0;

/// The values of a small constant. NaN stands for a part that is computed when the graph runs.
#[derive(Clone)]
pub(super) struct Numbers {
    values: Vec<f64>,
    is_scalar: bool,
    /// Whether the values are averages of pixels that differ widely, as in a mask.
    varies_widely: bool,
}

impl Deref for Numbers {
    type Target = [f64];

    fn deref(&self) -> &[f64] {
        &self.values
    }
}

impl Numbers {
    fn new(values: Vec<f64>, is_scalar: bool) -> Option<Numbers> {
        let is_small = (1..=VALUES_MAX).contains(&values.len());
        is_small.then_some(Numbers { values, is_scalar, varies_widely: false })
    }

    fn of_tensor(tensor: &[u8]) -> Option<Numbers> {
        let raw = get_bytes(tensor, tensor_proto::RAW_DATA).ok()?;
        let words = || integers(tensor, tensor_proto::INT32_DATA);
        let values = match get_integer(tensor, tensor_proto::DATA_TYPE)? {
            data_type::FLOAT => {
                [decode(raw, single), floats(tensor, tensor_proto::FLOAT_DATA, single)]
            }
            data_type::DOUBLE => [
                decode(raw, f64::from_le_bytes),
                floats(tensor, tensor_proto::DOUBLE_DATA, f64::from_le_bytes),
            ],
            data_type::FLOAT16 => [
                decode(raw, |word| half(u16::from_le_bytes(word))),
                words().into_iter().map(|word| half(word as u16)).collect(),
            ],
            data_type::UINT8 => [decode(raw, |[byte]| byte.into()), words()],
            data_type::INT8 => [decode(raw, |word| i8::from_le_bytes(word).into()), words()],
            data_type::INT32 => [decode(raw, |word| i32::from_le_bytes(word).into()), words()],
            data_type::INT64 => [
                decode(raw, |word| i64::from_le_bytes(word) as f64),
                integers(tensor, tensor_proto::INT64_DATA),
            ],
            _ => return None,
        };
        let shape = integers(tensor, tensor_proto::DIMS);
        Numbers::new(values.concat(), shape.is_empty()).or_else(|| Numbers::of_image(tensor, shape))
    }

    /// Returns the average of each channel of a large constant, if it can be a statistic of pixels:
    /// it has the shape of one image, and the values of each channel have one sign.
    fn of_image(tensor: &[u8], mut shape: Vec<f64>) -> Option<Numbers> {
        shape.retain(|size| *size != 1.0);
        let length = shape.iter().product::<f64>() as usize;
        let (channels, channel_stride, pixel_stride) = match shape[..] {
            _ if length <= VALUES_MAX || length > tensor.len() => return None,
            [3.0, _, _] => (3, length / 3, 1),
            [_, _, 3.0] => (3, 1, 3),
            [_] | [_, _] => (1, 0, 1),
            _ => return None,
        };
        let read = float_reader(tensor)?;
        let pixels = length / channels;
        let count = pixels.min(SAMPLED_PIXELS);
        let mut numbers = Numbers { values: Vec::new(), is_scalar: false, varies_widely: false };
        for channel in 0..channels {
            let index = |sample| channel * channel_stride + sample * pixels / count * pixel_stride;
            let mut samples: Vec<f64> = (0..count).map(index).map(&read).collect::<Option<_>>()?;
            samples.sort_by(f64::total_cmp);
            let ratio = samples[count - 1] / samples[0];
            // Learned weights have both signs.
            if samples[0] < 0.0 && samples[count - 1] > 0.0 {
                return None;
            }
            numbers.varies_widely |= !(SCALE_RATIO_MAX.recip()..=SCALE_RATIO_MAX).contains(&ratio);
            numbers.values.push(samples.iter().sum::<f64>() / count as f64);
        }
        Some(numbers)
    }

    /// Reads the attribute `name` of a node: a number, a list or a tensor.
    pub(super) fn of_attribute(node: &Node, name: &str) -> Option<Numbers> {
        let attribute = node.attribute(name)?;
        let scalar = [
            floats(attribute, attribute_proto::F, single),
            integers(attribute, attribute_proto::I),
        ];
        let list = [
            floats(attribute, attribute_proto::FLOATS, single),
            integers(attribute, attribute_proto::INTS),
        ];
        Numbers::new(list.concat(), false)
            .or_else(|| Numbers::of_tensor(get_bytes(attribute, attribute_proto::T).ok()?))
            .or_else(|| Numbers::new(scalar.concat(), true))
    }

    /// Returns whether the constant has no axes.
    pub(super) fn is_scalar(&self) -> bool {
        self.is_scalar
    }

    /// Returns whether the values are averages of pixels that differ widely, as in a mask.
    pub(super) fn varies_widely(&self) -> bool {
        self.varies_widely
    }

    /// Returns one value for each of the `channels`, if the constant has that many, or only one.
    pub(super) fn per_channel(self, channels: usize) -> Option<Vec<f64>> {
        let values = if self.len() == 1 { self.repeat(channels) } else { self.values };
        (values.len() == channels && values.iter().all(|value| value.is_finite())).then_some(values)
    }
}

/// The small constants of a graph, by name.
pub(super) struct Constants<'a>(HashMap<&'a [u8], Numbers>);

impl<'a> Constants<'a> {
    /// Reads the small `tensors`, and skips the others.
    pub(super) fn new(tensors: &HashMap<&'a [u8], &'a [u8]>) -> Constants<'a> {
        let read = tensors.iter().map(|(name, tensor)| Some((*name, Numbers::of_tensor(tensor)?)));
        Constants(read.flatten().collect())
    }

    /// Returns the input of a node at this `index`, if it is a constant.
    pub(super) fn input(&self, node: &Node, index: usize) -> Option<Numbers> {
        self.0.get(node.inputs.get(index)?).cloned()
    }

    /// Returns an argument that is an input in recent opsets, and an attribute in earlier ones.
    pub(super) fn argument(&self, node: &Node, index: usize, name: &str) -> Option<Numbers> {
        self.input(node, index).or_else(|| Numbers::of_attribute(node, name))
    }

    /// Records the output of a node that only creates, reshapes, converts or joins constants.
    pub(super) fn fold(&mut self, node: &Node<'a>) {
        let folded = match node.operator {
            "Constant" => ["value", "value_float", "value_floats", "value_int", "value_ints"]
                .into_iter()
                .find_map(|name| Numbers::of_attribute(node, name)),
            "Identity" | "Cast" | "CastLike" => self.input(node, 0),
            "Reciprocal" => self.input(node, 0).map(|mut numbers| {
                numbers.values.iter_mut().for_each(|value| *value = value.recip());
                numbers
            }),
            "Reshape" | "Unsqueeze" | "Expand" | "Transpose" | "Tile" => {
                self.input(node, 0).map(|numbers| Numbers { is_scalar: false, ..numbers })
            }
            "QuantizeLinear" => self.convert(node, |value, scale, zero| value / scale + zero),
            "DequantizeLinear" => self.convert(node, |value, scale, zero| (value - zero) * scale),
            "Concat" => {
                let part = |name| self.0.get(name).map_or(&[f64::NAN][..], |numbers| numbers);
                Numbers::new(node.inputs.iter().flat_map(part).copied().collect(), false)
                    .filter(|numbers| !numbers.iter().all(|value| value.is_nan()))
            }
            _ => None,
        };
        if let Some(numbers) = folded {
            self.0.insert(node.first_output(), numbers);
        }
    }

    /// Applies `formula` to each value of a constant, with the scale and the zero point of `node`.
    fn convert(&self, node: &Node, formula: fn(f64, f64, f64) -> f64) -> Option<Numbers> {
        let mut numbers = self.input(node, 0)?;
        let count = numbers.len();
        let scales = self.input(node, 1)?.per_channel(count)?;
        let zero_points = match self.input(node, 2) {
            Some(zero_points) => zero_points.per_channel(count)?,
            None => vec![0.0; count],
        };
        for (index, value) in numbers.values.iter_mut().enumerate() {
            *value = formula(*value, scales[index], zero_points[index]);
        }
        Some(numbers)
    }
}

/// Returns a function that reads the element at an index of a `tensor` of floats.
fn float_reader(tensor: &[u8]) -> Option<impl Fn(usize) -> Option<f64>> {
    let data_type = get_integer(tensor, tensor_proto::DATA_TYPE)?;
    let places = [tensor_proto::RAW_DATA, tensor_proto::FLOAT_DATA, tensor_proto::DOUBLE_DATA];
    let mut contents = places.into_iter().filter_map(|place| get_bytes(tensor, place).ok());
    let bytes = contents.find(|bytes| !bytes.is_empty())?;
    Some(move |index: usize| match data_type {
        data_type::FLOAT16 => Some(half(u16::from_le_bytes(*bytes.as_chunks().0.get(index)?))),
        data_type::FLOAT => Some(single(*bytes.as_chunks().0.get(index)?)),
        data_type::DOUBLE => Some(f64::from_le_bytes(*bytes.as_chunks().0.get(index)?)),
        _ => None,
    })
}

fn single(word: [u8; 4]) -> f64 {
    f32::from_le_bytes(word).into()
}

/// Widens an f16: shifts the bits into place, then corrects the exponent's bias (127 - 15 = 112).
fn half(word: u16) -> f64 {
    let magnitude = f64::from(f32::from_bits(u32::from(word & 0x7fff) << 13)) * 2f64.powi(112);
    if word & 0x8000 == 0 { magnitude } else { -magnitude }
}

/// Decodes enough little-endian words to tell whether there are more than [`VALUES_MAX`].
fn decode<const N: usize>(bytes: &[u8], convert: fn([u8; N]) -> f64) -> Vec<f64> {
    bytes.as_chunks().0.iter().take(VALUES_MAX + 1).copied().map(convert).collect()
}

/// Returns the first entries of a repeated field of `message`, each of which may be packed.
fn entries(message: &[u8], number: u64) -> impl Iterator<Item = Value<'_>> {
    let matching =
        fields(message).map_while(Result::ok).filter(move |field| field.number == number);
    matching.map(|field| field.value).take(VALUES_MAX + 1)
}

fn floats<const N: usize>(message: &[u8], number: u64, convert: fn([u8; N]) -> f64) -> Vec<f64> {
    let mut values = Vec::new();
    for entry in entries(message, number) {
        if let Value::Bytes(bytes) = entry {
            values.extend(decode(bytes, convert));
        }
    }
    values
}

fn integers(message: &[u8], number: u64) -> Vec<f64> {
    let mut values = Vec::new();
    for entry in entries(message, number) {
        match entry {
            Value::Varint(value) => values.push(value),
            Value::Bytes(packed) => values.extend(unpack_varints(packed).take(VALUES_MAX + 1)),
        }
    }
    values.into_iter().map(|value| value as i64 as f64).collect()
}
