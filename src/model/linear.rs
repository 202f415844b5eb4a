//! Linear classification heads on embeddings, and the training of linear probes.
//!
//! A head has one weight vector and one bias per class. The weights are either label embeddings
//! (zero-shot), or are fitted to examples by L2-regularized multinomial logistic regression. The
//! optimizer is full-batch accelerated gradient descent (Nesterov, "Introductory Lectures on Convex
//! Optimization", 2004, section 2.2).

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Serialize};

use crate::outputs::softmax;

/// Gradient descent iterations. More do not improve accuracy.
const STEPS: usize = 100;
/// Weight of the summed loss relative to the L2 penalty (`C` in scikit-learn). It barely affects
/// the top label, but raises the probabilities: on the flowers dataset, 99.7 % of the predictions
/// above 0.9 are correct.
const LOSS_WEIGHT: f32 = 0.02;
/// How strongly embeddings are stretched along the directions in which the label embeddings differ.
/// This raises one-shot accuracy on the flowers dataset from 80 % to 93 %.
const STRETCH: f32 = 10.0;
/// Lower bound on a feature's standard deviation, so that near-constant features are not amplified.
const DEVIATION_MIN: f32 = 1e-3;

/// A dense matrix of 32-bit floats in row-major order.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Vec<Row>", into = "Vec<Row>")]
pub struct Matrix {
    /// Number of rows.
    pub rows: usize,
    /// Number of columns.
    pub columns: usize,
    /// The `rows * columns` elements.
    pub numbers: Vec<f32>,
}

/// A matrix row as stored in a manifest: little-endian 32-bit floats in Base64. Parsing decimal
/// text would slow down every command.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct Row(String);

impl TryFrom<Vec<Row>> for Matrix {
    type Error = &'static str;

    fn try_from(rows: Vec<Row>) -> Result<Matrix, &'static str> {
        let unpack = |Row(text)| {
            let bytes = BASE64_STANDARD.decode(text).or(Err("a matrix row is not valid Base64"))?;
            Ok(bytes.as_chunks().0.iter().map(|it| f32::from_le_bytes(*it)).collect())
        };
        rows.into_iter().map(unpack).collect::<Result<Vec<Vec<f32>>, Self::Error>>()?.try_into()
    }
}

impl From<Matrix> for Vec<Row> {
    fn from(matrix: Matrix) -> Vec<Row> {
        let bytes = |row| Vec::from_iter(matrix.row(row).iter().flat_map(|it| it.to_le_bytes()));
        (0..matrix.rows).map(|row| Row(BASE64_STANDARD.encode(bytes(row)))).collect()
    }
}

impl TryFrom<Vec<Vec<f32>>> for Matrix {
    type Error = &'static str;

    fn try_from(rows: Vec<Vec<f32>>) -> Result<Matrix, &'static str> {
        let columns = rows.first().map_or(0, Vec::len);
        if rows.iter().any(|row| row.len() != columns) {
            return Err("the matrix rows differ in length");
        }
        Ok(Matrix { rows: rows.len(), columns, numbers: rows.concat() })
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
        let numbers = vec![0.0; rows * columns];
        Matrix { rows, columns, numbers }
    }

    /// Returns a matrix of the rows with the given indices.
    ///
    /// # Panics
    ///
    /// Panics if an index is out of bounds.
    pub fn select(&self, rows: &[usize]) -> Matrix {
        let numbers = rows.iter().flat_map(|row| self.row(*row)).copied();
        Matrix { rows: rows.len(), columns: self.columns, numbers: numbers.collect() }
    }

    /// Returns the row with the given index.
    ///
    /// # Panics
    ///
    /// Panics if the index is out of bounds.
    pub fn row(&self, row: usize) -> &[f32] {
        &self.numbers[row * self.columns..][..self.columns]
    }

    /// Computes `self * otherᵀ`.
    ///
    /// # Panics
    ///
    /// Panics if the matrices have different numbers of columns.
    pub fn times_transposed(&self, other: &Matrix) -> Matrix {
        assert_eq!(self.columns, other.columns);
        let strides = (1, other.columns);
        self.times(false, other, strides, other.rows)
    }

    /// Computes `self * (I + STRETCH * directionsᵀ * directions)`, which amplifies each row's
    /// components along the rows of `directions`.
    fn stretched(&self, others: &Matrix) -> Matrix {
        let along = self.times_transposed(others);
        let mut stretched = along.times(false, others, (others.columns, 1), others.columns);
        let numbers = stretched.numbers.iter_mut().zip(&self.numbers);
        numbers.for_each(|(sum, number)| *sum = number + STRETCH * *sum);
        stretched
    }

    /// Subtracts the mean row from every row.
    fn centred(&self) -> Matrix {
        let mut mean = vec![0.0; self.columns];
        for row in 0..self.rows {
            let numbers = mean.iter_mut().zip(self.row(row));
            numbers.for_each(|(mean, number)| *mean += number / self.rows as f32);
        }
        let numbers = self.numbers.iter().zip(mean.iter().cycle());
        Matrix { numbers: numbers.map(|(number, mean)| number - mean).collect(), ..*self }
    }

    /// Computes `selfᵀ * other`.
    fn transposed_times(&self, other: &Matrix) -> Matrix {
        self.times(true, other, (other.columns, 1), other.columns)
    }

    /// Multiplies `self`, optionally transposed, by `other`, which is read with the given row and
    /// column strides. The product has `columns` columns.
    fn times(
        &self,
        is_transposed: bool,
        other: &Matrix,
        (row, column): (usize, usize),
        columns: usize,
    ) -> Matrix {
        let (rows, inner, strides) = if is_transposed {
            (self.columns, self.rows, (1, self.columns))
        } else {
            (self.rows, self.columns, (self.columns, 1))
        };
        for matrix in [self, other] {
            assert_eq!(matrix.numbers.len(), matrix.rows * matrix.columns);
        }
        let mut product = Matrix::zeros(rows, columns);
        // SAFETY: every index implied by the dimensions and strides is within the three buffers.
        unsafe {
            matrixmultiply::sgemm(
                rows,
                inner,
                columns,
                1.0,
                self.numbers.as_ptr(),
                strides.0 as isize,
                strides.1 as isize,
                other.numbers.as_ptr(),
                row as isize,
                column as isize,
                0.0,
                product.numbers.as_mut_ptr(),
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
pub struct Layer {
    /// Shape `[classes, dimensions]`.
    pub weights: Matrix,
    /// One bias per class.
    pub biases: Vec<f32>,
}

impl Layer {
    fn zeros(classes: usize, features: usize) -> Layer {
        Layer { weights: Matrix::zeros(classes, features), biases: vec![0.0; classes] }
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
    pub fn train(features: &Matrix, labels: &[usize], names: &Matrix) -> Layer {
        let names = names.centred();
        let mut layer = Layer::fit(&features.stretched(&names), labels, names.rows);
        // Fold the stretch into the weights, so that the head accepts unmodified embeddings.
        layer.weights = layer.weights.stretched(&names);
        layer
    }

    fn fit(features: &Matrix, labels: &[usize], classes: usize) -> Layer {
        let (samples, moments) = standardised(features);
        let mut counts = vec![0.0; classes];
        labels.iter().for_each(|label| counts[*label] += 1.0);
        let weight = |label: &usize| 1.0 / (classes as f32 * counts[*label]);
        let weights: Vec<f32> = labels.iter().map(weight).collect();
        let decay = 1.0 / (LOSS_WEIGHT * labels.len() as f32);
        let step = 1.0 / (0.5 * largest_eigenvalue(&samples, &weights) + decay);
        let mut layer = Layer::zeros(classes, features.columns);
        // Nesterov's lookahead point, at which the gradient is evaluated.
        let mut ahead = Layer::zeros(classes, features.columns);
        for count in 0..STEPS {
            let mut errors = ahead.probabilities(&samples);
            let rows = errors.numbers.chunks_mut(classes);
            for ((row, label), weight) in rows.zip(labels).zip(&weights) {
                row[*label] -= 1.0;
                row.iter_mut().for_each(|error| *error *= weight);
            }
            let gradient = errors.transposed_times(&samples);
            let momentum = count as f32 / (count + 3) as f32;
            let advance = |place: &mut f32, ahead: &mut f32, slope: f32, step: f32| {
                let next = *ahead - step * slope;
                (*ahead, *place) = (next + momentum * (next - *place), next);
            };
            let places = layer.weights.numbers.iter_mut();
            let places = places.zip(&mut ahead.weights.numbers);
            for ((weight, ahead), slope) in places.zip(&gradient.numbers) {
                let slope = slope + decay * *ahead;
                advance(weight, ahead, slope, step);
            }
            for class in 0..classes {
                let slope = errors.numbers[class..].iter().step_by(classes).sum();
                advance(&mut layer.biases[class], &mut ahead.biases[class], slope, 1.0);
            }
        }
        layer.undo_standardisation(&moments);
        layer
    }

    /// Returns the class probabilities of each sample, with the shape `[samples, classes]`.
    ///
    /// # Panics
    ///
    /// Panics if the samples and the weights have different numbers of columns.
    pub fn probabilities(&self, samples: &Matrix) -> Matrix {
        let mut shares = samples.times_transposed(&self.weights);
        for row in shares.numbers.chunks_mut(self.biases.len()) {
            row.iter_mut().zip(&self.biases).for_each(|(logit, bias)| *logit += bias);
            softmax(row);
        }
        shares
    }

    /// Folds the standardization into the weights and biases.
    fn undo_standardisation(&mut self, moments: &[(f32, f32)]) {
        let rows = self.weights.numbers.chunks_mut(moments.len());
        for (row, bias) in rows.zip(&mut self.biases) {
            for (weight, (mean, deviation)) in row.iter_mut().zip(moments) {
                *weight /= deviation;
                *bias -= *weight * mean;
            }
        }
    }
}

/// Standardizes each column to mean 0 and variance 1. Also returns the original mean and standard
/// deviation of each column.
fn standardised(features: &Matrix) -> (Matrix, Vec<(f32, f32)>) {
    let count = features.rows as f32;
    let mut moments = vec![(0.0, 0.0); features.columns];
    for row in features.numbers.chunks(features.columns) {
        for ((sum, squares), number) in moments.iter_mut().zip(row) {
            *sum += number;
            *squares += number * number;
        }
    }
    for (mean, deviation) in &mut moments {
        *mean /= count;
        let variance = *deviation / count - *mean * *mean;
        *deviation = variance.max(0.0).sqrt().max(DEVIATION_MIN);
    }
    let scaled = features.numbers.chunks(features.columns).flat_map(|row| {
        let numbers = row.iter().zip(&moments);
        numbers.map(|(number, (mean, deviation))| (number - mean) / deviation)
    });
    let samples = Matrix { numbers: scaled.collect(), ..*features };
    (samples, moments)
}

/// Estimates the largest eigenvalue of the weighted covariance matrix by power iteration. `weights`
/// must sum to 1.
fn largest_eigenvalue(samples: &Matrix, weights: &[f32]) -> f32 {
    let mut vector = Matrix::zeros(1, samples.columns);
    // Any initial vector works unless it is orthogonal to the dominant eigenvector.
    vector.numbers = (0..samples.columns).map(|n| 1.0 + (n % 7) as f32).collect();
    let mut length = 0.0;
    for _ in 0..20 {
        let mut projected = samples.times_transposed(&vector);
        let weighted = projected.numbers.iter_mut().zip(weights);
        weighted.for_each(|(number, weight)| *number *= weight);
        vector = projected.transposed_times(samples);
        let squares: f32 = vector.numbers.iter().map(|number| number * number).sum();
        length = squares.sqrt().max(f32::MIN_POSITIVE);
        vector.numbers.iter_mut().for_each(|number| *number /= length);
    }
    length
}

#[cfg(test)]
mod tests {
    use dlc_protocol::types::Rng;

    use super::*;

    #[test]
    fn rows_are_written_as_base64() {
        let weights = Matrix { rows: 2, columns: 2, numbers: vec![1.5, -2.0, 0.0, 1e-3] };
        let layer = Layer { weights, biases: vec![0.0; 2] };
        let text = toml::to_string(&layer).unwrap();
        assert!(text.contains("AADAPwAAAMA="), "{text}");
        assert_eq!(toml::from_str(&text), Ok(layer));
    }

    #[test]
    fn it_finds_the_features_that_tell_the_classes_apart() {
        let mut random = Rng::new(3);
        let labels: Vec<usize> = (0..300).map(|sample| sample % 3).collect();
        // Feature 0 is constant, features 1 to 3 each indicate one class, and 4 is large noise.
        let numbers = labels.iter().flat_map(|label| {
            let mut raised = |class| f32::from(u8::from(*label == class)) + 0.5 * random.unit();
            let mut features = vec![7.0, raised(0), raised(1), raised(2)];
            features.push(100.0 * random.unit());
            features
        });
        let features = Matrix { rows: 300, columns: 5, numbers: numbers.collect() };
        let layer = Layer::train(&features, &labels, &Matrix::zeros(3, 5));
        let shares = layer.probabilities(&features);
        for (sample, label) in labels.iter().enumerate() {
            let shares = shares.row(sample);
            let best = shares.iter().copied().fold(0.0, f32::max);
            assert_eq!(shares[*label], best, "{shares:?}");
        }
    }
}
