//! Reads an untrusted ONNX model and its companion files.
//!
//! Whatever is read here gets published to the whole cluster. Neither a path nor a symbolic link
//! may therefore escape to the user's other files, and every size is bounded.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Component, Path, PathBuf};

use dlc_model::onnx;
use dlc_model::onnx::{ExternalData, FILE_BYTES_MAX};
use serde_json::Value;

use crate::error::{ImportError, ModelFileError};

/// Size limit of a configuration or label file, in bytes.
pub(crate) const CONFIG_BYTES_MAX: u64 = 32 << 20;

/// The location of an ONNX file.
pub(crate) struct ModelDirectory {
    /// The canonical path of the ONNX file.
    model_path: PathBuf,
    /// The directory of the path as given. If it is named `onnx`, as on Hugging Face, its parent
    /// follows.
    directories: Vec<PathBuf>,
}

impl ModelDirectory {
    /// Resolves the path of an ONNX file.
    pub(crate) fn locate(model_path: &Path) -> Result<ModelDirectory, ModelFileError> {
        let directory = Path::new(".").join(model_path).with_file_name("").canonicalize()?;
        let parent = directory.parent().filter(|_| directory.ends_with("onnx")).map(PathBuf::from);
        let model_path = model_path.canonicalize()?;
        Ok(ModelDirectory {
            model_path,
            directories: [directory].into_iter().chain(parent).collect(),
        })
    }

    /// Reads the model, and inlines its external data.
    pub(crate) fn read_model(&self) -> Result<Vec<u8>, ImportError> {
        let mut total = 0;
        let mut add_to_total = |length: u64| {
            total = length.saturating_add(total);
            (total <= FILE_BYTES_MAX).then(Vec::new).ok_or(ImportError::TooLarge { bytes: total })
        };
        let (file, length) = open(&self.model_path)?;
        add_to_total(length)?;
        let file = read(file, length)?;
        // Sum the sizes before reading anything: a model can reference the same data many times.
        onnx::inline_external_data::<ImportError>(&file, &mut |external| {
            add_to_total(self.open_external_data(&external)?.1)
        })?;
        let packed = onnx::inline_external_data::<ImportError>(&file, &mut |external| {
            let (file, length) = self.open_external_data(&external)?;
            Ok(read(file, length)?)
        });
        Ok(packed?.map(|parts| parts.concat()).unwrap_or(file))
    }

    /// Returns the external data file, positioned at the tensor, and the tensor's length in bytes.
    fn open_external_data(
        &self,
        ExternalData { file: name, offset, length }: &ExternalData,
    ) -> Result<(File, u64), ImportError> {
        let is_inside =
            |part: Component<'_>| matches!(part, Component::Normal(_) | Component::CurDir);
        if !Path::new(name).components().all(is_inside) {
            return Err(ImportError::WeightsOutside(name.to_string()));
        }
        let failed = |cause| ImportError::ExternalData { name: name.to_string(), cause };
        let (mut file, file_length) = self.open(&self.directories[0].join(name)).map_err(failed)?;
        file.seek(SeekFrom::Start(*offset)).map_err(|error| failed(error.into()))?;
        Ok((file, length.unwrap_or(file_length.saturating_sub(*offset))))
    }

    /// Opens a file within the model's directories. Also allows the directory of the model's link
    /// target, because the Hugging Face cache links every file into one blob directory.
    fn open(&self, path: &Path) -> Result<(File, u64), ModelFileError> {
        let canonical = path.canonicalize()?;
        if !self.directories.iter().any(|directory| canonical.starts_with(directory))
            && canonical.parent() != self.model_path.parent()
        {
            return Err(ModelFileError::LinkOutside);
        }
        open(&canonical)
    }

    /// Reads the companion file `name` as UTF-8, if it exists.
    pub(crate) fn read_text(&self, name: &str) -> Result<Option<String>, ImportError> {
        let mut paths = self.directories.iter().map(|directory| directory.join(name));
        let text = paths.find(|path| path.exists()).map(|path| {
            let (file, length) = self.open(&path)?;
            if length > CONFIG_BYTES_MAX {
                return Err(ModelFileError::TooLarge { bytes_max: CONFIG_BYTES_MAX });
            }
            let text =
                String::from_utf8(read(file, length)?).map_err(|_| ModelFileError::NotUtf8)?;
            Ok(text.trim_start_matches('\u{feff}').into())
        });
        text.transpose().map_err(|cause| ImportError::Companion { name: name.into(), cause })
    }

    /// Parses the companion file `name` as JSON. Returns `Null` if it does not exist.
    pub(crate) fn read_json(&self, name: &str) -> Result<Value, ImportError> {
        let parsed =
            self.read_text(name)?.map_or(Ok(Value::Null), |text| serde_json::from_str(&text));
        parsed.map_err(|cause| ImportError::InvalidJson { name: name.into(), cause })
    }
}

/// Opens a regular file, and returns it with its length in bytes.
fn open(path: &Path) -> Result<(File, u64), ModelFileError> {
    // A pipe would block, and a device may never end.
    let metadata = path.metadata()?;
    if !metadata.is_file() {
        return Err(ModelFileError::NotRegular);
    }
    Ok((File::open(path)?, metadata.len()))
}

fn read(file: File, length: u64) -> Result<Vec<u8>, ModelFileError> {
    let mut bytes = Vec::new();
    file.take(length).read_to_end(&mut bytes)?;
    if bytes.len() as u64 != length {
        return Err(ModelFileError::Truncated);
    }
    Ok(bytes)
}
