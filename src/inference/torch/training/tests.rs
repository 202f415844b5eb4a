//! Tests of LeNet training, its learning rate schedule and data augmentation.

use std::os::unix::fs::{PermissionsExt as _, lchown, symlink};

use super::*;
use crate::model::tests::{count_correct, labeled_digits};

/// Copies `lenet.toml` to `models`, replacing `from` with `to`, and returns options for one epoch.
/// Returns `None` if MNIST is not installed.
fn options(models: &Path, from: &str, to: &str) -> Option<TrainOptions> {
    let manifest = include_str!("../../../../models/lenet.toml").replace(from, to);
    fs::write(models.join("lenet.toml"), manifest).expect("written");
    Some(TrainOptions {
        data: test_support::digits::mnist_dir()?,
        models: models.into(),
        epochs: 1,
        seed: 1,
        threads: 1,
    })
}

#[test]
fn one_epoch_yields_a_loadable_and_accurate_model() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let Some(options) = options(dir.path(), "See lenet.md", "My comment") else {
        return;
    };
    let accuracy = train(&options).expect("trained");
    assert!(accuracy > 0.96, "{accuracy}");
    let text = fs::read_to_string(dir.path().join("lenet.toml")).expect("readable");
    assert!(text.contains("My comment") && text.contains("digest"), "{text}");
    let correct =
        count_correct(dir.path(), "lenet", &labeled_digits().expect("MNIST is installed"));
    // MNIST's test set has 10,000 digits.
    assert!((correct as f64 - accuracy * 1e4).abs() < 3.0, "{correct}");
}

#[test]
fn diverged_training_writes_no_weights() {
    let dir = tempfile::tempdir().expect("temporary directory");
    // This standard deviation makes the normalized pixels overflow to infinity.
    let Some(options) = options(dir.path(), "0.3081", "1e-44") else {
        return;
    };
    let error = train(&options).expect_err("no finite loss").to_string();
    assert!(error.contains("not finite"), "{error}");
    assert!(!dir.path().join("lenet.safetensors").exists());
}

#[test]
fn the_weights_follow_no_link_of_another_user() {
    let public = tempfile::tempdir().unwrap();
    fs::set_permissions(&public, fs::Permissions::from_mode(0o1777)).unwrap();
    let [victim, link, path] =
        ["victim", "lenet.safetensors", "lenet.toml"].map(|name| public.path().join(name));
    fs::write(&victim, "mine").unwrap();
    fs::write(&path, include_str!("../../../../models/lenet.toml")).unwrap();
    symlink(&victim, &link).unwrap();
    if lchown(&link, Some(54_321), None).is_err() {
        return test_support::skipped("only root can create the links of another user");
    }
    let saved = save(&VarStore::new(Device::Cpu), &Manifest::read(&path).unwrap(), &path);
    assert!(saved.unwrap_err().to_string().contains("another user"));
    assert_eq!(fs::read(victim).unwrap(), b"mine");
}

#[test]
fn learning_rate_warms_up_then_decays_to_zero() {
    let rates = Vec::from_iter((0..=100).map(|step| learning_rate(f64::from(step) / 100.0)));
    assert!(rates[..=5].is_sorted_by(|a, b| a < b) && rates[5..].is_sorted_by(|a, b| a > b));
    assert_eq!([rates[0], rates[5], rates[100]], [0.0, LEARNING_RATE, 0.0]);
}

#[test]
fn augmentation_moves_each_digit_slightly() {
    // Each image has a 2 x 2 dot at its center, which must stay within the central 10 x 10 pixels.
    let dots = Tensor::zeros([64, 1, 28, 28], tch::kind::FLOAT_CPU);
    let _ = dots.narrow(2, 13, 2).narrow(3, 13, 2).fill_(1.0);
    let augmented = augment(&dots);
    let ink = |images: &Tensor| images.abs().sum(None).double_value(&[]);
    let near = ink(&augmented.narrow(2, 9, 10).narrow(3, 9, 10));
    let all = ink(&augmented);
    assert!(all - near < 1e-3 && all > 64.0 * 2.0, "{near} of {all}");
    assert!(ink(&(&augmented - augmented.get(0))) > 1.0, "every image got the same transform");
}
