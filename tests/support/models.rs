//! Provides the model directory for the nodes of the tests and the demo.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use serde_json::{Map, json};

use crate::root;

const RESNET_WEIGHTS: &str = "imagenet.safetensors";

/// Manifest of the `imagenet` model with random weights, without its labels.
const RANDOM_IMAGENET: &str = r#"name = "imagenet"
architecture = "resnet50"
weights = "imagenet.safetensors"
input = { channels = 3, height = 224, width = 224, resize = 235, filter = "bicubic" }
mean = [0.485, 0.456, 0.406]
std = [0.229, 0.224, 0.225]
"#;

/// Returns whether `make models` has fetched the pretrained ResNet-50.
///
/// If not, [`directory`] substitutes random weights, and the predictions of `resnet50` and
/// `imagenet` are meaningless.
pub fn has_pretrained_resnet() -> bool {
    root().join("models").join(RESNET_WEIGHTS).exists()
}

/// Returns a model directory in which `lenet`, `resnet50` and `imagenet` can always be loaded.
///
/// This is `models/` if it has the pretrained ResNet-50. Otherwise it is a directory with seeded
/// random weights under `target/`, where no user command picks them up.
pub fn directory() -> PathBuf {
    static DIRECTORY: LazyLock<PathBuf> = LazyLock::new(|| {
        if has_pretrained_resnet() {
            return root().join("models");
        }
        let notice = "The pretrained ResNet-50 is not available, because `make models` could not \
                      reach the Hugging Face hub: it runs with seeded random weights, and its \
                      accuracy is not checked";
        // Unlike `eprintln!`, this is not captured by the test harness.
        writeln!(io::stderr(), "{notice}").expect("failed to write to stderr");
        let directory = root().join("target/random-resnet");
        write_random_models(&directory).expect("target/ is writable");
        directory
    });
    DIRECTORY.clone()
}

/// Fills `directory` with random ResNet-50 weights and symlinks to the other models.
fn write_random_models(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let lock = fs::File::create(directory.join("lock"))?;
    lock.lock()?;
    let models = root().join("models");
    // The committed manifest accepts only the pretrained weights.
    let flowers = fs::read_to_string(models.join("resnet50.toml"))?;
    let flowers: Vec<&str> = flowers.lines().filter(|line| !line.starts_with("digest")).collect();
    let labels: Vec<String> = (0..1000).map(|class| format!("random {class}")).collect();
    let imagenet = format!("{RANDOM_IMAGENET}labels = {labels:?}\n");
    for (name, bytes) in [
        ("resnet50.toml", flowers.join("\n").into_bytes()),
        ("imagenet.toml", imagenet.into_bytes()),
        (RESNET_WEIGHTS, random_resnet50()),
    ] {
        // Nodes of another test process may be reading the old file.
        fs::write(directory.join("new"), bytes)?;
        fs::rename(directory.join("new"), directory.join(name))?;
    }
    for entry in fs::read_dir(&models)? {
        let name = entry?.file_name();
        if fs::symlink_metadata(directory.join(&name)).is_err() {
            symlink(models.join(&name), directory.join(&name))?;
        }
    }
    Ok(())
}

/// Returns a safetensors file with deterministic random weights in the layout of timm's ResNet-50.
fn random_resnet50() -> Vec<u8> {
    let mut file = Safetensors::default();
    file.add_convolution("conv1", "bn1", [64, 3, 7, 7]);
    let mut inputs = 64;
    for (stage, blocks) in [3, 4, 6, 3].into_iter().enumerate() {
        let width = 64 << stage;
        for block in 0..blocks {
            let name = format!("layer{}.{block}", stage + 1);
            let mut add = |convolution: &str, norm: &str, shape| {
                let convolution = format!("{name}.{convolution}");
                file.add_convolution(&convolution, &format!("{name}.{norm}"), shape);
            };
            add("conv1", "bn1", [width, inputs, 1, 1]);
            add("conv2", "bn2", [width, width, 3, 3]);
            add("conv3", "bn3", [4 * width, width, 1, 1]);
            if block == 0 {
                add("downsample.0", "downsample.1", [4 * width, inputs, 1, 1]);
            }
            inputs = 4 * width;
        }
    }
    file.add_random("fc.weight", &[1000, inputs]);
    file.add_random("fc.bias", &[1000]);
    file.into_bytes()
}

#[derive(Default)]
struct Safetensors {
    header: Map<String, serde_json::Value>,
    data: Vec<u8>,
}

impl Safetensors {
    fn add(&mut self, name: &str, shape: &[usize], values: impl Iterator<Item = f32>) {
        let begin = self.data.len();
        self.data.extend(values.take(shape.iter().product()).flat_map(f32::to_le_bytes));
        let offsets = [begin, self.data.len()];
        let tensor = json!({ "dtype": "F32", "shape": shape, "data_offsets": offsets });
        self.header.insert(name.into(), tensor);
    }

    /// Adds uniform values with variance 1 / fan-in, so that activations stay finite. Seeded by
    /// `name`.
    fn add_random(&mut self, name: &str, shape: &[usize]) {
        let fan_in: usize = shape[1..].iter().product();
        let limit = (3.0 / fan_in as f32).sqrt();
        let mut bytes = vec![0; shape.iter().product()];
        blake3::Hasher::new().update(name.as_bytes()).finalize_xof().fill(&mut bytes);
        self.add(
            name,
            shape,
            bytes.into_iter().map(|byte| (f32::from(byte) / 127.5 - 1.0) * limit),
        );
    }

    /// Adds a random convolution followed by an identity batch norm.
    fn add_convolution(&mut self, name: &str, norm: &str, shape: [usize; 4]) {
        self.add_random(&format!("{name}.weight"), &shape);
        let parts = [("weight", 1.0), ("bias", 0.0), ("running_mean", 0.0), ("running_var", 1.0)];
        for (part, value) in parts {
            self.add(&format!("{norm}.{part}"), &shape[..1], std::iter::repeat(value));
        }
    }

    fn into_bytes(self) -> Vec<u8> {
        let mut header = serde_json::to_vec(&self.header).expect("it is JSON");
        header.resize(header.len().next_multiple_of(8), b' ');
        [&(header.len() as u64).to_le_bytes()[..], &header, &self.data].concat()
    }
}
