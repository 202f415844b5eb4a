//! Derives a model's image preprocessing (resize, crop, normalization) from exporter metadata.
//!
//! The setting names are those of Hugging Face `transformers` and timm.

use dlc_model::manifest::{Filter, Input, Resize};
use serde_json::Value;

/// Input size in pixels if neither the graph nor the metadata gives one.
const SIDE: u32 = 224;
/// The usual center crop, as a fraction of the shorter side (224 / 256).
const CROP: f64 = 0.875;
/// ImageNet's channel statistics, which most models expect.
const MEAN: [f32; 3] = [0.485, 0.456, 0.406];
const STD: [f32; 3] = [0.229, 0.224, 0.225];

/// The configuration file of a Hugging Face image processor.
pub const HUGGING_FACE: &str = "preprocessor_config.json";
/// Groups of related settings. All settings of a group are taken from the same source.
const SIZES: [&str; 4] = ["size", "crop_size", "input_size", "crop_pct"];
const FILTERS: [&str; 2] = ["resample", "interpolation"];
const COLOURS: [&str; 8] = [
    "image_mean",
    "image_std",
    "mean",
    "std",
    "do_normalize",
    "do_rescale",
    "rescale_factor",
    FLIP,
];
const FLIP: &str = "do_flip_channel_order";

/// Settings with the names of their sources, in order of precedence. For each group, the first
/// source that has any of its settings wins.
pub struct Preprocessor<'a>(pub &'a [(Value, &'static str)]);

impl Preprocessor<'_> {
    fn about(&self, matter: &[&str]) -> (&Value, &str) {
        let found = self.0.iter().find(|(said, _)| matter.iter().any(|key| !said[key].is_null()));
        found.map_or((&Value::Null, "a guess, as for ImageNet"), |(said, place)| (said, place))
    }

    /// Derives the input size, resize and crop.
    ///
    /// `graph` is the model's input shape in NCHW order, with `None` for dynamic dimensions. Fixed
    /// dimensions override the settings.
    pub fn input(&self, graph: &[Option<u64>]) -> Result<Input, String> {
        let [_, channels, height, width] = graph else {
            return Err(format!(
                "takes an input with {} dimensions instead of [batch, channels, height, width]: \
                 export an image model",
                graph.len()
            ));
        };
        if !matches!(channels, None | Some(1 | 3)) {
            return Err("does not take 1 or 3 channels: export it with an input of shape \
                        [batch, 3, height, width]"
                .into());
        }
        let (images, place) = self.about(&SIZES);
        let size = sides(&images["size"]).or(sides(&images["input_size"]));
        let crop = sides(&images["crop_size"]).filter(|_| images["do_center_crop"] != false);
        let shorter = number(&images["size"]["shortest_edge"]);
        let shorter = shorter.or(number(&images["size"]).filter(|_| crop.is_some()));
        let wanted = crop.or(size).or(shorter.map(|side| [side; 2]));
        let wanted = wanted.unwrap_or([SIDE; 2]);
        let fixed = |graph: &Option<u64>, side| graph.map_or(side, |side| side as u32);
        let found = [fixed(height, wanted[0]), fixed(width, wanted[1])];
        let larger = f64::from(found[0].max(found[1]));
        // The model may have been exported for another input size than the settings give.
        let scale = larger / f64::from(wanted[0].max(wanted[1]));
        let scaled = |side: u32| (f64::from(side) * scale).round() as u32;
        // timm omits `crop_pct` if it has the default value.
        let is_plain = images.is_null() || images.get("input_size").is_some();
        let share = images["crop_pct"].as_f64().or(is_plain.then_some(CROP));
        let is_convnext =
            images["image_processor_type"].as_str().is_some_and(|it| it.starts_with("ConvNext"));
        let resize = match share {
            Some(share) if images["crop_mode"] == "squash" => {
                Resize::Exact(found.map(|side| (f64::from(side) / share) as u32))
            }
            _ if is_convnext && larger >= 384.0 => Resize::Exact(found),
            // Models with a rectangular input are usually trained on stretched, uncropped images.
            _ if images.is_null() && found[0] != found[1] => Resize::Exact(found),
            Some(share) if crop.is_none() => Resize::Shorter((larger / share) as u32),
            _ => match (shorter, crop.and(size)) {
                (Some(side), _) => Resize::Shorter(scaled(side)),
                (None, size) => Resize::Exact(size.map_or(found, |sides| sides.map(scaled))),
            },
        };
        Ok(Input {
            channels: fixed(channels, 3),
            height: found[0],
            width: found[1],
            resize: Some(resize),
            filter: self.filter(),
            rounds_down: place == HUGGING_FACE,
        })
    }

    fn filter(&self) -> Filter {
        let (images, _) = self.about(&FILTERS);
        // The integers are Pillow's `Resampling` values.
        match (images["resample"].as_u64(), images["interpolation"].as_str()) {
            (Some(0), _) | (None, Some("nearest")) => Filter::Nearest,
            (Some(1), _) | (None, Some("lanczos")) => Filter::Lanczos,
            (Some(3), _) | (None, Some("bicubic")) => Filter::Bicubic,
            (Some(4), _) | (None, Some("box")) => Filter::Box,
            (Some(5), _) | (None, Some("hamming")) => Filter::Hamming,
            (None, Some("linear")) => Filter::Linear,
            _ => Filter::Bilinear,
        }
    }

    /// Mean and standard deviation of each channel, for values from 0 to 1.
    pub fn normalisation(&self, channels: u32) -> [Vec<f32>; 2] {
        let (images, _) = self.about(&COLOURS);
        let numbers = |names: [&str; 2], usual: [f32; 3], plain: f32| {
            let found = names.iter().map(|name| &images[*name]).find(|it| !it.is_null());
            let numbers = match found.map(list) {
                _ if images["do_normalize"] == false => vec![plain],
                Some(numbers) => numbers.into_iter().map(|it| it as f32).collect(),
                // MobileViT, recognizable by this setting, does not normalize.
                None if channels == 3
                    && images[FLIP].is_null()
                    && images["do_rescale"] != false =>
                {
                    usual.into()
                }
                None => vec![plain],
            };
            if numbers.len() == 1 { numbers.repeat(channels as usize) } else { numbers }
        };
        let mean = numbers(["image_mean", "mean"], MEAN, 0.0);
        let std = numbers(["image_std", "std"], STD, 1.0);
        // The upper end of the model's input range before normalization.
        let factor = if images["do_rescale"] == false {
            255.0
        } else {
            255.0 * images["rescale_factor"].as_f64().unwrap_or(1.0 / 255.0)
        };
        [mean, std].map(|numbers| numbers.iter().map(|it| it / factor as f32).collect())
    }

    /// Returns whether the model expects the channel order BGR.
    pub fn is_blue_first(&self) -> bool {
        self.about(&COLOURS).0[FLIP] == true
    }

    /// Describes the preprocessing and its sources for the user.
    pub fn note(&self, input: &Input) -> String {
        let Input { height, width, .. } = input;
        let filter = format!("{:?}", input.filter).to_lowercase();
        let size = match input.scaling() {
            Resize::Exact([height, width]) => format!("{width}x{height}"),
            Resize::Shorter(side) => format!("a shorter side of {side}"),
        };
        let [mean, std] = self.normalisation(input.channels);
        let [black, white] = [0.0, 1.0].map(|value| {
            ((value - mean.first().unwrap_or(&0.0)) / std.first().unwrap_or(&1.0) * 10.0).round()
                / 10.0
        });
        let order = if self.is_blue_first() { ", BGR" } else { "" };
        let [(_, sizes), (_, colours)] = [self.about(&SIZES), self.about(&COLOURS)];
        format!(
            "images resized to {size} ({filter}), center crop of {width}x{height} ({sizes}), pixel \
             values from {black} to {white}{order} ({colours})"
        )
    }
}

/// Parses a scalar or an array of numbers.
pub fn list(value: &Value) -> Vec<f64> {
    let all = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    all.iter().flat_map(Value::as_f64).collect()
}

fn number(value: &Value) -> Option<u32> {
    value.as_u64().and_then(|number| number.try_into().ok())
}

/// Parses `[height, width]` from a scalar, an object, or the last two entries of an array.
fn sides(value: &Value) -> Option<[u32; 2]> {
    let [height, width] = match value {
        Value::Number(_) => [value; 2],
        Value::Array(sides) => sides.last_chunk::<2>()?.each_ref(),
        _ => [&value["height"], &value["width"]],
    };
    Some([number(height)?, number(width)?])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn images_are_scaled_as_the_settings_say() {
        let any = [None, Some(3), None, None];
        let fixed = |side| [Some(1), Some(3), Some(side), Some(side)];
        let shorter = Resize::Shorter;
        for (images, graph, side, resize) in [
            (Value::Null, any, 224, shorter(256)),
            (Value::Null, fixed(288), 288, shorter(329)),
            // As in google/vit-base-patch16-224, microsoft/resnet-50, CLIP, DeiT, ConvNeXt and
            // DINOv2.
            (json!({"size": {"height": 224, "width": 224}}), any, 224, Resize::Exact([224; 2])),
            (json!({"size": 224}), any, 224, Resize::Exact([224; 2])),
            (json!({"size": 224, "crop_pct": 0.875}), any, 224, shorter(256)),
            (json!({"size": 224, "crop_size": 224}), any, 224, shorter(224)),
            (
                json!({"size": {"height": 256, "width": 256}, "crop_size": {"height": 224, "width": 224}}),
                any,
                224,
                Resize::Exact([256; 2]),
            ),
            (json!({"size": {"shortest_edge": 224}, "crop_pct": 0.875}), any, 224, shorter(256)),
            (
                json!({"size": {"shortest_edge": 256}, "crop_size": {"height": 224, "width": 224}}),
                any,
                224,
                shorter(256),
            ),
            (
                json!({"size": {"shortest_edge": 256}, "crop_size": 224}),
                fixed(112),
                112,
                shorter(128),
            ),
            // As in timm.
            (json!({"input_size": [3, 224, 224], "crop_pct": 0.95}), any, 224, shorter(235)),
            (json!({"input_size": [3, 240, 240]}), any, 240, shorter(274)),
            (
                json!({"input_size": [3, 224, 224], "crop_mode": "squash"}),
                any,
                224,
                Resize::Exact([256; 2]),
            ),
        ] {
            let found = Preprocessor(&[(images.clone(), "")]).input(&graph).expect("valid");
            let expected = (side, side, Some(resize));
            assert_eq!((found.height, found.width, found.resize), expected, "{images}");
        }
    }

    #[test]
    fn colours_are_those_of_the_first_place_that_names_them() {
        let colours = |images: Value, channels| {
            let places =
                [(json!({"size": 9}), ""), (images, ""), (json!({"mean": 7, "std": 7}), "")];
            Preprocessor(&places).normalisation(channels)
        };
        assert_eq!(colours(json!({"do_normalize": false}), 3), [vec![0.0; 3], vec![1.0; 3]]);
        assert_eq!(colours(json!({}), 3), [vec![7.0; 3], vec![7.0; 3]]);
        let [mean, std] =
            colours(json!({"image_mean": [0.5], "image_std": [0.25], "do_rescale": false}), 1);
        assert!((mean[0] - 0.5 / 255.0).abs() < 1e-9 && (std[0] - 0.25 / 255.0).abs() < 1e-9);
    }
}
