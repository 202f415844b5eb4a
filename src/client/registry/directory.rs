//! Reads an untrusted ONNX model and its companion files.
//!
//! Whatever is read here gets published to the whole cluster. Neither a path nor a symbolic link
//! may therefore escape to the user's other files, and every size is bounded.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Component, Path, PathBuf};

use dlc_model::onnx;
use dlc_model::onnx::{External, FILE_BYTES_MAX};
use serde_json::Value;

/// Size limit of a configuration or label file, in bytes.
pub const SETTINGS_BYTES_MAX: u64 = 32 << 20;

/// The location of an ONNX file. Error messages are predicates, to be prefixed with its name.
pub struct Folder {
    /// The canonical path of the ONNX file.
    network: PathBuf,
    /// The directory of the path as given. If it is named `onnx`, as on Hugging Face, its parent
    /// follows.
    folders: Vec<PathBuf>,
}

impl Folder {
    /// Resolves the path of an ONNX file.
    pub fn of(network: &Path) -> Result<Folder, String> {
        let folder =
            Path::new(".").join(network).with_file_name("").canonicalize().map_err(unreadable)?;
        let outer = folder.parent().filter(|_| folder.ends_with("onnx")).map(PathBuf::from);
        let network = network.canonicalize().map_err(unreadable)?;
        Ok(Folder { network, folders: [folder].into_iter().chain(outer).collect() })
    }

    /// Reads the model, and inlines its external data.
    pub fn read_network(&self) -> Result<Vec<u8>, String> {
        let mut total = 0;
        let mut count = |length: u64| {
            total = length.saturating_add(total);
            let size = total as f64 / 1e9;
            (total <= FILE_BYTES_MAX).then(Vec::new).ok_or_else(|| {
                format!(
                    "is {size:.1} GB or more, but the limit for a model is 2 GB: export it with \
                     16-bit or 8-bit weights"
                )
            })
        };
        let (file, length) = open(&self.network)?;
        count(length)?;
        let file = read(file, length)?;
        // Sum the sizes before reading anything: a model can reference the same data many times.
        onnx::pack(&file, &mut |external| count(self.open_weights(&external)?.1))?;
        let packed = onnx::pack(&file, &mut |external| {
            let (file, length) = self.open_weights(&external)?;
            read(file, length)
        });
        Ok(packed?.map(|parts| parts.concat()).unwrap_or(file))
    }

    /// Returns the external data file, positioned at the tensor, and the tensor's length in bytes.
    fn open_weights(
        &self,
        External { file: name, offset, length }: &External,
    ) -> Result<(File, u64), String> {
        let is_inside =
            |part: Component<'_>| matches!(part, Component::Normal(_) | Component::CurDir);
        if !Path::new(name).components().all(is_inside) {
            return Err(format!(
                "has its weights in {name:?}, outside its directory: export it again with both \
                 files in one directory"
            ));
        }
        let failed = |why| format!("needs {name:?} beside it, which {why}");
        let (mut file, all) = self.open(&self.folders[0].join(name)).map_err(failed)?;
        file.seek(SeekFrom::Start(*offset)).map_err(unreadable).map_err(failed)?;
        Ok((file, length.unwrap_or(all.saturating_sub(*offset))))
    }

    /// Opens a file within the model's directories. Also allows the directory of the model's link
    /// target, because the Hugging Face cache links every file into one blob directory.
    fn open(&self, path: &Path) -> Result<(File, u64), String> {
        let real = path.canonicalize().map_err(unreadable)?;
        if !self.folders.iter().any(|it| real.starts_with(it))
            && real.parent() != self.network.parent()
        {
            return Err(
                "is a link that points outside the model's directory: if you trust it, replace it \
                 with a copy"
                    .into(),
            );
        }
        open(&real)
    }

    /// Reads the companion file `name` as UTF-8, if it exists.
    pub fn text(&self, name: &str) -> Result<Option<String>, String> {
        let mut paths = self.folders.iter().map(|folder| folder.join(name));
        let text = paths.find(|path| path.exists()).map(|path| match self.open(&path)? {
            (file, length @ ..=SETTINGS_BYTES_MAX) => {
                let text =
                    String::from_utf8(read(file, length)?).map_err(|_| "is not valid UTF-8")?;
                Ok(text.trim_start_matches('\u{feff}').into())
            }
            _ => Err(String::from("is too large")),
        });
        text.transpose().map_err(|why| {
            format!("has a {name} beside it, which {why}. Correct or remove that file")
        })
    }

    /// Parses the companion file `name` as JSON. Returns `Null` if it does not exist.
    pub fn json(&self, name: &str) -> Result<Value, String> {
        let parsed = self.text(name)?.map_or(Ok(Value::Null), |text| serde_json::from_str(&text));
        parsed.map_err(|why| {
            format!("has an invalid {name} beside it ({why}): correct or remove that file")
        })
    }
}

/// Opens a regular file, and returns it with its length in bytes.
fn open(path: &Path) -> Result<(File, u64), String> {
    // A pipe would block, and a device may never end.
    let metadata = path.metadata().map_err(unreadable)?;
    if !metadata.is_file() {
        return Err("is not a regular file".into());
    }
    Ok((File::open(path).map_err(unreadable)?, metadata.len()))
}

fn read(file: File, length: u64) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    file.take(length).read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() as u64 != length {
        return Err("has truncated weights: copy its files again".into());
    }
    Ok(bytes)
}

fn unreadable(error: io::Error) -> String {
    format!("cannot be read ({error})")
}
