//! Reads a network and the files beside it. They come from a stranger, and what is read is published to the whole cluster. So no
//! name and no link may lead to another file of the user, and every size has a limit.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Component, Path, PathBuf};

use dlc_model::onnx;
use dlc_model::onnx::{External, FILE_BYTES_MAX};
use serde_json::Value;

/// Largest file with settings or labels.
pub const SETTINGS_BYTES_MAX: u64 = 32 << 20;

pub struct Folder {
    /// The file of the network, after all links.
    network: PathBuf,
    /// Where its name stands, and the folder above if that is called `onnx`, as on Hugging Face.
    folders: Vec<PathBuf>,
}

impl Folder {
    pub fn of(network: &Path) -> Result<Folder, String> {
        let folder =
            Path::new(".").join(network).with_file_name("").canonicalize().map_err(unreadable)?;
        let outer = folder.parent().filter(|_| folder.ends_with("onnx")).map(PathBuf::from);
        let network = network.canonicalize().map_err(unreadable)?;
        Ok(Folder { network, folders: [folder].into_iter().chain(outer).collect() })
    }

    /// The network with the weights that it keeps in other files.
    pub fn read_network(&self) -> Result<Vec<u8>, String> {
        let mut total = 0;
        let mut count = |length: u64| {
            total = length.saturating_add(total);
            let size = total as f64 / 1e9;
            (total <= FILE_BYTES_MAX).then(Vec::new).ok_or_else(|| {
                format!("has {size:.1} GB or more, and a network has at most 2: export it with 16-bit or 8-bit weights")
            })
        };
        let (file, length) = open(&self.network)?;
        count(length)?;
        let file = read(file, length)?;
        // Before any weights are read: a file can name the same ones again and again.
        onnx::pack(&file, &mut |external| count(self.open_weights(&external)?.1))?;
        let packed = onnx::pack(&file, &mut |external| {
            let (file, length) = self.open_weights(&external)?;
            read(file, length)
        });
        Ok(packed?.map(|parts| parts.concat()).unwrap_or(file))
    }

    /// Returns the file where the weights begin, and their length.
    fn open_weights(
        &self,
        External { file: name, offset, length }: &External,
    ) -> Result<(File, u64), String> {
        let is_inside =
            |part: Component<'_>| matches!(part, Component::Normal(_) | Component::CurDir);
        if !Path::new(name).components().all(is_inside) {
            return Err(format!(
                "has its weights in {name:?}, outside of its folder: put both files into one folder and export it again"
            ));
        }
        let failed = |why| format!("needs {name:?} beside it, which {why}");
        let (mut file, all) = self.open(&self.folders[0].join(name)).map_err(failed)?;
        file.seek(SeekFrom::Start(*offset)).map_err(unreadable).map_err(failed)?;
        Ok((file, length.unwrap_or(all.saturating_sub(*offset))))
    }

    /// The cache of Hugging Face has links for all files, which lead to one other folder.
    fn open(&self, path: &Path) -> Result<(File, u64), String> {
        let real = path.canonicalize().map_err(unreadable)?;
        if !self.folders.iter().any(|it| real.starts_with(it))
            && real.parent() != self.network.parent()
        {
            return Err(
                "is a link that leads outside of its folder: if you trust it, put a copy there"
                    .into(),
            );
        }
        open(&real)
    }

    /// The file with this name beside the network, if there is one.
    pub fn text(&self, name: &str) -> Result<Option<String>, String> {
        let mut paths = self.folders.iter().map(|folder| folder.join(name));
        let text = paths.find(|path| path.exists()).map(|path| match self.open(&path)? {
            (file, length @ ..=SETTINGS_BYTES_MAX) => {
                let text =
                    String::from_utf8(read(file, length)?).map_err(|_| "is not saved as UTF-8")?;
                Ok(text.trim_start_matches('\u{feff}').into())
            }
            _ => Err(String::from("is too large")),
        });
        text.transpose().map_err(|why| {
            format!("has a {name} beside it, which {why}. Correct or remove that file")
        })
    }

    /// `Null` if there is no such file.
    pub fn json(&self, name: &str) -> Result<Value, String> {
        let parsed = self.text(name)?.map_or(Ok(Value::Null), |text| serde_json::from_str(&text));
        parsed.map_err(|why| {
            format!("has a bad {name} beside it ({why}): correct or remove that file")
        })
    }
}

/// Also returns the length.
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
        return Err("has fewer weights than it says: copy its files again".into());
    }
    Ok(bytes)
}

fn unreadable(error: io::Error) -> String {
    format!("cannot be read ({error})")
}
