//! Linear classification heads on embeddings, and the training of linear probes.
//!
//! A head has one weight vector and one bias per class. The weights are either label embeddings
//! (zero-shot), or are fitted to examples by L2-regularized multinomial logistic regression.

mod lbfgs;
mod loss;
mod samples;

use ndarray::linalg::general_mat_mul;
use ndarray::{Array1, Array2, ArrayView1, ArrayView2, Axis, aview1, s};
use serde::{Deserialize, Serialize};

use self::loss::Loss;
use self::samples::Samples;
use crate::vector::{normalize, softmax};

/// The reason why a list of rows is not a matrix. Rows are counted from 0.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MatrixError {
    /// The rows differ in length.
    #[error(
        "matrix row {row} has {length} values, but row 0 has {expected}: all rows must come from \
         the same model"
    )]
    RaggedRows {
        /// Index of the row.
        row: usize,
        /// The number of values in the row.
        length: usize,
        /// The number of values in the first row.
        expected: usize,
    },
    /// A row in a manifest is not Base64.
    #[error("matrix row {row} is not valid Base64: use an intact copy of the manifest")]
    InvalidBase64 {
        /// Index of the row.
        row: usize,
        /// The decoder's error.
        source: base64::DecodeError,
    },
    /// A row in a manifest ends in the middle of a 4-byte float.
    #[error(
        "matrix row {row} has {bytes} bytes, which is not a multiple of 4: use an intact copy of \
         the manifest"
    )]
    PartialValue {
        /// Index of the row.
        row: usize,
        /// The row's decoded length in bytes.
        bytes: usize,
    },
}

/// Stacks vectors into a matrix with one row each.
///
/// # Errors
///
/// [`MatrixError::RaggedRows`] if the vectors differ in length.
pub fn stack_rows(rows: &[Vec<f32>]) -> Result<Array2<f32>, MatrixError> {
    let expected = rows.first().map_or(0, Vec::len);
    if let Some(row) = rows.iter().position(|row| row.len() != expected) {
        return Err(MatrixError::RaggedRows { row, length: rows[row].len(), expected });
    }
    let matrix = Array2::from_shape_vec((rows.len(), expected), rows.concat());
    Ok(matrix.expect("the rows have the same length"))
}

/// Serializes a matrix as one string per row: little-endian 32-bit floats in Base64. Parsing
/// decimal text would slow down every command.
mod base64_rows {
    use base64::prelude::{BASE64_STANDARD, Engine as _};
    use ndarray::Array2;
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serializer};

    use super::{MatrixError, stack_rows};

    pub(crate) fn serialize<S: Serializer>(
        matrix: &Array2<f32>,
        output: S,
    ) -> Result<S::Ok, S::Error> {
        output.collect_seq(matrix.outer_iter().map(|row| {
            BASE64_STANDARD
                .encode(Vec::from_iter(row.iter().flat_map(|weight| weight.to_le_bytes())))
        }))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        input: D,
    ) -> Result<Array2<f32>, D::Error> {
        decode(&Vec::deserialize(input)?).map_err(D::Error::custom)
    }

    pub(crate) fn decode(texts: &[String]) -> Result<Array2<f32>, MatrixError> {
        let rows = texts.iter().enumerate().map(|(row, text)| decode_row(row, text));
        stack_rows(&rows.collect::<Result<Vec<_>, _>>()?)
    }

    fn decode_row(row: usize, text: &str) -> Result<Vec<f32>, MatrixError> {
        let bytes = BASE64_STANDARD.decode(text);
        let bytes = bytes.map_err(|source| MatrixError::InvalidBase64 { row, source })?;
        let (values, []) = bytes.as_chunks::<4>() else {
            return Err(MatrixError::PartialValue { row, bytes: bytes.len() });
        };
        Ok(values.iter().copied().map(f32::from_le_bytes).collect())
    }
}

/// A linear layer that maps an embedding to one logit per class.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LinearHead {
    /// The weight matrix, of shape `[classes, dimensions]`.
    #[serde(with = "base64_rows")]
    pub weights: Array2<f32>,
    /// One bias per class.
    pub biases: Vec<f32>,
}

impl LinearHead {
    /// Trains a linear probe.
    ///
    /// `labels` holds the class index of each of the `embeddings`. The loss is class-balanced. The
    /// embeddings are not copied, because they may fill most of the memory.
    ///
    /// # Panics
    ///
    /// Panics if there is not one label per sample, if the embeddings differ in length, or if a
    /// class index is not below `classes`.
    pub fn train(embeddings: &[&[f32]], labels: &[usize], classes: usize) -> LinearHead {
        assert_eq!(embeddings.len(), labels.len());
        let samples = Samples::new(embeddings);
        let length = samples.mean.len();
        let loss = Loss::new(&samples, labels, classes);
        let start = Array2::zeros((classes, length + 1));
        let best = lbfgs::minimize(start, |parameters| loss.evaluate(parameters));
        // Fold the standardization into the head, so that it accepts unmodified embeddings.
        let weights = &best.slice(s![.., ..length]) * &samples.scale;
        let biases = &best.column(length) - weights.dot(&samples.mean);
        LinearHead { weights, biases: biases.to_vec() }
    }

    /// Scales each embedding to length 1, and returns its logits, of which there is one per class.
    /// Returns `None` for an embedding whose length is not the one that the head takes.
    ///
    /// Zero-shot labels, linear probes and searches all use this function, in jobs and on tables.
    pub fn apply(&self, embeddings: &[&[f32]]) -> Vec<Option<Vec<f32>>> {
        let length = self.weights.ncols();
        let mut matrix = Array2::zeros((embeddings.len(), length));
        for (mut row, embedding) in matrix.outer_iter_mut().zip(embeddings) {
            if embedding.len() == length {
                let row = row.as_slice_mut().expect("the matrix is row-major");
                row.copy_from_slice(embedding);
                normalize(row);
            }
        }
        let logits = self.logits(&matrix);
        let rows = logits.outer_iter().zip(embeddings);
        rows.map(|(row, embedding)| (embedding.len() == length).then(|| row.to_vec())).collect()
    }

    /// Returns the head whose only logit is the cosine between an embedding and `query`.
    pub fn of_query(mut query: Vec<f32>) -> LinearHead {
        normalize(&mut query);
        LinearHead { weights: Array1::from(query).insert_axis(Axis(0)), biases: vec![0.0] }
    }

    /// Returns the logits of `embeddings`, with the shape `[embeddings, classes]`.
    ///
    /// # Panics
    ///
    /// As for [`LinearHead::probabilities`].
    pub fn logits(&self, embeddings: &Array2<f32>) -> Array2<f32> {
        embeddings.dot(&self.weights.t()) + aview1(&self.biases)
    }

    /// Returns whether there is one bias per row, and all values are finite.
    pub(crate) fn is_valid(&self) -> bool {
        self.weights.nrows() == self.biases.len()
            && self.weights.iter().chain(&self.biases).all(|value| value.is_finite())
    }

    /// Returns the class probabilities of each row of `embeddings`.
    ///
    /// # Panics
    ///
    /// Panics if the embeddings and the weights have different numbers of columns, or if there is
    /// not one bias per class.
    pub fn probabilities(&self, embeddings: &Array2<f32>) -> Vec<Vec<f32>> {
        let probabilities = predict(embeddings.view(), self.weights.view(), aview1(&self.biases));
        probabilities.outer_iter().map(|row| row.to_vec()).collect()
    }
}

/// Computes `softmax(samples * weightsᵀ + biases)`, with the shape `[samples, classes]`.
fn predict(
    samples: ArrayView2<f32>,
    weights: ArrayView2<f32>,
    biases: ArrayView1<f32>,
) -> Array2<f32> {
    // `dot` may return a column-major matrix, but `softmax` needs contiguous rows.
    let mut logits = Array2::zeros((samples.nrows(), weights.nrows()));
    general_mat_mul(1.0, &samples, &weights.t(), 0.0, &mut logits);
    for mut row in logits.outer_iter_mut() {
        row += &biases;
        softmax(row.as_slice_mut().expect("the matrix is row-major"));
    }
    logits
}

#[cfg(test)]
mod tests {
    use dlc_types::Rng;

    use super::*;

    #[test]
    fn rows_are_serialized_as_base64() {
        let weights = ndarray::array![[1.5, -2.0], [0.0, 1e-3]];
        let head = LinearHead { weights, biases: vec![0.0; 2] };
        let text = toml::to_string(&head).unwrap();
        assert!(text.contains("AADAPwAAAMA="), "{text}");
        assert_eq!(toml::from_str(&text), Ok(head));
    }

    #[test]
    fn damaged_rows_are_rejected() {
        let error = |row: &str| base64_rows::decode(&["AADAPw==".into(), row.into()]).unwrap_err();
        assert!(matches!(error("?"), MatrixError::InvalidBase64 { row: 1, .. }));
        assert_eq!(error("AADAPwA="), MatrixError::PartialValue { row: 1, bytes: 5 });
        let ragged = MatrixError::RaggedRows { row: 1, length: 2, expected: 1 };
        assert_eq!(error("AADAPwAAAMA="), ragged);
    }

    #[test]
    fn training_finds_the_discriminative_dimensions() {
        let mut rng = Rng::new(3);
        let labels: Vec<usize> = (0..300).map(|sample| sample % 3).collect();
        // Feature 0 is constant, features 1 to 3 each indicate one class, and 4 is large noise.
        let values = labels.iter().flat_map(|label| {
            let mut indicator = |class| f32::from(u8::from(*label == class)) + 0.5 * rng.next_f32();
            let mut embeddings = vec![7.0, indicator(0), indicator(1), indicator(2)];
            embeddings.push(100.0 * rng.next_f32());
            embeddings
        });
        let embeddings = Array2::from_shape_vec((300, 5), values.collect()).unwrap();
        let rows = Vec::from_iter(embeddings.as_slice().unwrap().chunks(5));
        let head = LinearHead::train(&rows, &labels, 3);
        for (probabilities, label) in head.probabilities(&embeddings).iter().zip(&labels) {
            let best = probabilities.iter().copied().fold(0.0, f32::max);
            assert_eq!(probabilities[*label], best, "{probabilities:?}");
        }
    }
}
