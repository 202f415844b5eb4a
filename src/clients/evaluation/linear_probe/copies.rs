//! Finds the copies of an image among the examples, by their embeddings.
//!
//! A probe that is evaluated on a copy of a training image only needs to remember that image, so
//! its accuracy would say nothing about new images.

use dlc_types::Rng;

use super::examples::Example;

/// The largest Euclidean distance between the unit embeddings of two copies. It allows for the
/// rounding on different processors, and is far below the effect of saving an image as a new JPEG.
const DISTANCE_MAX: f32 = 1e-4;

/// Returns the index of the *original* of each image: one of its copies, or the image itself. All
/// copies of an image have the same original.
pub(super) fn find_originals(images: &[Example]) -> Vec<usize> {
    // Two vectors are at least as far apart as their projections onto a line, so only neighbors on
    // that line need to be compared.
    let positions = project(images);
    let mut order = Vec::from_iter(0..images.len());
    order.sort_by(|left, right| positions[*left].total_cmp(&positions[*right]));

    let mut originals = vec![0; images.len()];
    let mut distinct: Vec<usize> = Vec::new();
    for image in order {
        let is_near = |other: &usize| positions[image] - positions[*other] <= DISTANCE_MAX;
        let mut neighbors = distinct.iter().rev().copied().take_while(is_near);
        match neighbors.find(|other| is_copy(&images[image], &images[*other])) {
            Some(original) => originals[image] = original,
            None => {
                originals[image] = image;
                distinct.push(image);
            }
        }
    }
    originals
}

/// Projects each embedding onto a random unit vector, which is the same in every run.
fn project(images: &[Example]) -> Vec<f32> {
    let dimensions = images.first().map_or(0, |image| image.embedding.len());
    let mut random = Rng::new(0);
    let direction = Vec::from_iter((0..dimensions).map(|_| random.next_f32() - 0.5));
    let length = dot(&direction, &direction).sqrt();
    images.iter().map(|image| dot(&image.embedding, &direction) / length).collect()
}

fn dot(left: &[f32], right: &[f32]) -> f32 {
    left.iter().zip(right).map(|(left, right)| left * right).sum()
}

fn is_copy(image: &Example, other: &Example) -> bool {
    let mut squared_distance = 0.0;
    for (left, right) in image.embedding.iter().zip(&other.embedding) {
        squared_distance += (left - right).powi(2);
        // Different images usually leave here after their first value.
        if squared_distance > DISTANCE_MAX.powi(2) {
            return false;
        }
    }
    true
}
