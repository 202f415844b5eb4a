//! Tests of LeNet training, its learning rate schedule and data augmentation.

use super::*;
use crate::torch::tests::{count_right, labelled_digits};

/// Copies `lenet.toml` to `models`, replacing `from` with `to`, and returns options for one epoch.
/// Returns `None` if MNIST is not installed.
fn recipe(models: &Path, from: &str, to: &str) -> Option<Recipe> {
    let manifest = include_str!("../../../models/lenet.toml").replace(from, to);
    fs::write(models.join("lenet.toml"), manifest).expect("written");
    Some(Recipe {
        data: test_support::digits::mnist()?,
        models: models.into(),
        epochs: 1,
        seed: 1,
        threads: 1,
    })
}

#[test]
fn one_epoch_gives_a_model_that_nodes_load_and_that_reads_digits() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let Some(recipe) = recipe(dir.path(), "See lenet.md", "My comment") else {
        return;
    };
    let accuracy = train(&recipe).expect("trained");
    assert!(accuracy > 0.96, "{accuracy}");
    let text = fs::read_to_string(dir.path().join("lenet.toml")).expect("readable");
    assert!(text.contains("My comment") && text.contains("digest"), "{text}");
    let right = count_right(dir.path(), "lenet", &labelled_digits().expect("MNIST is installed"));
    assert!((right as f64 - accuracy * 1e4).abs() < 3.0, "{right}");
}

#[test]
fn unusable_weights_do_not_replace_usable_ones() {
    let dir = tempfile::tempdir().expect("temporary directory");
    // This standard deviation makes the normalized pixels overflow to infinity.
    let Some(recipe) = recipe(dir.path(), "0.3081", "1e-44") else {
        return;
    };
    let error = train(&recipe).expect_err("no finite loss").to_string();
    assert!(error.contains("not finite"), "{error}");
    assert!(!dir.path().join("lenet.safetensors").exists());
}

#[test]
fn the_learning_rate_rises_then_falls_to_nothing() {
    let rates = Vec::from_iter((0..=100).map(|step| learning_rate(f64::from(step) / 100.0)));
    assert!(rates[..=5].is_sorted_by(|a, b| a < b) && rates[5..].is_sorted_by(|a, b| a > b));
    assert_eq!([rates[0], rates[5], rates[100]], [0.0, LEARNING_RATE, 0.0]);
}

#[test]
fn augmentation_moves_each_digit_slightly() {
    let dots = Tensor::zeros([64, 1, 28, 28], tch::kind::FLOAT_CPU);
    let _ = dots.narrow(2, 13, 2).narrow(3, 13, 2).fill_(1.0);
    let moved = augment(&dots);
    let ink = |images: &Tensor| images.abs().sum(None).double_value(&[]);
    let (near, all) = (ink(&moved.narrow(2, 9, 10).narrow(3, 9, 10)), ink(&moved));
    assert!(all - near < 1e-3 && all > 64.0 * 2.0, "{near} of {all}");
    assert!(ink(&(&moved - moved.get(0))) > 1.0, "every image got the same transform");
}
