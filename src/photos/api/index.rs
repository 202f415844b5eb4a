//! The embeddings of uploaded images.

use std::sync::Arc;

use dlc_client::images::cache::{Cache, ResultCache};
use dlc_client::images::files::Image;
use dlc_http::HttpError;
use dlc_http::inference::{EmbeddingModel, Inference};
use dlc_protocol::scheduler::{JobGroup, Outcome, OutputKind};
use dlc_protocol::types::Digest;

use super::error::ApiError;

/// The maximum number of images in a training or search request, or in a directory listing.
pub(crate) const IMAGES_MAX: usize = 100_000;

/// The embeddings that one model has computed. They are cached on disk, and survive a restart.
pub(crate) struct EmbeddingIndex {
    /// The model that computes the embeddings.
    pub(crate) model: Arc<EmbeddingModel>,
    results: ResultCache,
}

impl EmbeddingIndex {
    /// Opens the cache of the published default model.
    ///
    /// # Errors
    ///
    /// Fails if the model is not available.
    pub(crate) fn open(inference: &Inference) -> Result<EmbeddingIndex, HttpError> {
        let model = inference.default_model()?;
        let results = Cache::of_user().results(&model.backbone.model, OutputKind::Embedding);
        Ok(EmbeddingIndex { model, results })
    }

    /// Returns the outcome of each image, in order. Those that are not cached are embedded in a job
    /// that is part of `group`.
    ///
    /// # Errors
    ///
    /// Fails if the job fails. An image that cannot be embedded gets an error outcome instead,
    /// which is not remembered.
    pub(crate) fn add(
        &self,
        inference: &Inference,
        group: Option<JobGroup>,
        images: &[&Image],
    ) -> Result<Vec<Outcome>, HttpError> {
        let digests: Vec<Digest> = images.iter().map(|image| image.digest).collect();
        let mut outcomes = self.results.get(&digests);
        let uncached: Vec<usize> = (0..images.len()).filter(|it| outcomes[*it].is_none()).collect();
        if !uncached.is_empty() {
            let spec = inference.job_spec(&self.model.backbone, OutputKind::Embedding, group)?;
            let inputs = uncached.iter().map(|index| images[*index].clone()).collect();
            for (index, outcome) in uncached.into_iter().zip(inference.infer(&spec, inputs)?) {
                self.results.insert(&digests[index], &outcome);
                outcomes[index] = Some(outcome);
            }
            Cache::of_user().commit();
        }
        Ok(outcomes.into_iter().flatten().collect())
    }

    /// Looks up embeddings by content hash (in hexadecimal), and returns them in the same order.
    ///
    /// # Errors
    ///
    /// Fails if some are not cached, or no longer are.
    pub(crate) fn embeddings<'a>(
        &self,
        images: impl Iterator<Item = &'a String> + Clone,
    ) -> Result<Vec<Outcome>, ApiError> {
        let digests: Vec<Option<Digest>> = images.clone().map(|it| Digest::parse(it)).collect();
        let valid: Vec<Digest> = digests.iter().flatten().copied().collect();
        let mut cached = self.results.get(&valid).into_iter();
        let mut outcomes = Vec::new();
        let mut missing = Vec::new();
        for (image, digest) in images.zip(digests) {
            match digest.and_then(|_| cached.next()?) {
                Some(outcome) => outcomes.push(outcome),
                None => missing.push(image.clone()),
            }
        }
        if missing.is_empty() { Ok(outcomes) } else { Err(ApiError::UnknownImages(missing)) }
    }
}
