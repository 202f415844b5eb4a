//! SigLIP's text encoder, which maps text into the same embedding space as images.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use dlc_model::tokenizer::{SEQUENCE_LENGTH, Tokenizer};
use ort::session::Session;
use ort::value::TensorRef;
use parking_lot::Mutex;

use crate::onnx::start_session;
use crate::torch::compute_threads;

/// A tokenizer and text model, both loaded on first use.
pub struct TextEncoder {
    models: PathBuf,
    loaded: Mutex<Option<(Tokenizer, Session)>>,
}

impl TextEncoder {
    /// Creates an encoder that loads its files from the directory `models`.
    pub fn new(models: PathBuf) -> TextEncoder {
        TextEncoder { models, loaded: Mutex::default() }
    }

    /// Returns the embedding of a text, with unit norm.
    ///
    /// # Errors
    ///
    /// Fails if the model cannot be loaded, or if inference fails.
    pub fn encode(&self, text: &str) -> Result<Vec<f32>> {
        let mut loaded = self.loaded.lock();
        let (tokens, session) = match loaded.take() {
            Some(cached) => loaded.insert(cached),
            None => loaded.insert(load(&self.models)?),
        };
        let tokens = tokens.encode(text);
        let tensor = TensorRef::from_array_view(([1, SEQUENCE_LENGTH], &tokens[..]))?;
        let outputs = session.run(ort::inputs![tensor])?;
        Ok(outputs[0].try_extract_tensor::<f32>()?.1.to_vec())
    }
}

fn load(models: &Path) -> Result<(Tokenizer, Session)> {
    let read = |name: &str| {
        let path = models.join(name);
        let missing = || format!("cannot read {}: run `make models`, or reinstall", path.display());
        std::fs::read(&path).with_context(missing)
    };
    let vocabulary = String::from_utf8(read("siglip-text.tokens")?)?;
    let tokenizer = Tokenizer::parse(&vocabulary).context("siglip-text.tokens is corrupt")?;
    Ok((tokenizer, start_session(&read("siglip-text.onnx")?, compute_threads())?))
}
