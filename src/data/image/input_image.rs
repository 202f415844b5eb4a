//! An image at the size of a model's input, and its conversion to floats.
//!
//! Pixels stay 8-bit from the decoder to the runner (the process that runs the model), which
//! converts each batch just before it runs. Such pixels take at most a third of the memory of RGB
//! floats, and the floats are still in the processor's cache when the model reads them.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use crate::input_spec::InputSpec;

/// Pillow's grayscale weights of red, green and blue (ITU-R BT.601), in units of 1/65,536. The
/// `image` crate uses BT.709 instead.
const LUMA: [u32; 3] = [19_595, 38_470, 7_471];

/// An image that is rotated by its EXIF orientation, and resized, cropped or padded for a model.
#[derive(Clone, Debug, PartialEq)]
pub struct InputImage<'a> {
    /// How to read `bytes`.
    pub layout: Layout,
    /// The samples in row-major order, encoded as `layout` describes.
    pub bytes: Cow<'a, [u8]>,
}

/// The size and the encoding of an [`InputImage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// The number of rows.
    pub height: u32,
    /// The number of columns.
    pub width: u32,
    /// How the image's bytes encode its samples.
    pub samples: Samples,
    /// The padded rows and columns at each edge.
    pub padding: Padding,
}

/// The number of padded columns or rows at each edge of an [`InputImage`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Padding {
    /// Columns before the image.
    pub left: u32,
    /// Rows above the image.
    pub top: u32,
    /// Columns after the image.
    pub right: u32,
    /// Rows below the image.
    pub bottom: u32,
}

impl Layout {
    /// Describes an image without padding.
    pub fn new(height: u32, width: u32, samples: Samples) -> Layout {
        Layout { height, width, samples, padding: Padding::default() }
    }

    /// Returns the number of pixels.
    pub fn area(&self) -> usize {
        self.height as usize * self.width as usize
    }

    /// Sets the padding of `plane`, which is `[height, width]`, to `value`.
    pub fn fill_padding<T: Copy>(&self, plane: &mut [T], value: T) {
        let Padding { left, top, right, bottom } = self.padding;
        for (row, values) in (0..).zip(plane.chunks_exact_mut(self.width as usize)) {
            if (top..self.height - bottom).contains(&row) {
                values[..left as usize].fill(value);
                values[(self.width - right) as usize..].fill(value);
            } else {
                values.fill(value);
            }
        }
    }
}

/// The encoding of an [`InputImage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Samples {
    /// `[height, width, channels]` bytes, with this many channels: 1 for gray, 3 for RGB, or 4 for
    /// RGB and a byte that is ignored.
    Pixels(u8),
    /// The values of an [`InputTensor`], in this machine's byte order. Checks of a model use this
    /// encoding to pass exact input values.
    Floats,
}

impl InputImage<'_> {
    /// Generates an image with gradients and edges, and a different pattern in each channel.
    pub fn pattern(width: u32, height: u32) -> InputImage<'static> {
        let pixel = |index: u32| {
            let x = index % width * 255 / width;
            let y = index / width * 255 / height;
            [x, y, x ^ y].map(|value| value as u8)
        };
        let layout = Layout::new(height, width, Samples::Pixels(3));
        InputImage { layout, bytes: (0..width * height).flat_map(pixel).collect() }
    }

    /// Returns the same image without copying its bytes.
    pub fn borrowed(&self) -> InputImage<'_> {
        InputImage { layout: self.layout, bytes: self.bytes[..].into() }
    }

    /// Returns the size in bytes of the largest [`InputImage`] that a decoder returns for `input`.
    pub fn decoded_bytes_max(input: &InputSpec) -> usize {
        4 * input.height as usize * input.width as usize
    }
}

/// A preprocessed image, as a model takes it.
#[derive(Clone, Debug, PartialEq)]
pub struct InputTensor {
    /// The number of rows.
    pub height: u32,
    /// The number of columns.
    pub width: u32,
    /// The normalized values, with the shape `[channels, height, width]` in row-major order.
    pub values: Vec<f32>,
}

impl From<InputTensor> for InputImage<'_> {
    fn from(InputTensor { height, width, values }: InputTensor) -> Self {
        let bytes = values.into_iter().flat_map(f32::to_ne_bytes).collect();
        InputImage { layout: Layout::new(height, width, Samples::Floats), bytes }
    }
}

/// How a model's input values follow from pixels: `(pixel / 255 - mean) / std`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Normalization {
    /// The normalization of each of the model's input channels.
    planes: Vec<Plane>,
    /// The weights of red, green and blue, if the image is converted to grayscale. Their sum is
    /// 65,536.
    gray: Option<[u32; 3]>,
}

/// The normalization of one input channel, as `pixel * scale + shift`. This form avoids slow
/// divisions, and differs from `(pixel / 255 - mean) / std` by one or two ulps.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Plane {
    /// The index of the color among red, green and blue.
    color: usize,
    scale: f32,
    shift: f32,
    /// The pixel value of the padding. It may be fractional, so the 8-bit image cannot always hold
    /// it.
    fill: f32,
}

impl Normalization {
    /// Creates a normalization from one `mean` and one `std` for each channel of `input`.
    pub fn new(input: &InputSpec, mean: &[f32], std: &[f32]) -> Normalization {
        let window = input.steps().last().and_then(|step| step.window);
        let mut planes = Vec::new();
        for (index, (mean, std)) in mean.iter().zip(std).enumerate() {
            let color = if input.is_bgr { 2 - index.min(2) } else { index.min(2) };
            let fill = window.map_or(0.0, |window| window.fill[color]);
            planes.push(Plane { color, scale: 1.0 / (255.0 * std), shift: -mean / std, fill });
        }
        let gray =
            input.gray.map(|weights| weights.map(|weight| (weight * 65_536.0).round() as u32));
        Normalization { planes, gray: if mean.len() == 1 { gray.or(Some(LUMA)) } else { gray } }
    }

    /// Returns the input tensor of `image`.
    pub fn tensor(&self, image: &InputImage) -> InputTensor {
        let Layout { height, width, .. } = image.layout;
        InputTensor { height, width, values: self.batch(std::slice::from_ref(image)) }
    }

    /// Returns `[channels, height, width]` values for each of `images`, one after the other.
    pub fn batch(&self, images: &[InputImage]) -> Vec<f32> {
        self.convert(
            images,
            |plane, level| f32::from(level) * plane.scale + plane.shift,
            |_, value| value,
        )
    }

    /// Returns `[channels, height, width]` 8-bit pixel values for each of `images`, without
    /// normalizing them. [`Normalization::affine`] gives the scale and the shift that remain to be
    /// applied.
    pub fn levels(&self, images: &[InputImage]) -> Vec<u8> {
        let to_level =
            |plane: &Plane, value: f32| ((value - plane.shift) / plane.scale).round() as u8;
        self.convert(images, |_, level| level, to_level)
    }

    /// Returns `[scale, shift]` for each channel, which normalize a pixel as
    /// `pixel * scale + shift`, so that a GPU can receive 8-bit pixels and normalize them itself.
    /// Returns `None` if the images must be sent as floats instead, because they are padded with a
    /// pixel value that is not an integer from 0 to 255.
    pub fn affine(&self) -> Option<Vec<[f32; 2]>> {
        if self.planes.iter().any(|plane| f32::from(plane.fill as u8) != plane.fill) {
            return None;
        }
        Some(self.planes.iter().map(|plane| [plane.scale, plane.shift]).collect())
    }

    /// Lays out `images` as one NCHW batch. `of_level` converts an 8-bit pixel value, and
    /// `of_value` converts a value that is already normalized.
    fn convert<T: Copy>(
        &self,
        images: &[InputImage],
        of_level: impl Fn(&Plane, u8) -> T + Copy,
        of_value: impl Fn(&Plane, f32) -> T,
    ) -> Vec<T> {
        let pixels: usize = images.iter().map(|image| image.layout.area()).sum();
        let mut values = Vec::with_capacity(self.planes.len() * pixels);
        for InputImage { layout, bytes } in images {
            for (index, &plane) in self.planes.iter().enumerate() {
                let start = values.len();
                let Samples::Pixels(channels) = layout.samples else {
                    let floats = &bytes.as_chunks().0[index * layout.area()..][..layout.area()];
                    values.extend(
                        floats.iter().map(|value| of_value(&plane, f32::from_ne_bytes(*value))),
                    );
                    continue;
                };
                let convert = move |level| of_level(&plane, level);
                self.append(bytes, channels, plane.color, convert, &mut values);
                if layout.padding != Padding::default() {
                    let fill = of_value(&plane, plane.fill * plane.scale + plane.shift);
                    layout.fill_padding(&mut values[start..], fill);
                }
            }
        }
        values
    }

    /// Appends one channel of an image to `values`. A grayscale image is replicated to all
    /// channels. Color is converted to grayscale here, after resizing, because there are fewer
    /// pixels by then.
    fn append<T: Copy>(
        &self,
        pixels: &[u8],
        channels: u8,
        color: usize,
        convert: impl Fn(u8) -> T,
        values: &mut Vec<T>,
    ) {
        let rgb = pixels.as_chunks::<3>().0.iter();
        let rgba = pixels.as_chunks::<4>().0.iter();
        match (channels, self.gray) {
            (1, _) => values.extend(pixels.iter().map(|pixel| convert(*pixel))),
            (3, Some(gray)) => values.extend(rgb.map(|pixel| convert(mix(pixel, gray)))),
            (3, None) => values.extend(rgb.map(|pixel| convert(pixel[color]))),
            (_, Some(gray)) => values.extend(rgba.map(|pixel| convert(mix(pixel, gray)))),
            #[cfg(target_arch = "x86_64")]
            (_, None) if is_x86_feature_detected!("avx2") => {
                // SAFETY: The processor has AVX2.
                unsafe { append_color_with_avx2(pixels, color, convert, values) }
            }
            (_, None) => append_color(pixels, color, convert, values),
        }
    }
}

/// Converts the channel with the index `color` of each four-byte pixel, and appends it to `values`.
#[inline(always)]
fn append_color<T: Copy>(
    pixels: &[u8],
    color: usize,
    convert: impl Fn(u8) -> T,
    values: &mut Vec<T>,
) {
    let pixels = pixels.as_chunks::<4>().0;
    values.reserve(pixels.len());
    // Extracting the color from a 32-bit word with an unchecked shift lets the compiler vectorize
    // the loop. `Vec::extend` would not be inlined, and so would be compiled without the caller's
    // AVX2 target feature.
    for (value, pixel) in values.spare_capacity_mut().iter_mut().zip(pixels) {
        value.write(convert(u32::from_le_bytes(*pixel).wrapping_shr(8 * color as u32) as u8));
    }
    // SAFETY: The vector had room for a value of each pixel, and the loop has written all of them.
    unsafe { values.set_len(values.len() + pixels.len()) };
}

/// Gives the same values as [`append_color`], with vectors that are twice as wide.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn append_color_with_avx2<T: Copy>(
    pixels: &[u8],
    color: usize,
    convert: impl Fn(u8) -> T,
    values: &mut Vec<T>,
) {
    append_color(pixels, color, convert, values);
}

/// Converts an RGB pixel to gray, with `weights` in units of 1/65,536.
fn mix<const N: usize>(pixel: &[u8; N], weights: [u32; 3]) -> u8 {
    let [red, green, blue] = [0, 1, 2].map(|color| u32::from(pixel[color]) * weights[color]);
    ((red + green + blue + 0x8000) >> 16).min(255) as u8
}
