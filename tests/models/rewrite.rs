//! `rewrite FILE float32|float16 DIRECTORY` saves the graph that a GPU would get for an ONNX file,
//! as `DIRECTORY/model.onnx` with its external data. `tests/models/rewrites.py` runs it on the CPU.

use std::fs;
use std::path::Path;

use anyhow::bail;
use dlc_model::onnx::{FloatType, rewrite};

fn main() -> anyhow::Result<()> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let (path, float_type, directory) = match &arguments[..] {
        [path, name, directory] if name == "float32" => (path, FloatType::Float32, directory),
        [path, name, directory] if name == "float16" => (path, FloatType::Float16, directory),
        _ => bail!("usage: rewrite FILE float32|float16 DIRECTORY"),
    };
    let file = fs::read(path)?;
    let graph = rewrite(&file, float_type)?;
    let directory = Path::new(directory);
    fs::create_dir_all(directory)?;
    fs::write(directory.join("model.onnx"), graph.file)?;
    for (name, data) in graph.tensors {
        fs::write(directory.join(name), data)?;
    }
    Ok(())
}
