//! Postprocessing of model outputs: softmax, top-k ranking, and normalization and quantization of
//! embeddings.

use dlc_protocol::scheduler::{EMBEDDING_BYTES_MAX, RANKING_MAX};

/// Embeddings are sent and cached as 16-bit fixed-point values with this scale. It covers the range
/// -1 to 1, which is enough for unit vectors.
const QUANTIZATION_SCALE: f32 = i16::MAX as f32;

/// Maximum number of dimensions of an embedding.
pub const EMBEDDING_DIMENSIONS_MAX: usize = EMBEDDING_BYTES_MAX / size_of::<i16>();

/// Scales an embedding to unit L2 norm, as [`quantize_embedding`] and linear heads expect. A zero
/// vector is left unchanged.
pub fn normalize(embedding: &mut [f32]) {
    // The squares of very large or small values do not fit `f32`.
    let norm = embedding.iter().map(|value| f64::from(*value).powi(2)).sum::<f64>().sqrt();
    let norm = norm.max(f64::MIN_POSITIVE);
    embedding.iter_mut().for_each(|value| *value = (f64::from(*value) / norm) as f32);
}

/// Quantizes a normalized embedding to little-endian 16-bit integers.
pub fn quantize_embedding(embedding: &[f32]) -> Vec<u8> {
    // The cast saturates for values outside -1 to 1.
    let quantize = |value: &f32| ((value * QUANTIZATION_SCALE).round() as i16).to_le_bytes();
    embedding.iter().flat_map(quantize).collect()
}

/// Dequantizes an embedding produced by [`quantize_embedding`].
pub fn dequantize_embedding(bytes: &[u8]) -> impl Iterator<Item = f32> {
    let (values, _) = bytes.as_chunks();
    let dequantize =
        |value: &[u8; 2]| f32::from(i16::from_le_bytes(*value)) * QUANTIZATION_SCALE.recip();
    values.iter().map(dequantize)
}

/// Converts logits to probabilities in place.
pub fn softmax(logits: &mut [f32]) {
    let max = logits.iter().copied().fold(f32::MIN, f32::max);
    logits.iter_mut().for_each(|logit| *logit = (*logit - max).exp());
    let sum: f32 = logits.iter().sum();
    logits.iter_mut().for_each(|probability| *probability /= sum);
}

/// Converts the logit of a binary decision to a probability.
pub fn sigmoid(logit: f32) -> f32 {
    (1.0 + (-logit).exp()).recip()
}

/// Returns the top classes as `(index, probability)` in descending order, at most as many as a
/// result row can hold. Ties go to the lower index. Returns `None` if a probability is not finite.
pub fn rank(probabilities: &[f32]) -> Option<Vec<(usize, f32)>> {
    if probabilities
        .iter()
        .fold(false, |any_invalid, probability| any_invalid | !probability.is_finite())
    {
        return None;
    }
    let mut top: Vec<(usize, f32)> = Vec::with_capacity(RANKING_MAX + 1);
    for (class, probability) in probabilities.iter().copied().enumerate() {
        if top.len() < RANKING_MAX || top[RANKING_MAX - 1].1 < probability {
            let position = top.partition_point(|(_, other)| *other >= probability);
            top.insert(position, (class, probability));
            top.truncate(RANKING_MAX);
        }
    }
    Some(top)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalization_works_at_any_scale() {
        for scale in [2f32.powi(-100), 1.0, 2f32.powi(100)] {
            let mut embedding = [3.0 * scale, -4.0 * scale];
            normalize(&mut embedding);
            assert_eq!(embedding, [0.6, -0.8]);
        }
    }

    #[test]
    fn rank_sorts_by_probability_and_rejects_non_finite_values() {
        let mut logits = [1.0, 3.0, 2.0, 3.0, -1e9, 0.0];
        softmax(&mut logits);
        let ranking = rank(&logits).expect("finite");
        let labels: Vec<usize> = ranking.iter().map(|(label, _)| *label).collect();
        assert_eq!(labels, [1, 3, 2, 0, 5]);
        let sum: f32 = [1.0f32, 3.0, 2.0, 3.0, 0.0].iter().map(|it| it.exp()).sum();
        assert!((ranking[0].1 - 3f32.exp() / sum).abs() < 1e-6);
        for invalid in [f32::NAN, f32::INFINITY] {
            let mut logits = [0.5, invalid];
            softmax(&mut logits);
            assert_eq!(rank(&logits), None);
        }
    }

    #[test]
    fn quantization_round_trips_within_tolerance() {
        let embedding = [0.0, 0.03, -0.5, 1.0, -1.0, 7.0];
        let restored: Vec<f32> = dequantize_embedding(&quantize_embedding(&embedding)).collect();
        for (expected, actual) in embedding.iter().zip(restored) {
            assert!((expected.min(1.0) - actual).abs() < 1e-4, "{expected} became {actual}");
        }
    }
}
