//! Model manifests, `models/NAME.toml`: what input a network expects and what its outputs
//! mean.
//!
//! This module validates manifests. The package `networks` checks the contents of the weights file.
//!
//! A manifest may come from another node, so nothing in it is trusted. For example,
//! `weights` must be a plain file name, so that it cannot point outside the directory.

use std::io;
use std::path::Path;

use anyhow::{Result, anyhow, ensure};
use dlc_protocol::types::{Digest, ModelFile, ModelName};
use serde::{Deserialize, Serialize};

use crate::linear::Layer;
use crate::outputs::rank;

/// Enough for a last layer with 1,000 classes.
pub const MANIFEST_BYTES_MAX: u64 = 32 << 20;
/// The label of a photograph that no other label fits.
pub const NOT_SURE: &str = "not sure";
/// A further label fits a photograph if its probability is not this many times smaller than that of the best one.
const FITTING_SHARES: f32 = 10.0;
/// The labels of a short list are rivals. In a longer one, several often mean nearly the same.
const RIVALS_MAX: usize = 20;
/// The best label needs this many times the probability of a rival. That halves the wrong labels of flowers.
const LEAD: f32 = 3.0;
/// A label with this many times the probability of [`NOT_SURE`] needs no lead: a photograph can show a dog and a beach.
const CLEAR_SHARES: f32 = 50.0;
const INPUT_SIDE_MAX: u32 = 4096;
/// A node holds the decoded images of several tasks, with 12 bytes for each pixel.
const INPUT_PIXELS_MAX: u32 = 2 << 20;
pub const LABELS_MAX: usize = 100_000;
const LABEL_LENGTH_MAX: usize = 200;

pub fn check_label(label: &str) -> Result<(), String> {
    if label.is_empty() || label.len() > LABEL_LENGTH_MAX || label.chars().any(char::is_control) {
        return Err(format!(
            "{label:?}: a label has 1 to {LABEL_LENGTH_MAX} bytes and no control characters"
        ));
    }
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Architecture {
    Lenet,
    /// The tensors have torchvision's names.
    Resnet50,
    /// Any network: the weights file is an ONNX file, which also describes the layers.
    Onnx,
}

impl Architecture {
    /// The extension of the weights file.
    pub fn extension(self) -> &'static str {
        match self {
            Architecture::Lenet | Architecture::Resnet50 => "safetensors",
            Architecture::Onnx => "onnx",
        }
    }
}

/// Shape of one input, and how an image is scaled to it. At the end, the centre is cut out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Input {
    /// 1 (grey) or 3 (red, green, blue).
    pub channels: u32,
    pub height: u32,
    pub width: u32,
    /// Defaults to the larger one of `height` and `width`, for the shorter side.
    pub resize: Option<Resize>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub filter: Filter,
    /// Whether a margin of the crop that ends in half a pixel is rounded down, as by Hugging Face. Otherwise as by torchvision.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rounds_down: bool,
}

/// The size to which an image is scaled, in pixels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Resize {
    /// The shorter side gets this size, and the longer one keeps its proportion.
    Shorter(u32),
    /// Height and width, whatever the proportion.
    Exact([u32; 2]),
}

/// How an image is scaled. All but the last one are as in Pillow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Filter {
    Nearest,
    Box,
    #[default]
    Bilinear,
    Hamming,
    Bicubic,
    Lanczos,
    /// Between the four nearest pixels, however many are skipped: what TensorFlow and OpenCV call bilinear.
    Linear,
}

impl Input {
    pub fn len(&self) -> usize {
        self.channels as usize * self.height as usize * self.width as usize
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn scaling(&self) -> Resize {
        let larger = Resize::Shorter(self.height.max(self.width));
        self.resize.unwrap_or(larger)
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// The manifest file is called `NAME.toml`.
    pub name: ModelName,
    pub architecture: Architecture,
    /// File name of the weights, in the same directory as the manifest.
    pub weights: ModelFile,
    /// BLAKE3 digest of the weights file, 64 hexadecimal digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    pub input: Input,
    /// For each channel: subtracted from the pixel values, which range from 0 to 1.
    pub mean: Vec<f32>,
    /// For each channel: divides the result.
    pub std: Vec<f32>,
    /// One label for each output of the network, in order. Without labels, the answers are the numbers of the outputs.
    #[serde(default)]
    pub labels: Vec<String>,
    /// For a linear probe: the model whose embeddings it classifies, as `--model` names it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backbone: Option<String>,
    /// A linear head on the model's embeddings. It replaces the model's own outputs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub layer: Option<Layer>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Manifest {
    /// Parses and validates a manifest. `path` appears in errors only.
    pub fn parse(bytes: &[u8], path: &str) -> Result<Manifest> {
        let syntax = |cause: String| anyhow!("{path}: {cause}: correct the manifest");
        let text = std::str::from_utf8(bytes)
            .map_err(|error| syntax(format!("it is not UTF-8 text ({error})")))?;
        let manifest: Manifest = toml::from_str(text).map_err(|error| {
            let start = error.span().map_or(0, |span| span.start);
            let line = 1 + text.bytes().take(start).filter(|byte| *byte == b'\n').count();
            syntax(format!("line {line}: {}", error.message().replace('\n', " ")))
        })?;
        manifest.validate(path)?;
        Ok(manifest)
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let text = toml::to_string(self).expect("a manifest is a table");
        text.into_bytes()
    }

    /// Reads and validates the manifest file `path`, whose file name must match the
    /// model's name.
    pub fn read(path: &Path) -> Result<Manifest> {
        let shown = path.display().to_string();
        let length = std::fs::metadata(path).map_err(read_error(path))?.len();
        ensure!(
            length <= MANIFEST_BYTES_MAX,
            "{shown}: {length} bytes are too many: the limit is {MANIFEST_BYTES_MAX}: correct the manifest"
        );
        let bytes = std::fs::read(path).map_err(read_error(path))?;
        let manifest = Manifest::parse(&bytes, &shown)?;
        let stem = path.file_stem().unwrap_or_default();
        let name = &manifest.name;
        ensure!(
            stem == name.as_str(),
            "{shown}: field `name`: {name} is not the name of the file: rename the file to {name}.toml or change the field"
        );
        Ok(manifest)
    }

    fn validate(&self, path: &str) -> Result<()> {
        let checks = [
            ("weights", self.check_weights()),
            ("digest", self.check_digest()),
            ("input", self.check_input()),
            ("mean", self.check_channels("mean", &self.mean)),
            ("std", self.check_channels("std", &self.std)),
            ("std", self.check_std()),
            ("labels", self.check_labels()),
            ("layer", self.check_layer()),
        ];
        for (field, check) in checks {
            check.map_err(|problem| anyhow!("{path}: field `{field}`: {problem}"))?;
        }
        Ok(())
    }

    fn check_weights(&self) -> Result<(), String> {
        let wanted = self.architecture.extension();
        if self.weights.extension() != wanted {
            return Err(format!("{}: this architecture needs a .{wanted} file", self.weights));
        }
        Ok(())
    }

    fn check_digest(&self) -> Result<(), String> {
        match &self.digest {
            Some(hex) if self.weights_digest().is_none() => Err(format!(
                "{hex:?}: a BLAKE3 digest has 64 hexadecimal digits: correct it or remove the field"
            )),
            _ => Ok(()),
        }
    }

    fn check_input(&self) -> Result<(), String> {
        let Input { channels, height, width, .. } = self.input;
        if channels != 1 && channels != 3 {
            return Err(format!("channels = {channels}: use 1 (grey) or 3 (colour)"));
        }
        for (side, pixels) in [("height", height), ("width", width)] {
            if !(1..=INPUT_SIDE_MAX).contains(&pixels) {
                return Err(format!("{side} = {pixels}: use 1 to {INPUT_SIDE_MAX} pixels"));
            }
        }
        if height * width > INPUT_PIXELS_MAX {
            return Err(format!("{width} x {height}: use at most 2 megapixels"));
        }
        let sides = match self.input.scaling() {
            Resize::Shorter(side) => [side; 2],
            Resize::Exact(sides) => sides,
        };
        for (resize, least) in sides.into_iter().zip([height, width]) {
            if !(least..=INPUT_SIDE_MAX).contains(&resize) {
                return Err(format!(
                    "resize = {resize}: use {least} to {INPUT_SIDE_MAX}, so that the crop fits into the scaled image"
                ));
            }
        }
        match self.architecture {
            Architecture::Lenet if (channels, height, width) != (1, 28, 28) => Err(format!(
                "{channels} x {height} x {width}: lenet needs channels = 1, height = 28, width = 28"
            )),
            Architecture::Resnet50 if channels != 3 || height < 32 || width < 32 => Err(format!(
                "{channels} x {height} x {width}: resnet50 needs channels = 3 and at least 32 pixels on each side"
            )),
            _ => Ok(()),
        }
    }

    fn check_channels(&self, field: &str, values: &[f32]) -> Result<(), String> {
        if values.len() != self.input.channels as usize {
            return Err(format!(
                "{} numbers: give one {field} for each of the {} channels",
                values.len(),
                self.input.channels
            ));
        }
        match values.iter().find(|value| !value.is_finite()) {
            Some(value) => Err(format!("{value}: use finite numbers")),
            None => Ok(()),
        }
    }

    fn check_std(&self) -> Result<(), String> {
        match self.std.iter().find(|value| **value <= 0.0) {
            Some(value) => Err(format!("{value}: use numbers above 0")),
            None => Ok(()),
        }
    }

    fn check_labels(&self) -> Result<(), String> {
        let may_lack = self.architecture == Architecture::Onnx && self.layer.is_none();
        if (self.labels.is_empty() && !may_lack) || self.labels.len() > LABELS_MAX {
            return Err(format!(
                "{} labels: name each output of the network, 1 to {LABELS_MAX}",
                self.labels.len()
            ));
        }
        self.labels.iter().try_for_each(|label| check_label(label))
    }

    fn check_layer(&self) -> Result<(), String> {
        let Some(Layer { weights, biases }) = &self.layer else {
            return Ok(());
        };
        let mut numbers = weights.numbers.iter().chain(biases);
        if [weights.rows, biases.len()] != [self.labels.len(); 2]
            || !numbers.all(|number| number.is_finite())
        {
            return Err(
                "it does not fit the network or the labels: make it with `train NAME FOLDER`"
                    .into(),
            );
        }
        Ok(())
    }

    /// The best labels for these probabilities, best first. There is at least one. Those after [`NOT_SURE`] do not fit.
    pub fn rank(&self, shares: &[f32]) -> Result<Vec<(String, f32)>, String> {
        let name = &self.name;
        let ranked = rank(shares).filter(|ranked| !ranked.is_empty());
        let ranked = ranked.ok_or_else(|| {
            format!("model {name} gave no finite answer to this image: train the model again")
        })?;
        let named = ranked.into_iter().map(|(number, share)| {
            let label = match self.labels.get(number) {
                _ if self.labels.is_empty() => number.to_string(),
                Some(label) => label.clone(),
                None => {
                    return Err(format!(
                        "model {name} answered {number}, for which it has no label: correct the labels"
                    ));
                }
            };
            Ok((label, share))
        });
        let mut named: Vec<_> = named.collect::<Result<_, _>>()?;
        if self.knows_none() {
            self.keep_fitting(&mut named, shares[shares.len() - 1]);
        }
        Ok(named)
    }

    /// Whether the network can say that no label fits.
    pub fn knows_none(&self) -> bool {
        self.labels.last().is_some_and(|it| it == NOT_SURE)
    }

    /// Removes the labels that do not fit. `none` is the share of [`NOT_SURE`].
    fn keep_fitting(&self, ranked: &mut Vec<(String, f32)>, none: f32) {
        let (best, second) = (ranked[0].1, ranked.get(1).filter(|it| it.0 != NOT_SURE));
        let is_close = second.is_some_and(|(_, share)| best < LEAD * share);
        if is_close && self.labels.len() <= RIVALS_MAX && best < CLEAR_SHARES * none {
            *ranked = vec![(NOT_SURE.into(), none)];
        }
        // A daisy is also a little like a dahlia.
        let fits =
            |(label, share): &&(String, f32)| label != NOT_SURE && *share >= best / FITTING_SHARES;
        ranked.truncate(ranked.iter().take_while(fits).count().max(1));
    }

    /// Whether its weights come with the program. No file of a user is published under such a name.
    pub fn has_own_weights(&self) -> bool {
        self.weights.is_builtin()
    }

    /// Identifies the embeddings that this model computes with these `weights`. It covers the
    /// preprocessing, but not the head, so that all probes on a backbone share cached embeddings.
    pub fn embedding_digest(&self, weights: Digest) -> Digest {
        let inputs = serde_json::to_vec(&(weights, self.input, &self.mean, &self.std));
        Digest::of(&inputs.expect("numbers can be written as JSON"))
    }

    /// The digest that the weights must have, if the manifest has one.
    pub fn weights_digest(&self) -> Option<Digest> {
        let hash = blake3::Hash::from_hex(self.digest.as_deref()?).ok()?;
        Some(Digest(*hash.as_bytes()))
    }
}

pub fn read_error(path: &Path) -> impl Fn(io::Error) -> anyhow::Error {
    move |cause| {
        anyhow!("{}: cannot read it: {cause}: check that it exists and is readable", path.display())
    }
}

#[cfg(test)]
mod tests;
