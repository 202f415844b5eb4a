//! What the files beside a network say of its images and its labels: `preprocessor_config.json` and `config.json`, as
//! Hugging Face and timm write them.

use std::io::ErrorKind;
use std::path::Path;

use serde_json::Value;

use crate::models::manifest::{Filter, Input, Resize};

/// The side of the images where nothing says it.
const SIDE: u32 = 224;
/// The usual share of the shorter side that a network sees.
const CROP: f64 = 0.875;
/// Of the images in ImageNet, which most networks expect.
const MEAN: [f32; 3] = [0.485, 0.456, 0.406];
const STD: [f32; 3] = [0.229, 0.224, 0.225];

pub struct Preprocessor {
    /// `preprocessor_config.json`, or `pretrained_cfg` in timm's `config.json`. `Null` if there is neither.
    images: Value,
    config: Value,
}

impl Preprocessor {
    /// Reads the files in the folder of a network, or beside the folder if that is called `onnx`.
    pub fn read(folder: &Path) -> Result<Preprocessor, String> {
        let outer = folder.parent().filter(|_| folder.ends_with("onnx"));
        let read = |name: &str| {
            for folder in [Some(folder), outer].into_iter().flatten() {
                let path = folder.join(name);
                let failed = |why| {
                    format!("has a bad {name} beside it ({why}): correct or remove that file")
                };
                match std::fs::read(&path) {
                    Ok(bytes) => {
                        let value = serde_json::from_slice(&bytes);
                        return value.map_err(|error| failed(error.to_string()));
                    }
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    Err(error) => return Err(failed(error.to_string())),
                }
            }
            Ok(Value::Null)
        };
        let (mut images, config) = (read("preprocessor_config.json")?, read("config.json")?);
        if images.is_null() {
            images = config["pretrained_cfg"].clone();
        }
        Ok(Preprocessor { images, config })
    }

    /// `graph` has the sides of the network's input, as far as they are fixed. They win over the settings.
    pub fn input(&self, graph: &[Option<u64>]) -> Result<Input, String> {
        let [_, channels, height, width] = graph else {
            return Err(format!(
                "takes an input with {} sides instead of images, channels, height and width: export a network for images",
                graph.len()
            ));
        };
        if !matches!(channels, None | Some(1 | 3)) {
            return Err("does not take the channels first: export it with an input of [images, 3, height, width]".into());
        }
        let images = &self.images;
        let size = sides(&images["size"]).or(sides(&images["input_size"]));
        let crop = sides(&images["crop_size"]).filter(|_| images["do_center_crop"] != false);
        let shorter = number(&images["size"]["shortest_edge"]);
        let shorter = shorter.or(number(&images["size"]).filter(|_| crop.is_some()));
        let wanted = crop.or(size).or(shorter.map(|side| [side; 2]));
        let wanted = wanted.unwrap_or([SIDE; 2]);
        let fixed = |graph: &Option<u64>, side| graph.map_or(side, |side| side as u32);
        let found = [fixed(height, wanted[0]), fixed(width, wanted[1])];
        let larger = f64::from(found[0].max(found[1]));
        // The network may have been exported for images of another size.
        let scale = larger / f64::from(wanted[0].max(wanted[1]));
        let scaled = |side: u32| (f64::from(side) * scale).round() as u32;
        // timm does not write the usual share.
        let is_plain = images.is_null() || images.get("input_size").is_some();
        let share = images["crop_pct"].as_f64().or(is_plain.then_some(CROP));
        let resize = match share {
            _ if images["crop_mode"] == "squash" => Resize::Exact(found),
            // Whoever trains a network on rectangles usually squeezes the images into them.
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
        })
    }

    fn filter(&self) -> Filter {
        let name = &self.images["interpolation"];
        // As Pillow numbers them.
        match (self.images["resample"].as_u64(), name.as_str()) {
            (Some(0), _) | (None, Some("nearest")) => Filter::Nearest,
            (Some(1), _) | (None, Some("lanczos")) => Filter::Lanczos,
            (Some(3), _) | (None, Some("bicubic")) => Filter::Bicubic,
            (Some(4), _) | (None, Some("box")) => Filter::Box,
            (Some(5), _) | (None, Some("hamming")) => Filter::Hamming,
            _ => Filter::Bilinear,
        }
    }

    /// Mean and standard deviation of each channel, for values from 0 to 1.
    pub fn normalisation(&self, channels: u32) -> [Vec<f32>; 2] {
        let images = &self.images;
        let numbers = |names: [&str; 2], usual: [f32; 3], plain: f32| {
            let found = names.iter().find_map(|name| images[*name].as_array());
            let numbers = found.map(|it| it.iter().flat_map(Value::as_f64).map(|it| it as f32));
            match numbers {
                _ if images["do_normalize"] == false => vec![plain; channels as usize],
                Some(numbers) => numbers.collect(),
                None if channels == 3 => usual.into(),
                None => vec![plain; channels as usize],
            }
        };
        let mean = numbers(["image_mean", "mean"], MEAN, 0.0);
        let std = numbers(["image_std", "std"], STD, 1.0);
        // What the network expects instead of values from 0 to 1.
        let factor = if images["do_rescale"] == false {
            255.0
        } else {
            255.0 * images["rescale_factor"].as_f64().unwrap_or(1.0 / 255.0)
        };
        [mean, std].map(|numbers| numbers.iter().map(|it| it / factor as f32).collect())
    }

    /// The labels in the order of the outputs.
    pub fn labels(&self) -> Result<Option<Vec<String>>, String> {
        let text = |label: &Value| label.as_str().map_or_else(|| label.to_string(), Into::into);
        let numbered = &self.config["id2label"];
        if let Some(labels) = numbered.as_object() {
            let label = |number: usize| labels.get(&number.to_string()).map(text);
            let labels: Option<_> = (0..labels.len()).map(label).collect();
            let gap =
                "has a gap in `id2label` of config.json: give each output a label, from \"0\" on";
            return labels.map(Some).ok_or_else(|| gap.into());
        }
        let lists = [numbered, &self.config["label_names"], &self.images["label_names"]];
        let list = lists.into_iter().find_map(Value::as_array);
        Ok(list.map(|labels| labels.iter().map(text).collect()))
    }

    /// Tells how images are prepared.
    pub fn note(&self, input: &Input) -> String {
        let Input { height, width, .. } = input;
        let filter = format!("{:?}", input.filter).to_lowercase();
        let size = match input.scaling() {
            Resize::Exact([height, width]) => format!("{width}x{height}"),
            Resize::Shorter(side) => format!("a shorter side of {side}"),
        };
        let note = format!("images scaled to {size} ({filter}), centre of {width}x{height}");
        if self.images.is_null() {
            format!(
                "there is no preprocessor_config.json beside it, so {note}, colours as for ImageNet"
            )
        } else {
            note
        }
    }
}

fn number(value: &Value) -> Option<u32> {
    value.as_u64().and_then(|number| number.try_into().ok())
}

/// Height and width: of a square, by their names, or after the channels.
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
    use super::*;
    use serde_json::json;

    fn settings(images: Value, config: Value) -> Preprocessor {
        Preprocessor { images, config }
    }

    #[test]
    fn images_are_scaled_as_the_settings_say() {
        let any = [None, Some(3), None, None];
        let fixed = |side| [Some(1), Some(3), Some(side), Some(side)];
        let shorter = Resize::Shorter;
        for (images, graph, side, resize) in [
            (Value::Null, any, 224, shorter(256)),
            (Value::Null, fixed(288), 288, shorter(329)),
            // As in google/vit-base-patch16-224, microsoft/resnet-50, CLIP, DeiT, ConvNeXt and DINOv2.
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
                Resize::Exact([224; 2]),
            ),
        ] {
            let found = settings(images.clone(), Value::Null).input(&graph).expect("valid");
            let expected = (side, side, Some(resize));
            assert_eq!((found.height, found.width, found.resize), expected, "{images}");
        }
    }

    #[test]
    fn colours_and_labels_are_those_of_the_settings() {
        let plain = settings(json!({"do_normalize": false}), Value::Null).normalisation(3);
        assert_eq!(plain, [vec![0.0; 3], vec![1.0; 3]]);
        let images = json!({"image_mean": [0.5], "image_std": [0.25], "do_rescale": false});
        let [mean, std] = settings(images, Value::Null).normalisation(1);
        assert!((mean[0] - 0.5 / 255.0).abs() < 1e-9 && (std[0] - 0.25 / 255.0).abs() < 1e-9);
        let labels = |config| settings(Value::Null, config).labels();
        let names = |names: &[&str]| Ok(Some(names.iter().map(|name| name.to_string()).collect()));
        assert_eq!(
            labels(json!({"id2label": {"10": "k", "0": "a"}})).map(drop),
            Err("has a gap in `id2label` of config.json: give each output a label, from \"0\" on"
                .into())
        );
        assert_eq!(labels(json!({"id2label": {"1": "b", "0": "a"}})), names(&["a", "b"]));
        assert_eq!(labels(json!({"label_names": ["x", "y"]})), names(&["x", "y"]));
        assert_eq!(labels(Value::Null), Ok(None));
    }
}
