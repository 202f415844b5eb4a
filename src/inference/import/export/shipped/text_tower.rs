//! Embeds texts with the shipped text tower of CLIP or SigLIP.
//!
//! `dlc_export/shipping/text_tower.py` exports the graph. It takes the embeddings of one text's
//! tokens, of shape `[1, tokens, width]`, and returns the text's embedding from the last token.

use dlc_model::tensor::{Elements, Tensor};
use dlc_model::weights::WeightsFile;
use dlc_os::progress;
use dlc_runners::RawRunner;
use dlc_tokenizer::{Length, Request, TokenizerError};
use dlc_weights::Tensors;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::tensors;
use crate::export::checkpoint::Checkpoint;
use crate::export::error::{ExportError, invalid};

const OUTPUT: &str = "text_embeds";
/// The default of CLIP's `eos_token_id`.
const CLIP_END_TOKEN: u64 = 49_407;
/// The `eos_token_id` in CLIP's first files. It is wrong, so transformers pools at the largest id.
const LEGACY_END_TOKEN: u64 = 2;

/// The embeddings of some texts. The logit of a text for an image is `scale * cosine + bias`.
#[derive(Serialize, Deserialize)]
pub(crate) struct TextEmbeddings {
    /// One unit vector per text.
    pub(crate) embeddings: Vec<Vec<f32>>,
    pub(crate) scale: f32,
    pub(crate) bias: f32,
}

/// What the graph of a text tower takes.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TextTower {
    /// The name of the tensor that has the embedding of each token.
    token_table: String,
    /// The maximum number of tokens.
    positions: usize,
    /// Whether each text is padded to `positions` tokens, as in SigLIP. Otherwise the tower is
    /// CLIP's, which pools at an end token.
    is_padded: bool,
}

impl TextTower {
    /// Returns the tokens of each text, up to the token at which the tower pools. Fails with
    /// [`TokenizerError::Unsupported`] if only transformers can reproduce the tokenizer.
    pub(super) fn tokenize(
        &self,
        checkpoint: &Checkpoint,
        config: &Value,
        texts: &[String],
    ) -> Result<Vec<Vec<u32>>, ExportError> {
        let (usual_class, length) = if self.is_padded {
            ("SiglipTokenizer", Length::Exactly(self.positions))
        } else {
            ("CLIPTokenizer", Length::AtMost(self.positions))
        };
        let default_class = config["tokenizer_class"].as_str().unwrap_or(usual_class).into();
        let request = Request { default_class, length, texts: texts.into() };
        let mut tokens = dlc_tokenizer::tokenize(&checkpoint.read_tokenizer()?, &request)?;
        if !self.is_padded {
            let unusual = || TokenizerError::Unsupported("its eos_token_id is unusual".into());
            let end = read_end_token(config).ok_or_else(unusual)?;
            tokens.iter_mut().for_each(|ids| ids.truncate(find_pooled(ids, end) + 1));
        }
        Ok(tokens)
    }

    /// Runs the tower's `graph` with the checkpoint's `tensors` on the `tokens` of each text.
    pub(super) fn embed(
        &self,
        graph: &[u8],
        tensors: &Tensors,
        tokens: &[Vec<u32>],
    ) -> Result<TextEmbeddings, ExportError> {
        let file = WeightsFile::in_memory(|out| tensors::bind(graph, tensors, out))?;
        let (runner, _) = RawRunner::start(&file)?;
        drop(file);
        let bar = progress::steps(tokens.len() as u64, "embed texts");
        let mut embeddings = Vec::new();
        for ids in tokens {
            let mut outputs = runner.run_on_tensor(self.look_up(tensors, ids)?, &[OUTPUT])?;
            let output = outputs.remove(OUTPUT).and_then(to_unit_vector);
            embeddings
                .push(output.ok_or_else(|| invalid("the text tower", "it returns NaN or 0"))?);
            bar.inc(1);
        }
        // CLIP has no bias.
        let bias = read_scalar(tensors, "logit_bias")?.unwrap_or(0.0);
        let scale = read_scalar(tensors, "logit_scale")?.expect("the tensors were compared").exp();
        Ok(TextEmbeddings { embeddings, scale, bias })
    }

    /// Returns the graph's input for a text with these token `ids`.
    fn look_up(&self, tensors: &Tensors, ids: &[u32]) -> Result<Tensor, ExportError> {
        let table = &tensors[&self.token_table];
        let &[rows, width] = table.shape() else { unreachable!("the tensors were compared") };
        if ids.is_empty() || ids.iter().any(|id| u64::from(*id) >= rows) {
            return Err(invalid("the tokenizer", "it gives no token, or one that the model lacks"));
        }
        let mut values = Vec::new();
        for id in ids {
            let row = table.read_row(u64::from(*id));
            values
                .extend(row.map_err(|error| tensors::read_error(&self.token_table, table, error))?);
        }
        Ok(Tensor::new(vec![1, ids.len(), width as usize], values))
    }
}

/// Returns CLIP's `eos_token_id`, or `None` if that is not one number.
fn read_end_token(config: &Value) -> Option<u64> {
    // In old files, this setting replaces the whole of `text_config`.
    let replacement = Some(&config["text_config_dict"]).filter(|settings| settings.is_object());
    let settings = replacement.unwrap_or(&config["text_config"]);
    settings.get("eos_token_id").map_or(Some(CLIP_END_TOKEN), Value::as_u64)
}

/// Returns the position of the token at which CLIP pools, given its `end` token.
fn find_pooled(ids: &[u32], end: u64) -> usize {
    let largest = ids.iter().max().copied().unwrap_or_default();
    let wanted = if end == LEGACY_END_TOKEN { largest.into() } else { end };
    // Without that token, the argmax in transformers is 0.
    ids.iter().position(|id| u64::from(*id) == wanted).unwrap_or(0)
}

fn to_unit_vector(output: Tensor) -> Option<Vec<f32>> {
    let Elements::Floats(values) = output.elements else { return None };
    let length = values.iter().map(|value| f64::from(*value).powi(2)).sum::<f64>().sqrt();
    let unit = values.iter().map(|value| (f64::from(*value) / length) as f32);
    length.is_normal().then(|| unit.collect())
}

fn read_scalar(tensors: &Tensors, name: &str) -> Result<Option<f32>, ExportError> {
    let Some(tensor) = tensors.get(name) else { return Ok(None) };
    let data = tensors::read(name, tensor)?.data;
    Ok(data.first_chunk().map(|value| f32::from_le_bytes(*value)))
}
