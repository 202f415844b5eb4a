//! Maps the output names that a caller asks for to those of an ONNX graph, and splits the outputs of
//! a batch by image.

use dlc_model::backend::{BackendError, SignatureError};
use dlc_model::manifest::LABELS_MAX;
use dlc_model::onnx::GraphInfo;
use dlc_model::tensor::{EMBEDDING, PROBABILITIES, Tensor};
use dlc_model::vector::softmax;

/// What the warm-up has shown about the float outputs of a graph.
pub(super) struct Outputs {
    /// In the graph's order, so the first one has the scores.
    all: Vec<Output>,
    /// The name of the output with the embedding. It may be the first one.
    embedding_name: String,
    /// Whether the scores need no softmax.
    has_probabilities: bool,
}

/// One output of a graph.
pub(super) struct Output {
    pub(super) name: String,
    /// Whether its first dimension is the batch. If not, each image must run alone.
    pub(super) is_batched: bool,
}

impl Outputs {
    /// Describes the outputs with these `names`, given their `tensors` for a batch of `count` images.
    pub(super) fn new(
        graph: &GraphInfo,
        names: Vec<String>,
        tensors: &[Tensor],
        count: usize,
        has_probabilities: bool,
    ) -> Outputs {
        let output = |(name, tensor): (String, &Tensor)| Output {
            name,
            is_batched: tensor.shape.first() == Some(&count),
        };
        Outputs {
            all: names.into_iter().zip(tensors).map(output).collect(),
            embedding_name: graph.embedding_name().into_owned(),
            has_probabilities: has_probabilities || graph.outputs_probabilities,
        }
    }

    /// Returns the output from which the one with the requested `name` is computed.
    pub(super) fn find(&self, name: &str) -> Result<&Output, BackendError> {
        let named = |name: &str| self.all.iter().find(|output| output.name == name);
        let output = match name {
            PROBABILITIES => self.all.first(),
            EMBEDDING => named(&self.embedding_name).or(self.all.first()),
            _ => named(name),
        };
        let known = || self.all.iter().map(|output| output.name.clone()).collect();
        output.ok_or_else(|| BackendError::UnknownOutput { name: name.into(), known: known() })
    }

    /// Turns the `batch` of `count` images, which the graph has computed for the requested `name`,
    /// into one tensor per image.
    pub(super) fn split(
        &self,
        name: &str,
        batch: Tensor,
        count: usize,
    ) -> Result<Vec<Tensor>, BackendError> {
        let is_vector = [PROBABILITIES, EMBEDDING].contains(&name);
        let shape = match &batch.shape[..] {
            _ if !is_vector && !self.find(name)?.is_batched => return Ok(vec![batch]),
            [first, rest @ ..] if *first == count && !is_vector => rest.to_vec(),
            [first, length @ 1..=LABELS_MAX, rest @ ..]
                if *first == count && rest.iter().all(|size| *size == 1) =>
            {
                vec![*length]
            }
            shape => return Err(SignatureError::OutputShape(shape.into()).into()),
        };
        let length = batch.values.len() / count;
        let needs_softmax = name == PROBABILITIES && !self.has_probabilities;
        if needs_softmax && length == 1 {
            return Err(SignatureError::SingleOutput.into());
        }
        let tensor = |image: usize| {
            let mut values = batch.values[image * length..][..length].to_vec();
            if needs_softmax {
                softmax(&mut values);
            }
            Tensor { shape: shape.clone(), values }
        };
        Ok((0..count).map(tensor).collect())
    }
}

/// Returns whether the first of `outputs` has, for each of `count` images, non-negative values that
/// sum to 1, as after a softmax, however the graph computes it. The tolerance allows for 8-bit
/// quantization.
pub(super) fn has_distributions(outputs: &[Tensor], count: usize) -> bool {
    let is_distribution = |scores: &[f32]| {
        scores.iter().all(|score| *score >= 0.0) && (scores.iter().sum::<f32>() - 1.0).abs() < 0.02
    };
    let scores = outputs.first().map_or(&[][..], |tensor| &tensor.values);
    let length = scores.len() / count;
    length > 1 && scores.chunks(length).all(is_distribution)
}
