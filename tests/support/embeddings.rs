//! A model that needs almost no CPU time, but whose embeddings have a realistic size.

use std::fs;
use std::path::{Path, PathBuf};

use dlc_types::{Digest, Rng};
use image::{Rgb, RgbImage};

use crate::Process;
use crate::onnx::{file, floats, graph, node, value};

/// The number of values in an embedding.
pub const LENGTH: usize = 768;
const SIDE: usize = 4;

/// Returns an ONNX file that multiplies the pixels with a random matrix. Parquet cannot compress
/// the results.
pub fn model() -> Vec<u8> {
    let mut rng = Rng::new(0);
    let pixels = 3 * SIDE * SIDE;
    let weights = Vec::from_iter((0..pixels * LENGTH).map(|_| rng.below(1 << 20) as f32 / 1e6));
    file(graph(
        &[
            node("Flatten", &["image"], &["pixels"], &[]),
            node("MatMul", &["pixels", "weights"], &["embedding"], &[]),
        ],
        &[floats("weights", &[pixels as i64, LENGTH as i64], &weights)],
        &[value("image", 1, &[-1, 3, SIDE as i64, SIDE as i64])],
        &[value("embedding", 1, &[-1, LENGTH as i64])],
    ))
}

/// Writes `count` different images for [`model`] into a new `directory`, and returns them in order.
pub fn write_images(directory: &Path, count: usize) -> Vec<PathBuf> {
    fs::create_dir_all(directory).expect("create the directory");
    let mut rng = Rng::new(1);
    let mut paths = Vec::new();
    for number in 0..count {
        let path = directory.join(format!("{number:05}.png"));
        let image = RgbImage::from_fn(SIDE as u32, SIDE as u32, |_, _| {
            Rgb([0; 3].map(|_| rng.below(256) as u8))
        });
        image.save(&path).expect("write the image");
        paths.push(path);
    }
    paths
}

/// Returns an `--out` directory below `parent`, with a final slash. The name is chosen so that, of
/// `writable_nodes` nodes that can write there, the first by name becomes the table's writer.
/// [`writer_thread`] can confirm that.
pub fn destination_of_first_node(parent: &str, writable_nodes: u8) -> String {
    let mut roots = (0..).map(|number| format!("{parent}/table-{number}"));
    let root = roots.find(|root| Digest::of(root.as_bytes()).0[0].is_multiple_of(writable_nodes));
    root.expect("the iterator is endless") + "/"
}

/// Returns the directory in `/proc` of the `writer` thread of `node`, if the node is writing a
/// table.
pub fn writer_thread(node: &Process) -> Option<PathBuf> {
    let threads = fs::read_dir(format!("/proc/{}/task", node.child.id())).ok()?;
    let mut paths = threads.flatten().map(|thread| thread.path());
    paths.find(|path| fs::read_to_string(path.join("comm")).is_ok_and(|name| name == "writer\n"))
}

/// Returns a tar archive whose members are `images`, under their numbers.
pub fn tar_of<'a>(images: impl Iterator<Item = &'a PathBuf>) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (number, path) in images.enumerate() {
        builder.append_path_with_name(path, format!("{number}.jpg")).expect("read the image");
    }
    builder.into_inner().expect("it is in memory")
}
