//! A model and photographs of realistic sizes that need almost no real CPU time.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use dlc_model::manifest::Manifest;
use dlc_types::Rng;
use jpeg_encoder::{ColorType, Encoder};
use rayon::prelude::*;
use test_support::onnx::{file, graph, integers, node, value};

/// The name of the model.
pub const MODEL: &str = "grid";
const EMBEDDING_DIM: usize = 768;

/// Width and height of the model's input and of the photographs, in pixels.
const SIDE: usize = 224;
/// Width and height of a JPEG block, in pixels.
const BLOCK: usize = 8;

/// Writes the model into `dir`. Its 768 outputs are the colors of 16 x 16 pixels.
pub fn write_model(dir: &Path) {
    let grid = [integers("kernel_shape", &[1, 1]), integers("strides", &[14, 14])];
    let nodes = [
        node("MaxPool", &["images"], &["grid"], &grid),
        node("Flatten", &["grid"], &["features"], &[]),
    ];
    let input = value("images", 1, &[-1, 3, SIDE as i64, SIDE as i64]);
    let output = value("features", 1, &[-1, EMBEDDING_DIM as i64]);
    let write = |name: String, bytes| std::fs::write(dir.join(name), bytes).expect("write a model");
    std::fs::create_dir(dir).expect("create the directory");
    write(format!("{MODEL}.onnx"), file(graph(&nodes, &[], &[input], &[output])));
    write(format!("{MODEL}.toml"), manifest().to_bytes());
}

fn manifest() -> Manifest {
    let labels: Vec<String> = (0..EMBEDDING_DIM).map(|class| format!("class {class:03}")).collect();
    let text = format!(
        r#"name = "{MODEL}"
        architecture = "onnx"
        weights = "{MODEL}.onnx"
        input = {{ channels = 3, height = {SIDE}, width = {SIDE} }}
        mean = [0.5, 0.5, 0.5]
        std = [0.5, 0.5, 0.5]
        outputs = [{{ name = "features", role = "scores", activation = "softmax" }}]
        labels = {labels:?}"#
    );
    Manifest::parse(text.as_bytes(), MODEL).expect("a valid manifest")
}

/// A directory of distinct JPEG files `photo0.jpg`, `photo1.jpg` and so on.
pub struct Photographs {
    pub dir: PathBuf,
    pub count: usize,
    /// The size of each file.
    pub bytes: u64,
}

impl Photographs {
    /// The smallest size that every file fits in.
    pub const BYTES_MIN: u64 = 10_000;

    /// Writes small images, each padded to `bytes` as a sparse file.
    pub fn write(dir: PathBuf, count: usize, bytes: u64) -> Photographs {
        std::fs::create_dir(&dir).expect("create the directory");
        (0..count).into_par_iter().for_each(|index| {
            let jpeg = random_blocks(index as u64);
            assert!(jpeg.len() as u64 <= bytes, "an image has {} bytes", jpeg.len());
            let mut file = File::create(dir.join(format!("photo{index}.jpg"))).expect("create it");
            file.write_all(&jpeg).and_then(|()| file.set_len(bytes)).expect("write the file");
        });
        Photographs { dir, count, bytes }
    }
}

/// Encodes an image in which each block has one random color.
fn random_blocks(seed: u64) -> Vec<u8> {
    let mut rng = Rng::new(seed);
    let mut pixels = Vec::with_capacity(3 * SIDE * SIDE);
    for _ in 0..SIDE / BLOCK {
        let block = |_| [[(); 3].map(|()| (256.0 * rng.next_f32()) as u8); BLOCK];
        let row: Vec<[u8; 3]> = (0..SIDE / BLOCK).flat_map(block).collect();
        (0..BLOCK).for_each(|_| pixels.extend_from_slice(row.as_flattened()));
    }
    let mut jpeg = Vec::new();
    // From this quality on, the encoder does not subsample the colors.
    let encoder = Encoder::new(&mut jpeg, 90);
    encoder.encode(&pixels, SIDE as u16, SIDE as u16, ColorType::Rgb).expect("encode the image");
    jpeg
}
