//! Linear classification heads on embeddings, and the training of linear probes.
//!
//! A head has one weight vector and one bias per class. The weights are either label embeddings
//! (zero-shot), or are fitted to examples by L2-regularized multinomial logistic regression. The
//! optimizer is full-batch accelerated gradient descent (Nesterov, "Introductory Lectures on Convex
//! Optimization", 2004, section 2.2).

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Serialize};

use crate::postprocess::softmax;

/// Gradient descent iterations. More do not improve accuracy.
const ITERATIONS: usize = 100;
/// Weight of the summed loss relative to the L2 penalty (`C` in scikit-learn). It barely affects
/// the top label, but raises the probabilities: on the flowers dataset, 99.7 % of the predictions
/// above 0.9 are correct.
const LOSS_WEIGHT: f32 = 0.02;
/// How strongly embeddings are stretched along the directions in which the label embeddings differ.
/// This raises one-shot accuracy on the flowers dataset from 80 % to 93 %.
const STRETCH: f32 = 10.0;
/// Lower bound on a feature's standard deviation, so that near-constant features are not amplified.
const STD_MIN: f32 = 1e-3;

/// A dense matrix of 32-bit floats in row-major order.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Vec<EncodedRow>", into = "Vec<EncodedRow>")]
pub struct Matrix {
    /// Number of rows.
    pub rows: usize,
    /// Number of columns.
    pub columns: usize,
    /// The `rows * columns` elements.
    pub data: Vec<f32>,
}

/// A matrix row as stored in a manifest: little-endian 32-bit floats in Base64. Parsing decimal
/// text would slow down every command.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct EncodedRow(String);

impl TryFrom<Vec<EncodedRow>> for Matrix {
    type Error = &'static str;

    fn try_from(rows: Vec<EncodedRow>) -> Result<Matrix, &'static str> {
        let decode_row = |EncodedRow(text)| {
            let bytes = BASE64_STANDARD.decode(text).or(Err("a matrix row is not valid Base64"))?;
            Ok(bytes.as_chunks().0.iter().map(|it| f32::from_le_bytes(*it)).collect())
        };
        rows.into_iter().map(decode_row).collect::<Result<Vec<Vec<f32>>, Self::Error>>()?.try_into()
    }
}

impl From<Matrix> for Vec<EncodedRow> {
    fn from(matrix: Matrix) -> Vec<EncodedRow> {
        let bytes = |row| Vec::from_iter(matrix.row(row).iter().flat_map(|it| it.to_le_bytes()));
        (0..matrix.rows).map(|row| EncodedRow(BASE64_STANDARD.encode(bytes(row)))).collect()
    }
}

impl TryFrom<Vec<Vec<f32>>> for Matrix {
    type Error = &'static str;

    fn try_from(rows: Vec<Vec<f32>>) -> Result<Matrix, &'static str> {
        let columns = rows.first().map_or(0, Vec::len);
        if rows.iter().any(|row| row.len() != columns) {
            return Err("the matrix rows differ in length");
        }
        Ok(Matrix { rows: rows.len(), columns, data: rows.concat() })
    }
}

impl From<Matrix> for Vec<Vec<f32>> {
    fn from(matrix: Matrix) -> Vec<Vec<f32>> {
        let rows = 0..matrix.rows;
        rows.map(|row| matrix.row(row).to_vec()).collect()
    }
}

impl Matrix {
    /// Creates a matrix filled with zeros.
    pub fn zeros(rows: usize, columns: usize) -> Matrix {
        let data = vec![0.0; rows * columns];
        Matrix { rows, columns, data }
    }

    /// Returns a matrix of the rows with the given indices.
    ///
    /// # Panics
    ///
    /// Panics if an index is out of bounds.
    pub fn select(&self, rows: &[usize]) -> Matrix {
        let values = rows.iter().flat_map(|row| self.row(*row)).copied();
        Matrix { rows: rows.len(), columns: self.columns, data: values.collect() }
    }

    /// Returns the row with the given index.
    ///
    /// # Panics
    ///
    /// Panics if the index is out of bounds.
    pub fn row(&self, row: usize) -> &[f32] {
        &self.data[row * self.columns..][..self.columns]
    }

    /// Computes `self * otherᵀ`.
    ///
    /// # Panics
    ///
    /// Panics if the matrices have different numbers of columns.
    pub fn mul_transposed(&self, other: &Matrix) -> Matrix {
        assert_eq!(self.columns, other.columns);
        let strides = (1, other.columns);
        self.multiply(false, other, strides, other.rows)
    }

    /// Computes `self * (I + STRETCH * directionsᵀ * directions)`, which amplifies each row's
    /// components along the rows of `directions`.
    fn stretched(&self, directions: &Matrix) -> Matrix {
        let projections = self.mul_transposed(directions);
        let mut stretched =
            projections.multiply(false, directions, (directions.columns, 1), directions.columns);
        let values = stretched.data.iter_mut().zip(&self.data);
        values.for_each(|(sum, value)| *sum = value + STRETCH * *sum);
        stretched
    }

    /// Subtracts the mean row from every row.
    fn centered(&self) -> Matrix {
        let mut mean = vec![0.0; self.columns];
        for row in 0..self.rows {
            let values = mean.iter_mut().zip(self.row(row));
            values.for_each(|(mean, value)| *mean += value / self.rows as f32);
        }
        let values = self.data.iter().zip(mean.iter().cycle());
        Matrix { data: values.map(|(value, mean)| value - mean).collect(), ..*self }
    }

    /// Computes `selfᵀ * other`.
    fn transposed_mul(&self, other: &Matrix) -> Matrix {
        self.multiply(true, other, (other.columns, 1), other.columns)
    }

    /// Multiplies `self`, optionally transposed, by `other`, which is read with the given row and
    /// column strides. The product has `columns` columns.
    fn multiply(
        &self,
        is_transposed: bool,
        other: &Matrix,
        (row_stride, column_stride): (usize, usize),
        columns: usize,
    ) -> Matrix {
        let (rows, inner, strides) = if is_transposed {
            (self.columns, self.rows, (1, self.columns))
        } else {
            (self.rows, self.columns, (self.columns, 1))
        };
        for matrix in [self, other] {
            assert_eq!(matrix.data.len(), matrix.rows * matrix.columns);
        }
        let mut product = Matrix::zeros(rows, columns);
        // SAFETY: every index implied by the dimensions and strides is within the three buffers.
        unsafe {
            matrixmultiply::sgemm(
                rows,
                inner,
                columns,
                1.0,
                self.data.as_ptr(),
                strides.0 as isize,
                strides.1 as isize,
                other.data.as_ptr(),
                row_stride as isize,
                column_stride as isize,
                0.0,
                product.data.as_mut_ptr(),
                columns as isize,
                1,
            );
        }
        product
    }
}

/// A linear layer that maps an embedding to one logit per class.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LinearHead {
    /// Shape `[classes, dimensions]`.
    pub weights: Matrix,
    /// One bias per class.
    pub biases: Vec<f32>,
}

impl LinearHead {
    fn zeros(classes: usize, dimensions: usize) -> LinearHead {
        LinearHead { weights: Matrix::zeros(classes, dimensions), biases: vec![0.0; classes] }
    }

    /// Trains a linear probe.
    ///
    /// `embeddings` has one row per sample, and `labels` holds each sample's class index. The loss
    /// is class-balanced. `label_embeddings` has one row per class, the text embedding of its name.
    /// It acts as a prior on which directions matter, and does no harm if the names are wrong. Pass
    /// zeros for no prior.
    ///
    /// # Panics
    ///
    /// Panics if the matrices have different numbers of columns, or if a class index is out of
    /// bounds.
    pub fn train(embeddings: &Matrix, labels: &[usize], label_embeddings: &Matrix) -> LinearHead {
        let label_embeddings = label_embeddings.centered();
        let mut head = LinearHead::fit(
            &embeddings.stretched(&label_embeddings),
            labels,
            label_embeddings.rows,
        );
        // Fold the stretch into the weights, so that the head accepts unmodified embeddings.
        head.weights = head.weights.stretched(&label_embeddings);
        head
    }

    fn fit(embeddings: &Matrix, labels: &[usize], classes: usize) -> LinearHead {
        let (samples, moments) = standardize(embeddings);
        let mut counts = vec![0.0; classes];
        labels.iter().for_each(|label| counts[*label] += 1.0);
        let weight = |label: &usize| 1.0 / (classes as f32 * counts[*label]);
        let sample_weights: Vec<f32> = labels.iter().map(weight).collect();
        let decay = 1.0 / (LOSS_WEIGHT * labels.len() as f32);
        let step = 1.0 / (0.5 * largest_eigenvalue(&samples, &sample_weights) + decay);
        let mut head = LinearHead::zeros(classes, embeddings.columns);
        // Nesterov's lookahead point, at which the gradient is evaluated.
        let mut lookahead = LinearHead::zeros(classes, embeddings.columns);
        for iteration in 0..ITERATIONS {
            let mut residuals = lookahead.probabilities(&samples);
            let rows = residuals.data.chunks_mut(classes);
            for ((row, label), weight) in rows.zip(labels).zip(&sample_weights) {
                row[*label] -= 1.0;
                row.iter_mut().for_each(|residual| *residual *= weight);
            }
            let gradient = residuals.transposed_mul(&samples);
            let momentum = iteration as f32 / (iteration + 3) as f32;
            let advance = |parameter: &mut f32, lookahead: &mut f32, derivative: f32, step: f32| {
                let next = *lookahead - step * derivative;
                *lookahead = next + momentum * (next - *parameter);
                *parameter = next;
            };
            let parameters = head.weights.data.iter_mut();
            let parameters = parameters.zip(&mut lookahead.weights.data);
            for ((weight, lookahead), derivative) in parameters.zip(&gradient.data) {
                let derivative = derivative + decay * *lookahead;
                advance(weight, lookahead, derivative, step);
            }
            for class in 0..classes {
                let derivative = residuals.data[class..].iter().step_by(classes).sum();
                advance(&mut head.biases[class], &mut lookahead.biases[class], derivative, 1.0);
            }
        }
        head.fold_standardization(&moments);
        head
    }

    /// Returns the class probabilities of each sample, with the shape `[samples, classes]`.
    ///
    /// # Panics
    ///
    /// Panics if the samples and the weights have different numbers of columns.
    pub fn probabilities(&self, samples: &Matrix) -> Matrix {
        let mut probabilities = samples.mul_transposed(&self.weights);
        for row in probabilities.data.chunks_mut(self.biases.len()) {
            row.iter_mut().zip(&self.biases).for_each(|(logit, bias)| *logit += bias);
            softmax(row);
        }
        probabilities
    }

    /// Folds the standardization into the weights and biases.
    fn fold_standardization(&mut self, moments: &[(f32, f32)]) {
        let rows = self.weights.data.chunks_mut(moments.len());
        for (row, bias) in rows.zip(&mut self.biases) {
            for (weight, (mean, std)) in row.iter_mut().zip(moments) {
                *weight /= std;
                *bias -= *weight * mean;
            }
        }
    }
}

/// Standardizes each column to mean 0 and variance 1. Also returns the original mean and standard
/// deviation of each column.
fn standardize(embeddings: &Matrix) -> (Matrix, Vec<(f32, f32)>) {
    let count = embeddings.rows as f32;
    let mut moments = vec![(0.0, 0.0); embeddings.columns];
    for row in embeddings.data.chunks(embeddings.columns) {
        for ((sum, squares), value) in moments.iter_mut().zip(row) {
            *sum += value;
            *squares += value * value;
        }
    }
    for (mean, std) in &mut moments {
        *mean /= count;
        let variance = *std / count - *mean * *mean;
        *std = variance.max(0.0).sqrt().max(STD_MIN);
    }
    let scaled = embeddings.data.chunks(embeddings.columns).flat_map(|row| {
        let values = row.iter().zip(&moments);
        values.map(|(value, (mean, std))| (value - mean) / std)
    });
    let samples = Matrix { data: scaled.collect(), ..*embeddings };
    (samples, moments)
}

/// Estimates the largest eigenvalue of the weighted covariance matrix by power iteration. `weights`
/// must sum to 1.
fn largest_eigenvalue(samples: &Matrix, weights: &[f32]) -> f32 {
    let mut vector = Matrix::zeros(1, samples.columns);
    // Any initial vector works unless it is orthogonal to the dominant eigenvector.
    vector.data = (0..samples.columns).map(|n| 1.0 + (n % 7) as f32).collect();
    let mut norm = 0.0;
    for _ in 0..20 {
        let mut projected = samples.mul_transposed(&vector);
        let weighted = projected.data.iter_mut().zip(weights);
        weighted.for_each(|(value, weight)| *value *= weight);
        vector = projected.transposed_mul(samples);
        let squares: f32 = vector.data.iter().map(|value| value * value).sum();
        norm = squares.sqrt().max(f32::MIN_POSITIVE);
        vector.data.iter_mut().for_each(|value| *value /= norm);
    }
    norm
}

#[cfg(test)]
mod tests {
    use dlc_protocol::types::Rng;

    use super::*;

    #[test]
    fn rows_are_serialized_as_base64() {
        let weights = Matrix { rows: 2, columns: 2, data: vec![1.5, -2.0, 0.0, 1e-3] };
        let head = LinearHead { weights, biases: vec![0.0; 2] };
        let text = toml::to_string(&head).unwrap();
        assert!(text.contains("AADAPwAAAMA="), "{text}");
        assert_eq!(toml::from_str(&text), Ok(head));
    }

    #[test]
    fn training_finds_the_discriminative_features() {
        let mut rng = Rng::new(3);
        let labels: Vec<usize> = (0..300).map(|sample| sample % 3).collect();
        // Feature 0 is constant, features 1 to 3 each indicate one class, and 4 is large noise.
        let values = labels.iter().flat_map(|label| {
            let mut indicator = |class| f32::from(u8::from(*label == class)) + 0.5 * rng.next_f32();
            let mut features = vec![7.0, indicator(0), indicator(1), indicator(2)];
            features.push(100.0 * rng.next_f32());
            features
        });
        let features = Matrix { rows: 300, columns: 5, data: values.collect() };
        let head = LinearHead::train(&features, &labels, &Matrix::zeros(3, 5));
        let probabilities = head.probabilities(&features);
        for (sample, label) in labels.iter().enumerate() {
            let probabilities = probabilities.row(sample);
            let best = probabilities.iter().copied().fold(0.0, f32::max);
            assert_eq!(probabilities[*label], best, "{probabilities:?}");
        }
    }
}
