//! The image processor classes of `transformers` that we reproduce, with their defaults.
//!
//! `tests/reference/processors.py` compares every entry of `CLASSES` with the class itself.

use dlc_model::manifest::Filter::{self, Bicubic, Bilinear};

use super::settings::Size::{self, Bounded, Exact, Shorter};

/// The endings of a class name. All of them stand for the same preprocessing.
const SUFFIXES: [&str; 4] =
    ["ImageProcessor", "ImageProcessorFast", "ImageProcessorPil", "FeatureExtractor"];

/// The names without a suffix that stand for no particular class, as in `ImageFeatureExtractor`.
const GENERIC_STEMS: [&str; 3] = ["", "Image", "Base"];
/// The classes that accept `pad_size`, but never read it.
const IGNORING_PAD_SIZE: [&str; 8] = [
    "Beit",
    "ConvNext",
    "DINOv3ViT",
    "DPT",
    "EfficientNet",
    "MobileNetV2",
    "MobileViT",
    "Segformer",
];

/// The mean and standard deviation of red, green and blue, for values from 0 to 1.
#[derive(Clone, Copy)]
pub(super) struct Statistics {
    pub(super) mean: [f32; 3],
    pub(super) std: [f32; 3],
}

/// ImageNet's statistics, which most models expect.
pub(super) const IMAGENET: Statistics =
    Statistics { mean: [0.485, 0.456, 0.406], std: [0.229, 0.224, 0.225] };
const OPENAI: Statistics = Statistics {
    mean: [0.481_454_66, 0.457_827_5, 0.408_210_73],
    std: [0.268_629_54, 0.261_302_6, 0.275_777_1],
};
/// The statistics that map pixel values to the range from -1 to 1.
const SYMMETRIC: Statistics = Statistics { mean: [0.5; 3], std: [0.5; 3] };

/// How an image processor class of `transformers` deviates from the generic steps: resize, center
/// crop, rescale, normalize.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    Generic,
    /// Crops `crop_pct` of the shorter side. If `size` is 384 or more, stretches the image instead.
    ConvNext,
    /// Never crops. An integer `size` is the shorter side, and `max_size` bounds the longer side.
    Detr,
    /// Can keep the aspect ratio, round the size, and pad to a multiple of `size_divisor`.
    Dpt,
    /// Subtracts 1 with `rescale_offset`, and divides by `image_std` again with `include_top`.
    EfficientNet,
    /// Resizes the shorter side to 256 / 224 times the configured size.
    Levit,
    /// Never normalizes, and takes BGR.
    MobileVit,
    /// Divides `size` by `crop_pct`.
    PoolFormer,
    /// As [`Family::Detr`], without antialiasing.
    RfDetr,
    /// Never crops, and takes no `shortest_edge` without a `longest_edge`.
    RtDetr,
    /// Never crops.
    Uncropped,
    /// As [`Family::Detr`], with sides that are multiples of 16.
    Yolos,
}

impl Family {
    /// Returns the settings that only this family reads.
    pub(super) fn settings(self) -> &'static [&'static str] {
        match self {
            Family::Generic | Family::Levit | Family::RtDetr | Family::Uncropped => &[],
            Family::ConvNext | Family::PoolFormer => &["crop_pct"],
            Family::Detr | Family::RfDetr | Family::Yolos => &["max_size"],
            Family::Dpt => &["keep_aspect_ratio", "ensure_multiple_of", "size_divisor"],
            Family::EfficientNet => &["include_top", "rescale_offset"],
            // Apple's files have `do_flip_channels`, which `transformers` has never read.
            Family::MobileVit => &["do_flip_channel_order", "do_flip_channels"],
        }
    }

    /// Returns whether the family resizes as DETR does: an integer `size` is the image's shorter
    /// side, `max_size` limits the longer side, and there is no center crop.
    pub(super) fn is_detr(self) -> bool {
        matches!(self, Family::Detr | Family::RfDetr | Family::Yolos)
    }
}

/// A processor class. The fields hold its defaults for the settings of the same name.
pub(super) struct Class {
    /// The name of the class, without a suffix such as `ImageProcessor`.
    pub(super) name: &'static str,
    pub(super) family: Family,
    pub(super) size: Size,
    /// Whether an integer `size` is a square rather than the shorter side.
    pub(super) default_to_square: bool,
    pub(super) do_center_crop: bool,
    pub(super) crop_size: Option<u32>,
    pub(super) resample: Filter,
    pub(super) do_normalize: bool,
    /// The defaults of `image_mean` and `image_std`.
    pub(super) statistics: Statistics,
}

const DETR_SIZE: Size = Bounded { shorter: 800, longer: 1333 };

pub(super) static CLASSES: [Class; 25] = [
    class("Beit", Exact([224; 2]), Bicubic, SYMMETRIC).optional_crop(224),
    class("Bit", Shorter(224), Bicubic, OPENAI).crop(224),
    class("Blip", Exact([384; 2]), Bicubic, OPENAI),
    class("ChineseCLIP", Shorter(224), Bicubic, OPENAI).crop(224),
    class("CLIP", Shorter(224), Bicubic, OPENAI).crop(224),
    class("ConditionalDetr", DETR_SIZE, Bilinear, IMAGENET).family(Family::Detr),
    class("ConvNext", Shorter(384), Bicubic, SYMMETRIC).family(Family::ConvNext),
    class("DeformableDetr", DETR_SIZE, Bilinear, IMAGENET).family(Family::Detr),
    class("DeiT", Exact([256; 2]), Bicubic, SYMMETRIC).crop(224),
    class("Detr", DETR_SIZE, Bilinear, IMAGENET).family(Family::Detr),
    class("DINOv3ViT", Exact([224; 2]), Bilinear, IMAGENET),
    class("DPT", Exact([384; 2]), Bicubic, SYMMETRIC).family(Family::Dpt),
    class("EfficientNet", Exact([346; 2]), Bicubic, SYMMETRIC)
        .optional_crop(289)
        .family(Family::EfficientNet),
    class("Levit", Shorter(224), Bicubic, IMAGENET).crop(224).family(Family::Levit),
    class("MobileNetV1", Shorter(256), Bilinear, SYMMETRIC).crop(224),
    class("MobileNetV2", Shorter(256), Bilinear, SYMMETRIC).crop(224),
    class("MobileViT", Shorter(224), Bicubic, SYMMETRIC).crop(256).family(Family::MobileVit),
    class("PoolFormer", Shorter(224), Bicubic, IMAGENET).crop(224).family(Family::PoolFormer),
    class("Pvt", Exact([224; 2]), Bicubic, IMAGENET),
    class("RfDetr", DETR_SIZE, Bilinear, IMAGENET).family(Family::RfDetr),
    Class {
        default_to_square: false,
        do_normalize: false,
        ..class("RTDetr", Exact([640; 2]), Bilinear, IMAGENET).family(Family::RtDetr)
    },
    class("Segformer", Exact([512; 2]), Bilinear, IMAGENET).family(Family::Uncropped),
    Class { default_to_square: false, ..class("Siglip", Exact([224; 2]), Bicubic, SYMMETRIC) },
    class("ViT", Exact([224; 2]), Bilinear, SYMMETRIC),
    class("Yolos", DETR_SIZE, Bilinear, IMAGENET).family(Family::Yolos),
];

/// Returns an image processor class that normalizes and does not crop.
const fn class(name: &'static str, size: Size, resample: Filter, statistics: Statistics) -> Class {
    Class {
        name,
        family: Family::Generic,
        size,
        default_to_square: matches!(size, Exact(_)),
        do_center_crop: false,
        crop_size: None,
        resample,
        do_normalize: true,
        statistics,
    }
}

impl Class {
    /// Looks up a name as a processor file gives it, such as `ViTImageProcessorFast`.
    pub(super) fn find(name: &str) -> Option<&'static Class> {
        let stem = SUFFIXES.iter().find_map(|suffix| name.strip_suffix(suffix))?;
        CLASSES.iter().find(|class| class.name == stem)
    }

    /// Returns whether `name` stands for no particular class, and so has no defaults and no steps
    /// of its own.
    pub(super) fn is_generic(name: &str) -> bool {
        let mut stems = SUFFIXES.iter().filter_map(|suffix| name.strip_suffix(suffix));
        stems.any(|stem| GENERIC_STEMS.contains(&stem))
    }

    pub(super) fn ignores_pad_size(&self) -> bool {
        IGNORING_PAD_SIZE.contains(&self.name)
    }

    const fn crop(self, side: u32) -> Class {
        Class { do_center_crop: true, ..self.optional_crop(side) }
    }

    /// Sets the default `crop_size`, but does not enable `do_center_crop`.
    const fn optional_crop(self, side: u32) -> Class {
        Class { crop_size: Some(side), ..self }
    }

    const fn family(self, family: Family) -> Class {
        Class { family, ..self }
    }
}
