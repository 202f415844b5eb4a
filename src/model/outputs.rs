//! Postprocessing of model outputs: softmax, top-k ranking, and normalization and quantization of
//! embeddings.

use dlc_protocol::scheduler::{FEATURES_MAX, RANKING_MAX};

/// Embeddings are sent and cached as 16-bit fixed-point values with this scale. It covers the range
/// -1 to 1, which is enough for unit vectors.
const FEATURE_SCALE: f32 = i16::MAX as f32;

/// Maximum number of dimensions of an embedding.
pub const EMBEDDING_DIMENSIONS_MAX: usize = FEATURES_MAX / size_of::<i16>();

/// Scales an embedding to unit L2 norm, as [`quantize_embedding`] and linear heads expect. A zero
/// vector is left unchanged.
pub fn normalize(embedding: &mut [f32]) {
    let length = embedding.iter().map(|value| value * value).sum::<f32>().sqrt();
    let length = length.max(f32::MIN_POSITIVE);
    embedding.iter_mut().for_each(|value| *value /= length);
}

/// Quantizes a normalized embedding to little-endian 16-bit integers.
pub fn pack_features(features: &[f32]) -> Vec<u8> {
    // The cast saturates for values outside -1 to 1.
    let pack = |number: &f32| ((number * FEATURE_SCALE).round() as i16).to_le_bytes();
    features.iter().flat_map(pack).collect()
}

/// Dequantizes an embedding produced by [`quantize_embedding`].
pub fn unpack_features(bytes: &[u8]) -> impl Iterator<Item = f32> {
    let (numbers, _) = bytes.as_chunks();
    let unpack = |number: &[u8; 2]| f32::from(i16::from_le_bytes(*number)) * FEATURE_SCALE.recip();
    numbers.iter().map(unpack)
}

/// Converts logits to probabilities in place.
pub fn softmax(logits: &mut [f32]) {
    let largest = logits.iter().copied().fold(f32::MIN, f32::max);
    logits.iter_mut().for_each(|logit| *logit = (*logit - largest).exp());
    let sum: f32 = logits.iter().sum();
    logits.iter_mut().for_each(|share| *share /= sum);
}

/// Returns the top classes as `(index, probability)` in descending order, at most as many as a
/// result row can hold. Ties go to the lower index. Returns `None` if a probability is not finite.
pub fn rank(probabilities: &[f32]) -> Option<Vec<(usize, f32)>> {
    if probabilities.iter().fold(false, |is_odd, share| is_odd | !share.is_finite()) {
        return None;
    }
    let mut best: Vec<(usize, f32)> = Vec::with_capacity(RANKING_MAX + 1);
    for (label, share) in probabilities.iter().copied().enumerate() {
        if best.len() < RANKING_MAX || best[RANKING_MAX - 1].1 < share {
            let place = best.partition_point(|(_, other)| *other >= share);
            best.insert(place, (label, share));
            best.truncate(RANKING_MAX);
        }
    }
    Some(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_best_labels_come_first_and_each_has_its_softmax() {
        let mut logits = [1.0, 3.0, 2.0, 3.0, -1e9, 0.0];
        softmax(&mut logits);
        let ranking = rank(&logits).expect("finite");
        let labels: Vec<usize> = ranking.iter().map(|(label, _)| *label).collect();
        assert_eq!(labels, [1, 3, 2, 0, 5]);
        let sum: f32 = [1.0f32, 3.0, 2.0, 3.0, 0.0].iter().map(|it| it.exp()).sum();
        assert!((ranking[0].1 - 3f32.exp() / sum).abs() < 1e-6);
        for odd in [f32::NAN, f32::INFINITY] {
            let mut logits = [0.5, odd];
            softmax(&mut logits);
            assert_eq!(rank(&logits), None);
        }
    }

    #[test]
    fn features_travel_with_a_small_error() {
        let features = [0.0, 0.03, -0.5, 1.0, -1.0, 7.0];
        let unpacked: Vec<f32> = unpack_features(&pack_features(&features)).collect();
        for (given, found) in features.iter().zip(unpacked) {
            assert!((given.min(1.0) - found).abs() < 1e-4, "{given} became {found}");
        }
    }
}
