//! What a model's preprocessing does with transparency and palettes. The names are Pillow's.

use image::{DynamicImage, GrayImage, Luma};
use serde::{Deserialize, Serialize};

use crate::is_default;

/// How a file stores its colors, as far as that can change a tensor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Mode {
    /// Gray or color. A fourth channel is padding.
    Opaque,
    GrayAlpha,
    ColorAlpha,
    /// Gray, of which one value is transparent. The decoder has added an alpha channel.
    GrayKey,
    /// Color, of which one value is transparent. The decoder has added an alpha channel.
    ColorKey,
    /// Indexed color, which the decoder has expanded. The pixels may have an alpha channel.
    Palette,
    /// Indexed color, already expanded, with at most one transparent entry, which is fully
    /// transparent.
    PaletteKey,
    /// Black and white with one bit per pixel, which the decoder has expanded.
    Bilevel,
}

/// How an image of each Pillow mode, such as `RGBA` or `P`, is converted to opaque RGB.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Modes {
    /// How color images with an alpha channel become opaque RGB.
    #[serde(skip_serializing_if = "is_default")]
    pub rgba: Treatment,
    /// How grayscale images with an alpha channel become opaque RGB.
    #[serde(skip_serializing_if = "is_default")]
    pub la: Treatment,
    /// How images with a palette become opaque RGB. The palette may have transparent entries.
    #[serde(skip_serializing_if = "is_default")]
    pub p: Treatment,
    /// How images with one bit per pixel (Pillow's mode `1`) become RGB.
    #[serde(skip_serializing_if = "is_default")]
    pub bilevel: Treatment,
    /// How images whose palette has one transparent entry become opaque RGB. The field `p`, for all
    /// palette images, takes precedence unless it has its default value.
    #[serde(skip_serializing_if = "is_default")]
    pub p_key: Treatment,
    /// How color images in which one color is transparent become opaque RGB.
    #[serde(skip_serializing_if = "is_default")]
    pub rgb_key: Treatment,
    /// How grayscale images in which one level is transparent become opaque RGB.
    #[serde(skip_serializing_if = "is_default")]
    pub l_key: Treatment,
}

/// How an image with transparency or a palette becomes opaque RGB.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Treatment {
    /// The alpha channel is dropped, as by `convert("RGB")`.
    #[default]
    Convert,
    /// The alpha channel is dropped only after the resize. Pillow then weights colors by their
    /// alpha, and resizes a palette or bilevel image with the nearest pixel.
    ResizeFirst,
    /// The image is composited onto a background of this RGB color.
    Background([u8; 3]),
}

impl Modes {
    /// Composites every transparent image onto white.
    pub const ON_WHITE: Modes = {
        let white = Treatment::Background([u8::MAX; 3]);
        Modes {
            rgba: white,
            la: white,
            p: white,
            bilevel: white,
            p_key: white,
            rgb_key: white,
            l_key: white,
        }
    };

    pub(crate) fn treatment(&self, mode: Mode) -> Treatment {
        match mode {
            Mode::Opaque => Treatment::Convert,
            Mode::GrayAlpha => self.la,
            Mode::ColorAlpha => self.rgba,
            Mode::GrayKey => self.l_key,
            Mode::ColorKey => self.rgb_key,
            Mode::PaletteKey if self.p == Treatment::Convert => self.p_key,
            Mode::Palette | Mode::PaletteKey => self.p,
            Mode::Bilevel => self.bilevel,
        }
    }
}

impl Treatment {
    /// Returns whether this treatment modifies the pixels of `image`, and so needs an owned copy.
    pub(crate) fn changes(self, image: &DynamicImage) -> bool {
        match image {
            DynamicImage::ImageLumaA8(_) => true,
            DynamicImage::ImageRgba8(_) => self != Treatment::Convert,
            _ => false,
        }
    }

    /// Returns whether this treatment would make a flat color of a drawing that is only in the
    /// alpha channel of `image`.
    pub(crate) fn erases(self, image: &DynamicImage) -> bool {
        if !image.color().has_alpha() {
            return false;
        }
        let channels = usize::from(image.color().channel_count());
        let mut pixels = image.as_bytes().chunks_exact(channels);
        let Some([color @ .., alpha]) = pixels.clone().next() else { return false };
        let drops_alpha = match self {
            Treatment::Convert => true,
            // Transparent pixels become black, so any other color stays visible.
            Treatment::ResizeFirst => color.iter().all(|level| *level == 0),
            Treatment::Background(_) => false,
        };
        drops_alpha
            && pixels.clone().all(|pixel| pixel.starts_with(color))
            && pixels.any(|pixel| pixel.last() != Some(alpha))
    }

    /// Applies the part of this treatment that precedes the resize. The result has 1, 3 or 4
    /// channels.
    pub(crate) fn apply(self, image: DynamicImage) -> DynamicImage {
        match (self, image) {
            (Treatment::Convert, DynamicImage::ImageLumaA8(pixels)) => {
                let gray = |x, y| Luma([pixels.get_pixel(x, y)[0]]);
                GrayImage::from_fn(pixels.width(), pixels.height(), gray).into()
            }
            (_, image @ DynamicImage::ImageLumaA8(_)) => self.apply(image.into_rgba8().into()),
            (Treatment::Background(background), mut image) => {
                map_colors(&mut image, |color, alpha, channel| {
                    (color * alpha + u32::from(background[channel]) * (255 - alpha) + 127) / 255
                });
                image
            }
            (_, image) => image,
        }
    }
}

/// Multiplies the colors by their alpha, so that invisible pixels do not bleed into visible pixels.
pub(crate) fn premultiply(image: &mut DynamicImage) {
    map_colors(image, |color, alpha, _| (color * alpha + 127) / 255);
}

/// Undoes [`premultiply`], as far as it can.
pub(crate) fn unpremultiply(image: &mut DynamicImage) {
    map_colors(image, |color, alpha, _| (255 * color).checked_div(alpha).unwrap_or(color).min(255));
}

/// Replaces each color of a pixel that is not opaque by `function(color, alpha, channel)`.
fn map_colors(image: &mut DynamicImage, function: impl Fn(u32, u32, usize) -> u32) {
    let DynamicImage::ImageRgba8(pixels) = image else { return };
    for [colors @ .., alpha] in pixels.as_chunks_mut::<4>().0 {
        if *alpha < u8::MAX {
            for (channel, color) in colors.iter_mut().enumerate() {
                *color = function((*color).into(), (*alpha).into(), channel) as u8;
            }
        }
    }
}
