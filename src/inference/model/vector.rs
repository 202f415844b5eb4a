//! Arithmetic on the outputs of a model: normalization, softmax and top-k selection.

/// Scales an embedding to unit L2 norm, as linear heads expect. A zero vector is
/// left unchanged.
pub fn normalize(embedding: &mut [f32]) {
    // The squares of very large or small values do not fit `f32`.
    let square = |value: &f32| f64::from(*value).powi(2);
    // Several independent sums are vectorized, and a single sum is not.
    let mut sums = [0.0; 8];
    let (chunks, rest) = embedding.as_chunks::<8>();
    for chunk in chunks {
        sums.iter_mut().zip(chunk).for_each(|(sum, value)| *sum += square(value));
    }
    let sum: f64 = sums.into_iter().chain(rest.iter().map(square)).sum();
    let norm = sum.sqrt().max(f64::MIN_POSITIVE);
    embedding.iter_mut().for_each(|value| *value = (f64::from(*value) / norm) as f32);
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

/// Returns at most `count` classes as `(index, probability)`, in descending order. Ties go to the
/// lower index. Returns `None` if a probability is not finite.
pub fn top_k(probabilities: &[f32], count: usize) -> Option<Vec<(usize, f32)>> {
    if probabilities
        .iter()
        .fold(false, |any_invalid, probability| any_invalid | !probability.is_finite())
    {
        return None;
    }
    let mut top: Vec<(usize, f32)> = probabilities.iter().copied().enumerate().collect();
    let order = |a: &(usize, f32), b: &(usize, f32)| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0));
    if count < top.len() {
        top.select_nth_unstable_by(count, order);
        top.truncate(count);
    }
    top.sort_unstable_by(order);
    Some(top)
}

/// Returns whether the values are not negative and sum to 1. The tolerance allows for 8-bit
/// quantization.
pub fn is_distribution(scores: &[f32]) -> bool {
    scores.iter().all(|score| *score >= 0.0) && (scores.iter().sum::<f32>() - 1.0).abs() < 0.02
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
    fn top_k_sorts_by_probability_and_rejects_non_finite_values() {
        let mut logits = [1.0, 3.0, 2.0, 3.0, -1e9, 0.0];
        softmax(&mut logits);
        let ranking = top_k(&logits, 5).expect("finite");
        let labels: Vec<usize> = ranking.iter().map(|(label, _)| *label).collect();
        assert_eq!(labels, [1, 3, 2, 0, 5]);
        let sum: f32 = [1.0f32, 3.0, 2.0, 3.0, 0.0].iter().map(|logit| logit.exp()).sum();
        assert!((ranking[0].1 - 3f32.exp() / sum).abs() < 1e-6);
        for invalid in [f32::NAN, f32::INFINITY] {
            let mut logits = [0.5, invalid];
            softmax(&mut logits);
            assert_eq!(top_k(&logits, 5), None);
        }
    }
}
