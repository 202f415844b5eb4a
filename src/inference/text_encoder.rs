//! SigLIP's text encoder, which maps text into the same embedding space as images.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use dlc_model::tokenizer::{LENGTH, Tokens};
use ort::session::Session;
use ort::value::TensorRef;
use parking_lot::Mutex;

use crate::onnx::start_session;
use crate::torch::lanes;

/// A tokenizer and text model, both loaded on first use.
pub struct Texts {
    models: PathBuf,
    loaded: Mutex<Option<(Tokens, Session)>>,
}

impl Texts {
    /// Creates an encoder that loads its files from the directory `models`.
    pub fn new(models: PathBuf) -> Texts {
        Texts { models, loaded: Mutex::default() }
    }

    /// Returns the embedding of a text, with unit norm.
    ///
    /// # Errors
    ///
    /// Fails if the model cannot be loaded, or if inference fails.
    pub fn encode(&self, text: &str) -> Result<Vec<f32>> {
        let mut loaded = self.loaded.lock();
        let (tokens, session) = match loaded.take() {
            Some(known) => loaded.insert(known),
            None => loaded.insert(load(&self.models)?),
        };
        let tokens = tokens.of(text);
        let tensor = TensorRef::from_array_view(([1, LENGTH], &tokens[..]))?;
        let results = session.run(ort::inputs![tensor])?;
        Ok(results[0].try_extract_tensor::<f32>()?.1.to_vec())
    }
}

fn load(models: &Path) -> Result<(Tokens, Session)> {
    let read = |name: &str| {
        let path = models.join(name);
        let missing = || format!("cannot read {}: run `make models`, or reinstall", path.display());
        std::fs::read(&path).with_context(missing)
    };
    let table = String::from_utf8(read("siglip-text.tokens")?)?;
    let tokens = Tokens::parse(&table).context("siglip-text.tokens is corrupt")?;
    Ok((tokens, start_session(&read("siglip-text.onnx")?, lanes())?))
}
