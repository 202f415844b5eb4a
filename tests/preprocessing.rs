//! Compares image preprocessing with torchvision's.
//!
//! Each photograph is compared twice: as the original JPEG, and as a PNG of the pixels that Pillow
//! decoded. The second comparison excludes differences between JPEG decoders.

use std::path::Path;
use std::process::Command;

use dlc_model::manifest::Manifest;
use test_support::skipped;

const PHOTOGRAPHS: usize = 100;

/// Accumulates absolute errors, in 8-bit levels.
#[derive(Default)]
struct ErrorStats {
    max: f64,
    sum: f64,
    count: f64,
}

impl ErrorStats {
    fn add(&mut self, actual: &[f32], expected: &[f32], manifest: &Manifest) {
        assert_eq!(actual.len(), expected.len());
        let plane = actual.len() / manifest.std.len();
        for (index, (actual, expected)) in actual.iter().zip(expected).enumerate() {
            let step = f64::from(manifest.std[index / plane]) * 255.0;
            let error = f64::from(actual - expected).abs() * step;
            self.max = self.max.max(error);
            self.sum += error;
            self.count += 1.0;
        }
    }

    fn mean(&self) -> f64 {
        self.sum / self.count
    }
}

fn manifest(input: &str, mean: &str, std: &str) -> Manifest {
    let text = format!(
        "name = \"net\"\narchitecture = \"onnx\"\nweights = \"net.onnx\"\ninput = {{ {input} \
         }}\nmean = [{mean}]\nstd = [{std}]\nlabels = [\"a\"]\n"
    );
    Manifest::parse(text.as_bytes(), "net.toml").expect("valid")
}

fn read_floats(path: &Path) -> Vec<f32> {
    let bytes = std::fs::read(path).expect("written by the script");
    let (words, _) = bytes.as_chunks::<4>();
    words.iter().map(|bytes| f32::from_ne_bytes(*bytes)).collect()
}

#[test]
#[ignore = "needs downloads"]
fn preprocessing_matches_torchvision() {
    let photographs = test_support::sample_images(PHOTOGRAPHS);
    if photographs.is_empty() {
        skipped("there are no photographs; run `make data-flowers`, or set FLOWERS");
        return;
    }
    let python = test_support::Reference::Models.program("python");
    let directory = tempfile::tempdir().expect("temporary directory");
    let status = Command::new(&python)
        .arg("tests/reference/preprocessing.py")
        .arg(directory.path())
        .args(&photographs)
        .status();
    assert!(status.expect("Python starts").success());
    let [color, bicubic, squeezed] =
        ["resize = 256", "resize = 235, filter = \"bicubic\"", "resize = [224, 224]"].map(
            |resize| {
                let input = format!("channels = 3, height = 224, width = 224, {resize}");
                manifest(&input, "0.485, 0.456, 0.406", "0.229, 0.224, 0.225")
            },
        );
    let gray = manifest("channels = 1, height = 28, width = 28", "0.1307", "0.3081");
    println!("{} photographs, errors in 8-bit levels", photographs.len());
    for (name, manifest, max, mean) in [
        ("colour", &color, 1.01, 0.1),
        ("bicubic", &bicubic, 2.01, 0.01),
        // The resize of each axis may round the other way.
        ("squeezed", &squeezed, 2.01, 0.01),
        ("grey", &gray, 1.01, 0.2),
    ] {
        let mut files = ErrorStats::default();
        let mut pixels = ErrorStats::default();
        for (index, path) in photographs.iter().enumerate() {
            let expected = read_floats(&directory.path().join(format!("{index}.{name}")));
            let png = directory.path().join(format!("{index}.png"));
            for (path, error) in [(path, &mut files), (&png, &mut pixels)] {
                let bytes = std::fs::read(path).expect("readable");
                let actual = manifest.preprocess(&bytes).expect("a valid image").values;
                error.add(&actual, &expected, manifest);
            }
        }
        for (source, error) in [("JPEG", &files), ("the same pixels", &pixels)] {
            let max = error.max;
            let mean = error.mean();
            println!("{name:<8}{source:<18}max {max:.2}, mean {mean:.4}");
        }
        assert!(pixels.max <= max && pixels.mean() <= mean, "{name}");
    }
}
