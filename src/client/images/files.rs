//! Finds the image files under the user's paths, reads them in parallel, and converts those that
//! nodes cannot decode to JPEG.

use std::borrow::Cow;
use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crossbeam_channel::{Receiver, bounded};
use dlc_model::heif;
use dlc_model::jpeg_encoder::{TRANSCODE_QUALITY, to_jpeg};
use dlc_model::manifest::InputSpec;
use dlc_model::preprocess::{
    FILE_BYTES_MAX, Format, ImageError, crop, crop_pixels, decode, extract_preview,
};
use dlc_protocol::patterns::compare_natural;
use dlc_protocol::staging::{EXCHANGE_BYTES_MAX, ImageEncoding, StagedImage};
use dlc_protocol::types::Digest;
use dlc_util::terminal::notice;
use parking_lot::Mutex;
use walkdir::{DirEntry, WalkDir};

/// The file in a `--sort-into` directory that records the origin of each copy.
pub const SORT_RECORD_FILE: &str = ".dlc-sorted.csv";
/// Bytes needed to detect a file's format.
const HEADER_BYTES: u64 = 64;
/// Size limit of a local file in bytes, enough for 64 megapixels in any format. Files between
/// [`FILE_BYTES_MAX`] and this limit are converted to JPEG.
pub const UNCONVERTED_BYTES_MAX: u64 = 17 * FILE_BYTES_MAX;
/// Capacity of the queue behind the reader threads. It bridges one exchange with the cluster.
const READ_QUEUE_MAX: usize = 64;
/// Held while a large file is in memory.
static LARGE_FILE_LOCK: Mutex<()> = Mutex::new(());

/// Why a path does not yield input files.
#[derive(Debug, thiserror::Error)]
pub enum InputError {
    /// The only path does not exist.
    #[error("cannot read {0}: no such file or directory")]
    NotFound(PathBuf),
    /// One of several paths does not exist. The shell may have split an argument.
    #[error(
        "cannot read {0}: no such file or directory. Put quotes around an argument that has \
         spaces"
    )]
    NotFoundAmongSeveral(PathBuf),
    /// The path is not accessible.
    #[error("cannot read {path}: {cause}")]
    Unreadable {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        cause: io::Error,
    },
    /// The directory has no files, or only ignored ones.
    #[error("the directory {0} has no files: is its disk mounted?")]
    EmptyDirectory(PathBuf),
}

/// An image file in a format that nodes can decode.
#[derive(Clone)]
pub struct Image {
    /// The digest of `bytes`.
    pub digest: Digest,
    /// The file's content, after any conversion to JPEG.
    pub bytes: Arc<Vec<u8>>,
}

impl Image {
    /// Returns what a model with this input needs of the image: the crop, or the file if that is
    /// smaller. Both give the same result.
    ///
    /// # Errors
    /// The image cannot be decoded.
    pub(crate) fn for_model(&self, input: &InputSpec) -> Result<StagedImage, ImageError> {
        let file = || Ok(StagedImage::new(ImageEncoding::File, &self.bytes));
        if self.bytes.len() <= 3 * input.height as usize * input.width as usize {
            return file();
        }
        match crop_pixels(&self.bytes, input) {
            Ok(pixels) => Ok(StagedImage::new(ImageEncoding::Pixels, &pixels)),
            // This machine's fault, which a node may not have.
            Err(ImageError::NoDecoder(_) | ImageError::OutOfMemory(_))
                if self.bytes.len() <= EXCHANGE_BYTES_MAX =>
            {
                file()
            }
            Err(error) => Err(error),
        }
    }
}

/// The result of reading a file. Once an image is queued for upload, `I` is just its [`Digest`].
#[derive(Clone)]
pub enum FileContent<I = Image> {
    /// A usable image.
    Image(I),
    /// An image that cannot be classified, with the reason. It gets an error row.
    Invalid(String),
    /// Not an image, with the reason. It is skipped.
    NotImage(String),
}

impl<I> FileContent<I> {
    /// Converts the image, if there is one.
    pub(crate) fn map<J>(self, convert: impl FnOnce(I) -> J) -> FileContent<J> {
        match self {
            FileContent::Image(image) => FileContent::Image(convert(image)),
            FileContent::Invalid(reason) => FileContent::Invalid(reason),
            FileContent::NotImage(reason) => FileContent::NotImage(reason),
        }
    }
}

/// A file under the user's paths.
pub struct InputFile {
    /// The path as the user knows it, starting with one of the arguments.
    pub path: PathBuf,
    /// The absolute path. Symbolic links are not resolved.
    pub(crate) absolute: PathBuf,
    /// Set if the directory walk already failed on this entry.
    problem: Option<FileContent>,
}

/// Lists the files under `paths` recursively, without duplicates, each directory in natural order.
///
/// Skips XMP sidecars, and prints a notice if it skips hidden files or ignored directories.
///
/// # Errors
/// One of the paths does not exist, or is a directory without files.
pub fn find(paths: &[PathBuf]) -> Result<Vec<InputFile>, InputError> {
    let mut seen = HashSet::new();
    let mut found = Vec::new();
    let mut ignored = 0;
    for start in paths {
        std::fs::metadata(start).map_err(|cause| match cause.kind() {
            ErrorKind::NotFound if paths.len() > 1 => {
                InputError::NotFoundAmongSeveral(start.clone())
            }
            ErrorKind::NotFound => InputError::NotFound(start.clone()),
            _ => InputError::Unreadable { path: start.clone(), cause },
        })?;
        let walk = WalkDir::new(start).follow_links(true);
        let walk = walk.sort_by(|a, b| compare_natural(&name(a), &name(b)));
        let walk = walk.into_iter().filter_entry(|entry| {
            let is_sidecar = entry.path().extension() == Some(OsStr::new("xmp"));
            if entry.depth() > 0 && (is_sidecar || entry.file_name() == SORT_RECORD_FILE) {
                // Metadata about the neighboring images.
                return false;
            }
            let is_included = entry.depth() == 0 || !is_ignored(entry);
            ignored += usize::from(!is_included);
            is_included
        });
        let mut is_empty = true;
        let root = std::path::absolute(start).unwrap_or(start.into());
        for entry in walk {
            let (path, problem) = match entry {
                Ok(entry) if entry.file_type().is_dir() => continue,
                Ok(entry) => (entry.into_path(), None),
                Err(error) => {
                    (error.path().unwrap_or(Path::new("")).into(), Some(walk_error_content(&error)))
                }
            };
            is_empty = false;
            // Overlapping arguments can reach the same file more than once.
            let absolute = match path.strip_prefix(start) {
                Ok(rest) if rest != Path::new("") => root.join(rest),
                _ => root.clone(),
            };
            if paths.len() == 1 || seen.insert(absolute.clone()) {
                found.push(InputFile { path, absolute, problem });
            }
        }
        if is_empty {
            return Err(InputError::EmptyDirectory(start.clone()));
        }
    }
    if ignored > 0 {
        notice(&format!(
            "skipped {ignored} hidden or sorted files and directories: name them explicitly to \
             include them"
        ));
    }
    Ok(found)
}

/// Like [`DirEntry::file_name`], which is too slow for sorting large directories.
fn name(entry: &DirEntry) -> Cow<'_, str> {
    let mut parts = entry.path().as_os_str().as_encoded_bytes().rsplit(|byte| *byte == b'/');
    String::from_utf8_lossy(parts.next().unwrap_or_default())
}

/// Returns whether a walk skips this file or directory.
pub fn is_ignored(entry: &DirEntry) -> bool {
    let path = entry.path();
    if entry.file_type().is_dir() { is_ignored_directory(path) } else { has_ignored_name(path) }
}

/// Returns whether a walk skips this directory, for its name or as the output of `--sort-into`.
pub(crate) fn is_ignored_directory(path: &Path) -> bool {
    has_ignored_name(path) || path.join(SORT_RECORD_FILE).exists()
}

/// Returns whether `path` is hidden, or is a thumbnail cache, a trash or a snapshot directory.
fn has_ignored_name(path: &Path) -> bool {
    const NAMES: [&str; 6] =
        ["@eaDir", "#recycle", "#snapshot", "$RECYCLE.BIN", "__MACOSX", "lost+found"];
    let name = path.file_name().unwrap_or_default();
    let is_known = NAMES.iter().any(|known| name == *known);
    let is_hidden = name.as_encoded_bytes().starts_with(b".");
    is_known || is_hidden
}

fn walk_error_content(error: &walkdir::Error) -> FileContent {
    match (error.loop_ancestor(), error.io_error()) {
        (Some(ancestor), _) => {
            FileContent::NotImage(format!("symbolic link loop to {}", ancestor.display()))
        }
        (_, Some(error)) if error.kind() == ErrorKind::NotFound => {
            FileContent::NotImage("broken symbolic link".into())
        }
        (_, Some(error)) => FileContent::Invalid(unreadable_message(error)),
        _ => FileContent::Invalid(error.to_string()),
    }
}

fn unreadable_message(error: &io::Error) -> String {
    format!("the file cannot be read: {error}")
}

/// Reads the `files` with these indexes on one background thread per core, and passes each image
/// through `prepare` there. Results arrive in any order.
pub(crate) fn read_all<I: Send + 'static>(
    files: &Arc<[InputFile]>,
    indexes: Vec<usize>,
    prepare: impl Fn(Image) -> I + Send + Sync + 'static,
) -> Receiver<(usize, FileContent<I>)> {
    let prepare = Arc::new(prepare);
    let (contents, read_contents) = bounded(READ_QUEUE_MAX);
    let next = Arc::new((AtomicUsize::new(0), indexes));
    let threads = std::thread::available_parallelism().map_or(1, NonZero::get);
    for _ in 0..threads {
        let files = files.clone();
        let contents = contents.clone();
        let next = next.clone();
        let prepare = prepare.clone();
        std::thread::spawn(move || {
            let (next, indexes) = &*next;
            // Sending fails if the command has ended early.
            while let Some(index) = indexes.get(next.fetch_add(1, Ordering::Relaxed))
                && contents.send((*index, read(&files[*index]).map(&*prepare))).is_ok()
            {
            }
        });
    }
    read_contents
}

/// Reads one file. An I/O error becomes [`FileContent::Invalid`].
pub fn read(file: &InputFile) -> FileContent {
    let read = || {
        read_file(&file.path)
            .unwrap_or_else(|error| FileContent::Invalid(unreadable_message(&error)))
    };
    file.problem.clone().unwrap_or_else(read)
}

/// Joins `paths` into a title for jobs and messages.
pub fn title(paths: &[PathBuf]) -> String {
    let paths: Vec<String> = paths.iter().map(|path| escape_path(path)).collect();
    paths.join(", ")
}

/// Formats a path. Invalid UTF-8 is escaped, as in `\xe9`, so that such names stay distinguishable.
pub fn escape_path(path: &Path) -> String {
    let chunks = path.as_os_str().as_encoded_bytes().utf8_chunks();
    let texts = chunks.map(|chunk| format!("{}{}", chunk.valid(), chunk.invalid().escape_ascii()));
    texts.collect()
}

/// Reads the file at `path`, detects its format from its content, and converts it if necessary.
///
/// # Errors
/// The file cannot be read.
pub(crate) fn read_file(path: &Path) -> io::Result<FileContent> {
    // A pipe would block, and a device may never end.
    let metadata = std::fs::metadata(path)?;
    if !metadata.is_file() {
        return Ok(FileContent::NotImage("not a regular file".into()));
    }
    let mut file = File::open(path)?;
    let mut bytes = Vec::new();
    file.by_ref().take(HEADER_BYTES).read_to_end(&mut bytes)?;
    let format = match Format::detect(&bytes) {
        Ok(format) => format,
        Err(ImageError::NotAnImage) if has_image_extension(path) => {
            let reason = "unknown image format: convert it to JPEG and try again";
            return Ok(FileContent::Invalid(reason.into()));
        }
        Err(error @ ImageError::NotAnImage) => return Ok(FileContent::NotImage(error.to_string())),
        Err(error @ ImageError::Empty) if !has_image_extension(path) => {
            return Ok(FileContent::NotImage(error.to_string()));
        }
        Err(error) => return Ok(FileContent::Invalid(error.to_string())),
    };
    // Large files are read one at a time, to bound memory use.
    let _guard = (metadata.len() > FILE_BYTES_MAX).then(|| LARGE_FILE_LOCK.lock());
    if metadata.len() > UNCONVERTED_BYTES_MAX {
        return Ok(FileContent::Invalid(too_large_message(metadata.len())));
    }
    bytes.reserve_exact(metadata.len().saturating_sub(HEADER_BYTES) as usize);
    file.take(UNCONVERTED_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(image(format, bytes).map_or_else(FileContent::Invalid, FileContent::Image))
}

fn too_large_message(bytes: u64) -> String {
    let megabytes = bytes >> 20;
    format!("the file is too large ({megabytes} MiB): convert it to JPEG")
}

/// Prepares the content of an image file for the nodes.
///
/// # Errors
/// The image cannot be converted, or is too large. The message is meant for its error row.
pub fn image(format: Format, bytes: Vec<u8>) -> Result<Image, String> {
    let bytes = convert(format, &bytes)?.unwrap_or(bytes);
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(too_large_message(bytes.len() as u64));
    }
    Ok(Image { digest: Digest::of(&bytes), bytes: bytes.into() })
}

/// Converts an image to JPEG if nodes cannot decode it, or if that makes it much smaller. Returns
/// `None` if it can be uploaded unchanged.
fn convert(format: Format, bytes: &[u8]) -> Result<Option<Vec<u8>>, String> {
    match format {
        Format::Heif => heif::to_jpeg(bytes).map(Some).map_err(|error| error.to_string()),
        Format::Raw => {
            let reason = "this raw file has no preview: convert it to JPEG and try again";
            Ok(Some(extract_preview(bytes).ok_or(reason)?))
        }
        Format::Tiff if let Some(preview) = extract_preview(bytes) => Ok(Some(preview)),
        _ if bytes.len() as u64 > FILE_BYTES_MAX => {
            let image = decode(bytes).map_err(|error| error.to_string())?;
            Ok(Some(to_jpeg(image, TRANSCODE_QUALITY)))
        }
        _ => Ok(None),
    }
}

/// Returns a center crop of `side` by `side` pixels, encoded as JPEG.
///
/// # Errors
/// The image cannot be decoded.
pub fn square_thumbnail(image: &[u8], side: u32, quality: u8) -> Result<Vec<u8>, ImageError> {
    let input = InputSpec { channels: 3, height: side, width: side, ..InputSpec::default() };
    Ok(to_jpeg(crop(image, &input)?, quality))
}

/// Returns the uncropped image as JPEG, with a longer side of at most `side` pixels.
///
/// # Errors
/// The image cannot be decoded.
pub fn thumbnail(image: &[u8], side: u32, quality: u8) -> Result<Vec<u8>, ImageError> {
    let mut image = decode(image)?;
    if image.width().max(image.height()) > side {
        image = image.thumbnail(side, side);
    }
    Ok(to_jpeg(image, quality))
}

/// Returns whether `path` has the extension of an image format, supported or not.
pub fn has_image_extension(path: &Path) -> bool {
    const EXTENSIONS: &str =
        " jpg jpeg jpe jfif png webp gif bmp tif tiff heic heif hif avif jxl jp2 psd ";
    has_raw_extension(path) || has_extension(path, EXTENSIONS)
}

/// Returns whether `path` has the extension of a camera raw format.
pub fn has_raw_extension(path: &Path) -> bool {
    const EXTENSIONS: &str = " 3fr arw cr2 cr3 crw dcr dng erf fff iiq kdc mef mos mrw nef nrw \
                              orf pef raf raw rw2 rwl sr2 srf srw x3f ";
    has_extension(path, EXTENSIONS)
}

fn has_extension(path: &Path, extensions: &str) -> bool {
    let extension = path.extension().unwrap_or_default().to_string_lossy();
    extensions.contains(&format!(" {} ", extension.to_lowercase()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn every_file_is_found_once_and_in_order() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        std::fs::create_dir_all(at("b/ü x")).unwrap();
        for name in ["a10.png", "a2.png", "b/c", "b/ü x/d"] {
            std::fs::write(at(name), "x").unwrap();
        }
        symlink(at("a2.png"), at("link")).unwrap();
        symlink(directory.path(), at("loop")).unwrap();
        symlink(at("nowhere"), at("broken")).unwrap();
        let text = |path: &Path| path.display().to_string();
        let found = find(&[directory.path().into(), at("./b")]).unwrap();
        let names = found.iter().map(|found| {
            let name = found.path.strip_prefix(directory.path()).unwrap();
            (text(name), found.problem.is_none())
        });
        let expected = [
            ("a2.png", true),
            ("a10.png", true),
            ("b/c", true),
            ("b/ü x/d", true),
            ("broken", false),
            ("link", true),
            ("loop", false),
        ];
        let expected = expected.map(|(name, is_good)| (name.to_string(), is_good));
        assert_eq!(names.collect::<Vec<_>>(), expected);
        assert!(find(&[at("nowhere")]).is_err());
        // Hidden directories are searched only if they are named explicitly.
        std::fs::create_dir_all(at("c/.thumbnails")).unwrap();
        assert!(find(&[at("c")]).is_err());
        std::fs::write(at("c/.thumbnails/small.png"), "x").unwrap();
        assert!(find(&[at("c")]).is_err());
        assert_eq!(find(&[at("c/.thumbnails")]).unwrap().len(), 1);
        // The same holds for the output of `--sort-into`.
        std::fs::create_dir_all(at("d/sorted/rose")).unwrap();
        for name in ["d/a", "d/sorted/.dlc-sorted.csv", "d/sorted/rose/a"] {
            std::fs::write(at(name), "x").unwrap();
        }
        assert_eq!(find(&[at("d")]).unwrap().len(), 1);
        assert_eq!(find(&[at("d/sorted")]).unwrap().len(), 1);
    }

    #[test]
    fn every_image_gets_a_row_and_other_files_do_not() {
        let directory = tempfile::tempdir().unwrap();
        let content = |name: &str, bytes: &[u8]| {
            let path = directory.path().join(name);
            std::fs::write(&path, bytes).unwrap();
            read_file(&path).unwrap()
        };
        assert!(matches!(content("notes.txt", b"BMW and VW"), FileContent::NotImage(_)));
        assert!(matches!(content("nothing", b""), FileContent::NotImage(_)));
        for (name, bytes) in [
            ("new.NEF", &b"a format of next year"[..]),
            ("empty.jpg", b""),
            ("no preview.cr3", b"\0\0\0\x18ftypcrx "),
            ("photo.heic", b"\0\0\0\x18ftypheic\0\0\0\0"),
            ("drawing", b"8BPS"),
        ] {
            assert!(matches!(content(name, bytes), FileContent::Invalid(_)), "{name}");
        }
        // More bytes than a node accepts.
        let mut large = std::io::Cursor::new(Vec::new());
        let image = image::RgbImage::from_pixel(5000, 5000, image::Rgb([99; 3]));
        image.write_to(&mut large, image::ImageFormat::Bmp).unwrap();
        let FileContent::Image(converted) = content("large.bmp", large.get_ref()) else {
            panic!("the large image was rejected");
        };
        assert!(matches!(Format::detect(&converted.bytes), Ok(Format::Jpeg)));
    }
}
