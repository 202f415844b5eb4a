//! Turns texts into numbers that can be compared with those of photographs.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use dlc_model::tokenizer::{LENGTH, Tokens};
use ort::session::Session;
use ort::value::TensorRef;
use parking_lot::Mutex;

use crate::onnx::start_session;
use crate::torch::lanes;

/// The network for texts. The first text loads it.
pub struct Texts {
    models: PathBuf,
    loaded: Mutex<Option<(Tokens, Session)>>,
}

impl Texts {
    /// `models` is the folder of the networks.
    pub fn new(models: PathBuf) -> Texts {
        Texts { models, loaded: Mutex::default() }
    }

    /// Returns the numbers of a text, as a vector of the length 1.
    ///
    /// *Errors*: the network is missing, or does not work.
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
        let missing = || format!("{}: run `make models`, or install again", path.display());
        std::fs::read(&path).with_context(missing)
    };
    let table = String::from_utf8(read("siglip-text.tokens")?)?;
    let tokens = Tokens::parse(&table).context("siglip-text.tokens is damaged")?;
    Ok((tokens, start_session(&read("siglip-text.onnx")?, lanes())?))
}
