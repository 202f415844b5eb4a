//! Publishes a user's ONNX file on its first use. What a node must know of the network stands beside it, in the files that
//! Hugging Face and timm write.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Component, Path};

use super::preprocessor::Preprocessor;
use super::{PHOTO, check_name, local, publish, published, store};
use crate::client::{Client, ClientError};
use crate::models::manifest::{Architecture, Manifest};
use crate::models::onnx::{self, External, FILE_BYTES_MAX};
use crate::terminal;
use crate::types::{Digest, FileName};
use crate::wire::client::{ChangeRequest, PublishedModel, Refusal};
use crate::wire::schedule::Model;

/// Names that are tried for a network.
const NAMES_MAX: usize = 1_000;
/// Leaves room for a number.
const NAME_LENGTH: usize = 55;

/// Returns the published network that is the one in the file `path`. Publishes it if there is none. The user knows the
/// network as `shown`.
pub fn import(
    client: &mut Client,
    path: &Path,
    shown: &str,
) -> Result<PublishedModel, ClientError> {
    let local = |why: String| ClientError::local(shown, why);
    let file = read(path, 0, None).map_err(local)?;
    let folder = path.parent().unwrap_or(Path::new(""));
    let packed = onnx::pack(&file, &mut |external| read_external(folder, &external));
    let packed = packed.map_err(local)?.map(|parts| parts.concat());
    let file = packed.unwrap_or(file);
    if file.len() as u64 > FILE_BYTES_MAX {
        return Err(local(too_large(file.len() as u64)));
    }
    let (mut manifest, note) = describe(client, &file, folder).map_err(local)?;
    let weights = Digest::of(&file);
    manifest.digest = Some(weights.to_string());
    let mut models = published(client)?;
    for name in names(path) {
        (manifest.weights, manifest.name) = (format!("{name}.onnx"), name);
        let bytes = manifest.to_bytes();
        Manifest::parse(&bytes, shown).map_err(|error| local(error.to_string()))?;
        let digest = Model::digest_of(Digest::of(&bytes), weights);
        match models.iter().position(|it| it.model.name == manifest.name) {
            Some(place) if models[place].model.digest == digest => {
                return Ok(models.swap_remove(place));
            }
            // Another network has the name.
            Some(_) => continue,
            None => break,
        }
    }
    let name = &manifest.name;
    let weights = store(client, &manifest.weights, file)?;
    let published = publish(client, &manifest, weights, shown.into(), true);
    match &published {
        Ok(_) => terminal::notice(&format!("{shown} is published as {name}: {note}")),
        // Somebody has taken the name meanwhile.
        Err(ClientError::Refused(Refusal::ModelReplaced(_))) => return import(client, path, shown),
        Err(_) => {
            let files = ["onnx", "toml"].map(|it| FileName::new(&format!("models/{name}.{it}")));
            let files = files.into_iter().collect::<Result<_, _>>()?;
            // The user needs the first error.
            let _ = client.change(ChangeRequest::Delete(files));
        }
    }
    published
}

/// The manifest of a network without its name and its weights, and what a user should know of it.
fn describe(client: &mut Client, file: &[u8], folder: &Path) -> Result<(Manifest, String), String> {
    let description = onnx::describe(file)?;
    let preprocessor = Preprocessor::read(folder)?;
    let input = preprocessor.input(&description.input)?;
    let [mean, std] = preprocessor.normalisation(input.channels);
    let (labels, labelled) = match (preprocessor.labels()?, description.labels) {
        (Some(labels), _) => (labels, "the labels of its configuration"),
        (None, Some(1000)) => match local::read_manifest(client, PHOTO) {
            Ok(photo) => (photo.labels, "the labels of ImageNet"),
            Err(_) => (Vec::new(), "numbers as labels"),
        },
        (None, _) => {
            (Vec::new(), "numbers as labels, because no config.json beside it has `id2label`")
        }
    };
    let note = format!("{}, {labelled}", preprocessor.note(&input));
    let manifest = Manifest {
        name: String::new(),
        architecture: Architecture::Onnx,
        weights: String::new(),
        digest: None,
        input,
        mean,
        std,
        labels,
        precision: Default::default(),
        ranges: Default::default(),
        layer: None,
    };
    Ok((manifest, note))
}

/// Names for the network in this file, the best one first: its own, that of its folder, and its own with a number.
fn names(path: &Path) -> impl Iterator<Item = String> {
    let clean = |name: Option<&OsStr>| -> String {
        let allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        let name = name.unwrap_or_default().to_string_lossy().into_owned();
        let name = name.chars().map(|c| if allowed(c) { c } else { '_' });
        let name = name.skip_while(|c| "-.".contains(*c));
        name.take(NAME_LENGTH).collect()
    };
    let absolute = std::path::absolute(path).unwrap_or_default();
    // Hugging Face puts `model.onnx` into a folder `onnx`.
    let folder = absolute.ancestors().skip(1).find(|it| !it.ends_with("onnx"));
    let own = clean(path.file_stem());
    let folder = clean(folder.and_then(Path::file_name));
    let names = [own.clone(), folder].into_iter();
    let numbered = (2..NAMES_MAX).map(move |number| format!("{own}-{number}"));
    names.chain(numbered).filter(|name| check_name(name).is_ok())
}

/// Reads a part of a file.
fn read(path: &Path, offset: u64, length: Option<u64>) -> Result<Vec<u8>, String> {
    let failed = |error| format!("cannot be read ({error})");
    let mut file = File::open(path).map_err(failed)?;
    let all = file.metadata().map_err(failed)?.len();
    let length = length.unwrap_or(all.saturating_sub(offset));
    if length > FILE_BYTES_MAX {
        return Err(too_large(length));
    }
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(offset)).map_err(failed)?;
    file.take(length).read_to_end(&mut bytes).map_err(failed)?;
    if bytes.len() as u64 != length {
        return Err("is shorter than the network says: copy it again".into());
    }
    Ok(bytes)
}

fn too_large(length: u64) -> String {
    format!(
        "has {:.1} GB, and a network has at most 2: export it with 16-bit or 8-bit weights",
        length as f64 / 1e9
    )
}

/// Reads the weights that a network keeps in another file, which must be in its folder.
fn read_external(folder: &Path, external: &External) -> Result<Vec<u8>, String> {
    let file = Path::new(&external.file);
    let is_inside = |part: Component<'_>| matches!(part, Component::Normal(_) | Component::CurDir);
    if !file.components().all(is_inside) {
        return Err(format!(
            "has its weights in {:?}, outside of its folder: put both files into one folder and export it again",
            external.file
        ));
    }
    let failed = |why| format!("needs {:?} beside it, which {why}", external.file);
    read(&folder.join(file), external.offset, external.length).map_err(failed)
}
