//! `tests/python/test_duplicates.py` compares the exact search with NumPy.

use dlc_model::vector::normalize;
use dlc_types::Rng;
use ndarray::Array2;

use super::*;

const ROWS: usize = 1_200;
const COPIES: usize = 100;

/// Returns random unit vectors, of which the last are noisy copies of the first.
fn planted() -> Array2<f32> {
    let mut rng = Rng::new(1);
    let mut vectors = Array2::from_shape_simple_fn((ROWS, 48), || rng.next_f32() - 0.5);
    for original in 0..COPIES {
        let copy = &vectors.row(original) + &vectors.row(ROWS - COPIES + original) * 0.2;
        vectors.row_mut(ROWS - COPIES + original).assign(&copy);
    }
    vectors.outer_iter_mut().for_each(|mut row| normalize(row.as_slice_mut().unwrap()));
    vectors
}

#[test]
fn clusters_find_nearly_all_links_and_say_how_many() {
    let vectors = planted();
    for scope in [Scope::Within, Scope::Against(ROWS / 2)] {
        let sides = Sides::new(ROWS, scope);
        let exact = find_exactly(vectors.view(), &sides, 0.9);
        assert_eq!(exact.groups.iter().flatten().count(), 2 * COPIES);
        let found = find_in_clusters(vectors.view(), &sides, 0.9);
        let mut groups = found.groups.iter().zip(&exact.groups);
        assert!(groups.all(|(found, exact)| found.is_none() || found == exact));
        assert!(found.groups.iter().flatten().count() >= 2 * 95);
        let Recall { found, linked } = found.recall.unwrap();
        assert!(linked >= COPIES && (linked * 9 / 10..=linked).contains(&found));
    }
}
