//! The embeddings of uploaded images.

use std::sync::Arc;

use dlc_client::images::cache::ResultCache;
use dlc_client::images::files::Image;
use dlc_http::HttpError;
use dlc_http::inference::{EmbeddingModel, Inference};
use dlc_protocol::scheduler::{JobGroup, Outcome, OutputKind};
use dlc_protocol::types::Digest;
use parking_lot::Mutex;

use super::error::ApiError;

/// The maximum number of images in a training or search request, or in a directory listing.
pub(crate) const IMAGES_MAX: usize = 100_000;

/// The embeddings that one model has computed. They are cached on disk, and survive a restart.
pub(crate) struct EmbeddingIndex {
    /// The model that computes the embeddings.
    pub(crate) model: Arc<EmbeddingModel>,
    cache: Mutex<ResultCache>,
}

impl EmbeddingIndex {
    /// Opens the cache of `model`.
    pub(crate) fn open(model: Arc<EmbeddingModel>) -> EmbeddingIndex {
        let cache = Mutex::new(ResultCache::open(&model.backbone, OutputKind::Embedding));
        EmbeddingIndex { model, cache }
    }

    /// Embeds the images that are not cached yet, in a job that is part of `group`.
    ///
    /// # Errors
    ///
    /// Fails if the job fails. An image that cannot be embedded gets an error outcome instead.
    pub(crate) fn add<'a>(
        &self,
        inference: &Inference,
        group: Option<JobGroup>,
        images: impl Iterator<Item = &'a Image>,
    ) -> Result<(), HttpError> {
        let is_uncached = |image: &&Image| {
            !matches!(self.cache.lock().get(&image.digest), Some(Outcome::Embedding(_)))
        };
        let uncached: Vec<Image> = images.filter(is_uncached).cloned().collect();
        let digests: Vec<Digest> = uncached.iter().map(|image| image.digest).collect();
        let spec = inference.job_spec(&self.model.backbone, OutputKind::Embedding, group)?;
        let outcomes = inference.infer(&spec, uncached)?;
        self.cache.lock().insert(digests.into_iter().zip(outcomes).collect());
        Ok(())
    }

    /// Looks up embeddings by content hash (in hexadecimal), and returns them in the same order.
    ///
    /// # Errors
    ///
    /// Fails if some are not cached.
    pub(crate) fn embeddings<'a>(
        &self,
        images: impl IntoIterator<Item = &'a String>,
    ) -> Result<Vec<Outcome>, ApiError> {
        let cache = self.cache.lock();
        let mut outcomes = Vec::new();
        let mut missing = Vec::new();
        for image in images {
            match Digest::parse(image).and_then(|it| cache.get(&it)) {
                Some(outcome) => outcomes.push(outcome),
                None => missing.push(image.clone()),
            }
        }
        if missing.is_empty() { Ok(outcomes) } else { Err(ApiError::UnknownImages(missing)) }
    }
}
