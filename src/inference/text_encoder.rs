//! SigLIP's text encoder, which maps text into the same embedding space as images.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use dlc_model::backend::BackendError;
use dlc_model::tokenizer::{SEQUENCE_LENGTH, Tokenizer};
use dlc_protocol::client::TextEmbedding;
use dlc_protocol::types::Digest;
use ort::session::Session;
use ort::value::TensorRef;
use parking_lot::Mutex;

use crate::error::ort_error;
use crate::onnx::start_session;
use crate::torch::compute_threads;

const VOCABULARY_FILE: &str = "siglip-text.tokens";
const WEIGHTS_FILE: &str = "siglip-text.onnx";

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

    /// Returns the embedding of a text.
    ///
    /// # Errors
    ///
    /// Fails if the model cannot be loaded, or if inference fails.
    pub fn encode(&self, text: &str) -> Result<TextEmbedding, BackendError> {
        let mut loaded = self.loaded.lock();
        let (tokenizer, session) = match loaded.take() {
            Some(cached) => loaded.insert(cached),
            None => loaded.insert(load(&self.models)?),
        };
        let tokens = tokenizer.encode(text);
        let tensor = TensorRef::from_array_view(([1, SEQUENCE_LENGTH], &tokens.ids[..]))
            .map_err(ort_error)?;
        let outputs = session.run(ort::inputs![tensor]).map_err(ort_error)?;
        let (_, vector) = outputs[0].try_extract_tensor::<f32>().map_err(ort_error)?;
        Ok(TextEmbedding { vector: vector.to_vec(), is_truncated: tokens.is_truncated })
    }
}

fn load(models: &Path) -> Result<(Tokenizer, Session), BackendError> {
    let path = models.join(VOCABULARY_FILE);
    let vocabulary = read(&path)?;
    let tokenizer = str::from_utf8(&vocabulary).ok().and_then(Tokenizer::parse);
    let tokenizer = tokenizer.ok_or(BackendError::CorruptVocabulary(path))?;
    Ok((tokenizer, start_session(&read(&models.join(WEIGHTS_FILE))?, compute_threads())?))
}

/// Returns numbers that change whenever the encoder's files in `models` do.
pub(crate) fn file_stamps(models: &Path) -> Result<Vec<i64>, BackendError> {
    let mut stamps = Vec::new();
    for path in [VOCABULARY_FILE, WEIGHTS_FILE].map(|name| models.join(name)) {
        let file = path.metadata().map_err(|error| unreadable(&path, error))?;
        stamps.extend([file.ino() as i64, file.len() as i64, file.ctime(), file.ctime_nsec()]);
    }
    Ok(stamps)
}

/// Hashes the encoder's files in `models`.
pub(crate) fn digest(models: &Path) -> Result<Digest, BackendError> {
    let mut hasher = blake3::Hasher::new();
    for path in [VOCABULARY_FILE, WEIGHTS_FILE].map(|name| models.join(name)) {
        let hashed = File::open(&path).and_then(|file| hasher.update_reader(file).map(drop));
        hashed.map_err(|error| unreadable(&path, error))?;
    }
    Ok(Digest(hasher.finalize().into()))
}

fn read(path: &Path) -> Result<Vec<u8>, BackendError> {
    std::fs::read(path).map_err(|error| unreadable(path, error))
}

fn unreadable(path: &Path, error: io::Error) -> BackendError {
    BackendError::TextEncoderUnreadable { path: path.into(), reason: error.to_string() }
}
