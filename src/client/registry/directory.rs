//! Reads an untrusted ONNX model and its companion files.
//!
//! Whatever is read here gets published to the whole cluster. Neither a path nor a symbolic link
//! may therefore escape to the user's other files, and every size is bounded.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Component, Path, PathBuf};

use dlc_model::onnx;
use dlc_model::onnx::{ExternalData, FILE_BYTES_MAX};
use serde_json::Value;

/// Size limit of a configuration or label file, in bytes.
pub const CONFIG_BYTES_MAX: u64 = 32 << 20;

/// The location of an ONNX file. Error messages are predicates, to be prefixed with its name.
pub struct ModelDirectory {
    /// The canonical path of the ONNX file.
    model_path: PathBuf,
    /// The directory of the path as given. If it is named `onnx`, as on Hugging Face, its parent
    /// follows.
    directories: Vec<PathBuf>,
}

impl ModelDirectory {
    /// Resolves the path of an ONNX file.
    pub fn locate(model_path: &Path) -> Result<ModelDirectory, String> {
        let directory = Path::new(".")
            .join(model_path)
            .with_file_name("")
            .canonicalize()
            .map_err(read_error)?;
        let parent = directory.parent().filter(|_| directory.ends_with("onnx")).map(PathBuf::from);
        let model_path = model_path.canonicalize().map_err(read_error)?;
        Ok(ModelDirectory {
            model_path,
            directories: [directory].into_iter().chain(parent).collect(),
        })
    }

    /// Reads the model, and inlines its external data.
    pub fn read_model(&self) -> Result<Vec<u8>, String> {
        let mut total = 0;
        let mut add_to_total = |length: u64| {
            total = length.saturating_add(total);
            let size = total as f64 / 1e9;
            (total <= FILE_BYTES_MAX).then(Vec::new).ok_or_else(|| {
                format!(
                    "is {size:.1} GB or more, but the limit for a model is 2 GB: export it with \
                     16-bit or 8-bit weights"
                )
            })
        };
        let (file, length) = open(&self.model_path)?;
        add_to_total(length)?;
        let file = read(file, length)?;
        // Sum the sizes before reading anything: a model can reference the same data many times.
        onnx::inline_external_data::<Box<dyn std::error::Error>>(&file, &mut |external| {
            Ok(add_to_total(self.open_external_data(&external)?.1)?)
        })
        .map_err(|error| error.to_string())?;
        let packed =
            onnx::inline_external_data::<Box<dyn std::error::Error>>(&file, &mut |external| {
                let (file, length) = self.open_external_data(&external)?;
                Ok(read(file, length)?)
            });
        Ok(packed.map_err(|error| error.to_string())?.map(|parts| parts.concat()).unwrap_or(file))
    }

    /// Returns the external data file, positioned at the tensor, and the tensor's length in bytes.
    fn open_external_data(
        &self,
        ExternalData { file: name, offset, length }: &ExternalData,
    ) -> Result<(File, u64), String> {
        let is_inside =
            |part: Component<'_>| matches!(part, Component::Normal(_) | Component::CurDir);
        if !Path::new(name).components().all(is_inside) {
            return Err(format!(
                "has its weights in {name:?}, outside its directory: export it again with both \
                 files in one directory"
            ));
        }
        let failed = |reason| format!("needs {name:?} beside it, which {reason}");
        let (mut file, file_length) = self.open(&self.directories[0].join(name)).map_err(failed)?;
        file.seek(SeekFrom::Start(*offset)).map_err(read_error).map_err(failed)?;
        Ok((file, length.unwrap_or(file_length.saturating_sub(*offset))))
    }

    /// Opens a file within the model's directories. Also allows the directory of the model's link
    /// target, because the Hugging Face cache links every file into one blob directory.
    fn open(&self, path: &Path) -> Result<(File, u64), String> {
        let canonical = path.canonicalize().map_err(read_error)?;
        if !self.directories.iter().any(|it| canonical.starts_with(it))
            && canonical.parent() != self.model_path.parent()
        {
            return Err("is a link that points outside the model's directory: if you trust it, \
                        replace it with a copy"
                .into());
        }
        open(&canonical)
    }

    /// Reads the companion file `name` as UTF-8, if it exists.
    pub fn read_text(&self, name: &str) -> Result<Option<String>, String> {
        let mut paths = self.directories.iter().map(|directory| directory.join(name));
        let text = paths.find(|path| path.exists()).map(|path| match self.open(&path)? {
            (file, length @ ..=CONFIG_BYTES_MAX) => {
                let text =
                    String::from_utf8(read(file, length)?).map_err(|_| "is not valid UTF-8")?;
                Ok(text.trim_start_matches('\u{feff}').into())
            }
            _ => Err(String::from("is too large")),
        });
        text.transpose().map_err(|reason| {
            format!("has a {name} beside it, which {reason}. Correct or remove that file")
        })
    }

    /// Parses the companion file `name` as JSON. Returns `Null` if it does not exist.
    pub fn read_json(&self, name: &str) -> Result<Value, String> {
        let parsed =
            self.read_text(name)?.map_or(Ok(Value::Null), |text| serde_json::from_str(&text));
        parsed.map_err(|reason| {
            format!("has an invalid {name} beside it ({reason}): correct or remove that file")
        })
    }
}

/// Opens a regular file, and returns it with its length in bytes.
fn open(path: &Path) -> Result<(File, u64), String> {
    // A pipe would block, and a device may never end.
    let metadata = path.metadata().map_err(read_error)?;
    if !metadata.is_file() {
        return Err("is not a regular file".into());
    }
    Ok((File::open(path).map_err(read_error)?, metadata.len()))
}

fn read(file: File, length: u64) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    file.take(length).read_to_end(&mut bytes).map_err(read_error)?;
    if bytes.len() as u64 != length {
        return Err("has truncated weights: copy its files again".into());
    }
    Ok(bytes)
}

fn read_error(error: io::Error) -> String {
    format!("cannot be read ({error})")
}
