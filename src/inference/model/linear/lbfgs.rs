//! Minimizes a smooth convex function by L-BFGS with a backtracking line search (Nocedal and
//! Wright, "Numerical Optimization", 2006, algorithms 3.1, 7.4 and 7.5).

use std::collections::VecDeque;

use ndarray::{Array2, Zip};

/// These two limits are the defaults of scikit-learn's `LogisticRegression`.
const ITERATIONS_MAX: usize = 100;
const GRADIENT_TOLERANCE: f32 = 1e-4;
/// The number of steps from which the curvature is estimated.
const HISTORY: usize = 10;
/// A step must achieve this share of the decrease that the gradient predicts.
const SUFFICIENT_DECREASE: f64 = 1e-4;
/// If a step fails after this many halvings, rounding hides any further decrease.
const HALVINGS_MAX: usize = 10;

/// The value and the gradient of a function at one point.
pub(super) struct Evaluated {
    pub(super) value: f64,
    pub(super) gradient: Array2<f32>,
}

/// An earlier step, and how it has changed the gradient.
struct Step {
    displacement: Array2<f32>,
    gradient_change: Array2<f32>,
    /// The dot product of those two, which is positive.
    curvature: f64,
}

/// Returns the point at which `function` is lowest, searching from `point`.
pub(super) fn minimize(
    mut point: Array2<f32>,
    function: impl Fn(&Array2<f32>) -> Evaluated,
) -> Array2<f32> {
    let mut current = function(&point);
    let mut history = VecDeque::new();
    for _ in 0..ITERATIONS_MAX {
        if current.gradient.iter().all(|derivative| derivative.abs() <= GRADIENT_TOLERANCE) {
            break;
        }
        let direction = find_direction(&current.gradient, &history);
        let Some((displacement, next)) = search_line(&point, &current, direction, &function) else {
            break;
        };
        point += &displacement;
        let gradient_change = &next.gradient - &current.gradient;
        let curvature = dot(&displacement, &gradient_change);
        if curvature > 0.0 {
            if history.len() == HISTORY {
                history.pop_front();
            }
            history.push_back(Step { displacement, gradient_change, curvature });
        }
        current = next;
    }
    point
}

/// Returns an estimate of Newton's step, by the two-loop recursion.
fn find_direction(gradient: &Array2<f32>, history: &VecDeque<Step>) -> Array2<f32> {
    let mut direction = -gradient;
    let mut factors = Vec::new();
    for step in history.iter().rev() {
        let factor = dot(&step.displacement, &direction) / step.curvature;
        direction.scaled_add(-factor as f32, &step.gradient_change);
        factors.push(factor);
    }
    direction *= match history.back() {
        Some(last) => last.curvature / dot(&last.gradient_change, &last.gradient_change),
        None => dot(gradient, gradient).sqrt().recip(),
    } as f32;
    for (step, factor) in history.iter().zip(factors.into_iter().rev()) {
        let correction = factor - dot(&step.gradient_change, &direction) / step.curvature;
        direction.scaled_add(correction as f32, &step.displacement);
    }
    direction
}

/// Halves `displacement` until it lowers the function enough. Returns it with the function there.
fn search_line(
    point: &Array2<f32>,
    current: &Evaluated,
    mut displacement: Array2<f32>,
    function: impl Fn(&Array2<f32>) -> Evaluated,
) -> Option<(Array2<f32>, Evaluated)> {
    for _ in 0..=HALVINGS_MAX {
        let next = function(&(point + &displacement));
        if next.value < current.value + SUFFICIENT_DECREASE * dot(&current.gradient, &displacement)
        {
            return Some((displacement, next));
        }
        displacement *= 0.5;
    }
    None
}

fn dot(left: &Array2<f32>, right: &Array2<f32>) -> f64 {
    Zip::from(left).and(right).fold(0.0, |sum, left, right| sum + f64::from(left * right))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_badly_scaled_bowl_takes_few_evaluations() {
        let scales = Array2::from_shape_fn((1, 8), |(_, column)| 2_f32.powi(column as i32));
        let evaluations = Cell::new(0);
        let lowest = minimize(Array2::zeros((1, 8)), |point| {
            evaluations.set(evaluations.get() + 1);
            let gradient = (point - 3.0) * &scales;
            Evaluated { value: 0.5 * dot(&gradient, &(point - 3.0)), gradient }
        });
        assert!(lowest.iter().all(|value| (value - 3.0).abs() < 1e-3), "{lowest}");
        // Gradient descent would need more than a thousand.
        assert!(evaluations.get() < 60, "{}", evaluations.get());
    }
}
