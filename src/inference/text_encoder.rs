//! SigLIP's text encoder, which maps text into the same embedding space as images.
//!
//! It runs in a sandbox. The first request is the length of the vocabulary, the vocabulary and the
//! ONNX file. Each later one is a text, and its response is the embedding and a byte that says
//! whether the text was truncated.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytemuck::{cast_slice, pod_collect_to_vec};
use dlc_model::backend::{BackendError, TEXT_ENCODER_FILE, TextEncoderFn};
use dlc_model::tokenizer::{SEQUENCE_LENGTH, Tokenizer};
use dlc_protocol::client::{TextEmbedding, TextEmbeddings};
use dlc_protocol::types::Digest;
use dlc_sandbox::{OWN_PROGRAM, Sandbox, SandboxError};
use ort::session::Session;
use ort::value::TensorRef;
use parking_lot::Mutex;

use crate::error::ort_error;
use crate::onnx::{InputShapes, SessionOptions, start_session};

/// The name of the sandbox workload. Its argument is the number of threads.
pub(crate) const WORKLOAD: &str = "text";
const VOCABULARY_FILE: &str = "siglip-text.tokens";
/// The sandbox ends when it has been idle for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Size limit of an embedding that the sandbox returns, in bytes.
const EMBEDDING_BYTES_MAX: usize = 64 << 10;

/// The sandbox of one version of the encoder's files.
struct TextSandbox {
    stamps: Vec<i64>,
    digest: Digest,
    sandbox: Sandbox,
    last_used: Instant,
}

/// Returns a function that embeds texts. The calling program must start
/// with [`run_if_sandboxed`](crate::run_if_sandboxed).
///
/// The sandbox starts on the first call and ends when it is idle. It is replaced when the files
/// change, so that the digest is that of the encoder which runs.
///
/// # Errors
///
/// Fails if the thread that ends an idle sandbox cannot be spawned.
pub fn text_encoder() -> io::Result<TextEncoderFn> {
    let current: Arc<Mutex<Option<TextSandbox>>> = Arc::default();
    let watched = Arc::downgrade(&current);
    std::thread::Builder::new().name("text-encoder".into()).spawn(move || {
        while let Some(current) = watched.upgrade() {
            current.lock().take_if(|text| text.last_used.elapsed() >= IDLE_TIMEOUT);
            std::thread::sleep(IDLE_TIMEOUT / 4);
        }
    })?;
    Ok(Box::new(move |models, texts| {
        let stamps = file_stamps(models)?;
        let mut current = current.lock();
        current.take_if(|text| text.stamps != stamps || !text.sandbox.is_running());
        match &mut *current {
            Some(text) => text.embed(texts),
            None => current.insert(TextSandbox::start(models, stamps)?).embed(texts),
        }
    }))
}

impl TextSandbox {
    fn start(models: &Path, stamps: Vec<i64>) -> Result<TextSandbox, BackendError> {
        let read = |path: PathBuf| std::fs::read(&path).map_err(|error| unreadable(&path, error));
        let vocabulary = read(models.join(VOCABULARY_FILE))?;
        let weights = read(models.join(TEXT_ENCODER_FILE))?;
        let digest = blake3::Hasher::new().update(&vocabulary).update(&weights).finalize();
        let threads = rayon::current_num_threads().to_string();
        let sandbox = Sandbox::start(OWN_PROGRAM.as_ref(), &[WORKLOAD, &threads], 0)?;
        let length = vocabulary.len().to_le_bytes();
        sandbox.request::<BackendError>(&[&length, &vocabulary, &weights])??;
        Ok(TextSandbox {
            stamps,
            digest: Digest(digest.into()),
            sandbox,
            last_used: Instant::now(),
        })
    }

    fn embed(&mut self, texts: &[String]) -> Result<TextEmbeddings, BackendError> {
        self.last_used = Instant::now();
        let embed = |text: &String| -> Result<TextEmbedding, BackendError> {
            let response = self.sandbox.request::<BackendError>(&[text.as_bytes()])??;
            let parts = response.split_last().filter(|_| response.len() <= EMBEDDING_BYTES_MAX);
            let (flag, vector) = parts.ok_or(SandboxError::MalformedMessage)?;
            Ok(TextEmbedding { vector: pod_collect_to_vec(vector), is_truncated: *flag != 0 })
        };
        let embeddings = texts.iter().map(embed).collect::<Result<_, _>>()?;
        Ok(TextEmbeddings { encoder: self.digest, embeddings })
    }
}

/// Returns numbers that change whenever the encoder's files in `models` do.
fn file_stamps(models: &Path) -> Result<Vec<i64>, BackendError> {
    let mut stamps = Vec::new();
    for path in [VOCABULARY_FILE, TEXT_ENCODER_FILE].map(|name| models.join(name)) {
        let file = path.metadata().map_err(|error| unreadable(&path, error))?;
        stamps.extend([file.ino() as i64, file.len() as i64, file.ctime(), file.ctime_nsec()]);
    }
    Ok(stamps)
}

fn unreadable(path: &Path, error: io::Error) -> BackendError {
    BackendError::TextEncoderUnreadable { path: path.into(), reason: error.to_string() }
}

/// The tokenizer and the model, in the sandbox process.
pub(crate) struct TextModel {
    tokenizer: Tokenizer,
    session: Session,
}

impl TextModel {
    /// Serves the first request.
    pub(crate) fn load(request: &[u8], threads: usize) -> Result<TextModel, BackendError> {
        let (length, files) = request.split_first_chunk().ok_or(SandboxError::MalformedMessage)?;
        let (vocabulary, weights) = files.split_at(usize::from_le_bytes(*length));
        let tokenizer = str::from_utf8(vocabulary).ok().and_then(Tokenizer::parse);
        let tokenizer = tokenizer.ok_or(BackendError::CorruptVocabulary(VOCABULARY_FILE.into()))?;
        let options = SessionOptions { threads, shapes: InputShapes::Varying, gpu: None };
        Ok(TextModel { tokenizer, session: start_session(weights, options)? })
    }

    /// Serves a later request.
    pub(crate) fn embed(&mut self, request: &[u8]) -> Result<Vec<u8>, BackendError> {
        let tokens = self.tokenizer.encode(&String::from_utf8_lossy(request));
        let tensor = TensorRef::from_array_view(([1, SEQUENCE_LENGTH], &tokens.ids[..]))
            .map_err(ort_error)?;
        let outputs = self.session.run(ort::inputs![tensor]).map_err(ort_error)?;
        let (_, vector) = outputs[0].try_extract_tensor::<f32>().map_err(ort_error)?;
        Ok([cast_slice(vector), &[u8::from(tokens.is_truncated)]].concat())
    }
}
