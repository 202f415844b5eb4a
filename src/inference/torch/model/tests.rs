//! Tests of the libtorch models: accuracy, agreement with reference models, and invalid weights.

use std::path::Path;

use dlc_model::linear::stack_rows;
use dlc_model::manifest::Manifest;
use dlc_model::vector::{normalize, top_k};
use tch::nn::{self, ModuleT, VarStore};
use test_support::digits::{Split, read_digits};
use test_support::{models, root};

use dlc_image::Normalization;

use super::*;

/// A label and the contents of an image file.
type LabeledImage = (String, Vec<u8>);

fn read_model(models: &Path, name: &str) -> (Manifest, Vec<u8>) {
    let manifest = Manifest::read(&models.join(format!("{name}.toml"))).expect("valid");
    let weights = std::fs::read(models.join(&manifest.weights)).expect("readable");
    (manifest, weights)
}

pub(crate) fn read_builtin(name: &str) -> (Manifest, Vec<u8>) {
    read_model(&models::directory(), name)
}

fn load(manifest: &Manifest, weights: &[u8]) -> Result<TorchModel, BackendError> {
    TorchModel::new(
        manifest.architecture,
        manifest.input.clone(),
        weights,
        None,
        Arithmetic::Float32,
    )
}

/// Returns one output of each image.
fn run(model: &TorchModel, pixels: &[f32], output: &str) -> Vec<Vec<f32>> {
    let InputSpec { height, width, .. } = model.input;
    let image =
        |values: &[f32]| tensor::InputTensor { height, width, values: values.into() }.into();
    let list = Vec::from_iter(pixels.chunks(model.input.len()).map(image));
    let ones = vec![1.0; model.input.channels as usize];
    let images =
        Images { list: &list, normalization: &Normalization::new(&model.input, &ones, &ones) };
    let batches = model.run(images, &[output]).expect("outputs");
    batches.iter().flat_map(OutputBatch::split).flatten().map(tensor::Tensor::into_floats).collect()
}

pub(crate) fn labeled_digits() -> Option<Vec<LabeledImage>> {
    let digits = read_digits(Split::Test, 10_000)?.into_iter();
    Some(digits.map(|(label, file)| (label.to_string(), file)).collect())
}

/// Counts the images that a model in the directory `models` classifies correctly, using the same
/// code path as a node.
pub(crate) fn count_correct(models: &Path, name: &str, images: &[LabeledImage]) -> usize {
    let (manifest, weights) = read_model(models, name);
    let model = load(&manifest, &weights).expect("valid");
    let pixels = images.iter().map(|(_, file)| manifest.preprocess(file).expect("an image").values);
    let pixels = Vec::from_iter(pixels.flatten());
    let outputs: Vec<Vec<f32>> = match &manifest.head {
        Some(head) => {
            let mut embeddings = run(&model, &pixels, EMBEDDING);
            embeddings.iter_mut().for_each(|embedding| normalize(embedding));
            head.probabilities(&stack_rows(&embeddings).expect("a matrix"))
        }
        None => run(&model, &pixels, PROBABILITIES),
    };
    let top_label =
        |probabilities: &Vec<f32>| &manifest.labels[top_k(probabilities, 5).expect("finite")[0].0];
    let pairs = outputs.iter().map(top_label).zip(images);
    pairs.filter(|(actual, (label, _))| *actual == label).count()
}

#[test]
fn the_committed_lenet_is_accurate() {
    let Some(digits) = labeled_digits() else {
        return;
    };
    let correct = count_correct(&root().join("models"), "lenet", &digits);
    assert!(correct >= 9_930, "{correct} of 10,000");
}

#[test]
fn the_committed_flowers_head_is_accurate() {
    if !models::has_pretrained_resnet() {
        return test_support::skipped(
            "the pretrained ResNet-50 is missing; `make models` fetches it",
        );
    }
    // On synthetic drawings, this only shows that the head matches the backbone. Chance is 20 %.
    let synthetic = (0..50).map(test_support::synthetic_flowers::draw_flower);
    let synthetic = synthetic.map(|(kind, file)| (kind.to_string(), file));
    let (flowers, percent) = match test_support::flowers_dir() {
        Some(directory) => (test_support::test_split(&directory), 92),
        None => (synthetic.collect(), 35),
    };
    let correct = count_correct(&root().join("models"), "resnet50", &flowers);
    let total = flowers.len();
    assert!(correct > 0 && correct * 100 >= total * percent, "{correct} of {total}");
}

/// LeNet written the conventional PyTorch way.
fn reference_lenet(path: &nn::Path) -> impl ModuleT + use<> {
    let padded = nn::ConvConfig { padding: 2, ..Default::default() };
    let linear =
        |name, inputs, outputs| nn::linear(path / name, inputs, outputs, Default::default());
    nn::seq_t()
        .add(nn::conv2d(path / "conv1", 1, 6, 5, padded))
        .add_fn(|activations| activations.relu().max_pool2d_default(2))
        .add(nn::conv2d(path / "conv2", 6, 16, 5, Default::default()))
        .add_fn(|activations| activations.relu().max_pool2d_default(2).flat_view())
        .add(linear("fc1", 400, 120))
        .add_fn(Tensor::relu)
        .add(linear("fc2", 120, 84))
        .add_fn(Tensor::relu)
        .add(linear("fc3", 84, 10))
}

/// The reference models use `tch::nn` layers, with unfolded batch norms and the default memory
/// format. Half precision, which GPUs use, is tested on the CPU.
#[test]
fn outputs_match_the_reference_model_with_any_thread_count() {
    for (name, size, counts) in
        [("lenet", (28, 28), [1, 5, 50]), ("imagenet", (64, 32), [1, 3, 13])]
    {
        let (mut manifest, weights) = read_builtin(name);
        (manifest.input.height, manifest.input.width) = size;
        let mut store = VarStore::new(Device::Cpu);
        let reference: Box<dyn ModuleT> = match name {
            "lenet" => Box::new(reference_lenet(&store.root())),
            _ => Box::new(tch::vision::resnet::resnet50(&store.root(), 1000)),
        };
        let file = models::directory().join(&manifest.weights);
        store.load(file).expect("the same tensors");
        store.float();
        let shape = [counts[2], manifest.input.channels, size.0, size.1].map(i64::from);
        let indices = 0..counts[2] as usize * manifest.input.len();
        let pixels = Vec::from_iter(indices.map(|value| (value as f32).powf(1.1).sin()));
        let images = Tensor::from_slice(&pixels).view(shape);
        let expected = tch::no_grad(|| reference.forward_t(&images, false)).log_softmax(1, None);
        let check = |model: &TorchModel, threads: usize, count: u32, tolerance: f64| {
            let pixels = &pixels[..count as usize * manifest.input.len()];
            let threads = rayon::ThreadPoolBuilder::new().num_threads(threads).build();
            let actual = threads.expect("started").install(|| run(model, pixels, PROBABILITIES));
            let actual = Tensor::from_slice2(&actual).log();
            let difference = (actual - expected.narrow(0, 0, count.into())).abs().max();
            let difference = difference.double_value(&[]);
            assert!(difference < tolerance, "{name}, {count}: {difference:.1e}");
        };
        let load = |kind| {
            TorchModel::load(
                manifest.architecture,
                manifest.input.clone(),
                &weights,
                (kind, Device::Cpu),
            )
            .expect("valid")
        };
        check(&load(Kind::Half), 1, 1, 0.1);
        let model = load(Kind::Float);
        for count in counts {
            check(&model, 1, count, 1e-3);
            check(&model, 3, count, 1e-3);
        }
    }
}

#[test]
fn errors_name_the_wrong_tensor() {
    let (manifest, weights) = read_builtin("lenet");
    let load_error = |weights: &[u8]| load(&manifest, weights).err().map(|error| error.to_string());
    let file = tempfile::NamedTempFile::new().expect("a file");
    let filled = |length, value| Some(Tensor::full(length, value, tch::kind::FLOAT_CPU));
    let integers = || Some(Tensor::zeros(84, tch::kind::INT64_CPU));
    for (name, tensor, reason) in [
        ("fc1.weight", None, Some("no tensor fc1.weight")),
        ("fc2.bias", filled(83, 0.0), Some("fc2.bias has shape [83]")),
        ("fc2.bias", filled(84, f64::NAN), Some("fc2.bias contains NaN")),
        ("fc2.bias", filled(84, f64::INFINITY), Some("fc2.bias contains")),
        ("fc2.bias", integers(), Some("fc2.bias has type I64")),
        ("fc4.bias", filled(1, 0.0), Some("unknown tensor fc4.bias")),
        ("bn1.num_batches_tracked", integers(), None),
    ] {
        let tensors = Tensor::read_safetensors(root().join("models/lenet.safetensors"));
        let mut tensors = tensors.expect("valid");
        tensors.retain(|(other, _)| other != name);
        tensors.extend(tensor.map(|tensor| (name.to_string(), tensor)));
        Tensor::write_safetensors(&tensors, &file).expect("written");
        match (load_error(&std::fs::read(&file).expect("readable")), reason) {
            (Some(error), Some(reason)) => assert!(error.contains(reason), "{error}"),
            (error, reason) => assert_eq!(error.as_deref(), reason),
        }
    }
    assert!(
        load_error(&weights[..weights.len() - 1]).is_some_and(|message| message.contains("intact"))
    );
    assert!(load_error(b"PK\x03\x04").is_some_and(|message| message.contains("pickle")));
}

#[test]
fn a_batch_that_does_not_fit_into_memory_is_an_error() {
    let (manifest, weights) = read_builtin("resnet50");
    let model = load(&manifest, &weights).expect("valid");
    // `expand` allocates nothing, but no machine has enough memory for the activations.
    let image = Tensor::zeros([1, 3, 28, 28], tch::kind::FLOAT_CPU);
    let batch = image.expand([1 << 40, 3, 28, 28], false);
    assert!(model.module.forward(&batch).is_err());
}
