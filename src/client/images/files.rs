//! Finds the image files under the user's paths, and reads them.

mod find;
mod input;
mod reference;

use std::borrow::Cow;
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dlc_image::convert::{ConvertError, HeifDecoder, UNCONVERTED_BYTES_MAX, convert};
use dlc_image::jpeg_encoder::to_jpeg;
use dlc_image::{FILE_BYTES_MAX, Format, Geometry, ImageError, crop, crop_pixels};
use dlc_model::manifest::InputSpec;
use dlc_protocol::staging::{EXCHANGE_BYTES_MAX, ImageEncoding, StagedImage};
use dlc_protocol::types::Digest;
pub(crate) use dlc_source::names::{has_image_extension, is_ignored_name};
use dlc_util::progress;
use parking_lot::Mutex;

pub use self::find::find;
pub(crate) use self::find::find_each;
pub use self::input::{InputError, InputFile};
pub(crate) use self::reference::{ReferencedImage, refer};

/// Bytes needed to detect a file's format.
const HEADER_BYTES: u64 = 64;
/// Held while a large file is in memory.
static LARGE_FILE_LOCK: Mutex<()> = Mutex::new(());

/// An image file in a format that nodes can decode.
#[derive(Clone)]
pub struct Image {
    /// The digest of the file, before any conversion.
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
            Ok((pixels, Geometry { width, height, .. })) => {
                Ok(StagedImage::new(ImageEncoding::Pixels { width, height }, &pixels))
            }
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

/// Reads one file, and shows `inspect` the metadata of the file that it has opened. An I/O error of
/// this file alone becomes [`FileContent::Invalid`].
///
/// # Errors
/// [`InputError::Lost`] if its directory is no longer available.
pub fn read(file: &InputFile, inspect: impl FnOnce(&Metadata)) -> Result<FileContent, InputError> {
    if let Some(problem) = &file.problem {
        return Ok(FileContent::Invalid(problem.to_string()));
    }
    match read_file(&file.path, inspect).map_err(|cause| file.error(cause)) {
        Err(InputError::Unreadable { cause, .. }) => {
            Ok(FileContent::Invalid(format!("the file cannot be read: {cause}")))
        }
        content => content,
    }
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
pub(crate) fn read_file(path: &Path, inspect: impl FnOnce(&Metadata)) -> io::Result<FileContent> {
    let watch = progress::watch(path);
    // A pipe would block, and a device may never end.
    if !path.metadata()?.is_file() {
        return Ok(FileContent::NotImage("not a regular file".into()));
    }
    let mut file = File::open(path)?;
    // The path may lead to another file by now.
    let metadata = file.metadata()?;
    inspect(&metadata);
    let mut bytes = Vec::new();
    file.by_ref().take(HEADER_BYTES).read_to_end(&mut bytes)?;
    drop(watch);
    match Format::detect(&bytes) {
        Ok(_) => {}
        Err(ImageError::NotAnImage) if has_image_extension(path) => {
            let reason = "unknown image format: convert it to JPEG and try again";
            return Ok(FileContent::Invalid(reason.into()));
        }
        Err(error @ ImageError::NotAnImage) => return Ok(FileContent::NotImage(error.to_string())),
        Err(error @ ImageError::Empty) if !has_image_extension(path) => {
            return Ok(FileContent::NotImage(error.to_string()));
        }
        Err(error) => return Ok(FileContent::Invalid(error.to_string())),
    }
    // Large files are read one at a time, to bound memory use.
    let _guard = (metadata.len() > FILE_BYTES_MAX).then(|| LARGE_FILE_LOCK.lock());
    if metadata.len() > UNCONVERTED_BYTES_MAX {
        return Ok(FileContent::Invalid(ConvertError::TooLarge(metadata.len()).to_string()));
    }
    bytes.reserve_exact(metadata.len().saturating_sub(HEADER_BYTES) as usize);
    let watch = progress::watch(path);
    file.take(UNCONVERTED_BYTES_MAX).read_to_end(&mut bytes)?;
    drop(watch);
    let image = image(bytes, HeifDecoder::InProcess);
    Ok(image.map_or_else(|error| FileContent::Invalid(error.to_string()), FileContent::Image))
}

/// Prepares the content of an image file for the nodes.
///
/// # Errors
/// The image cannot be converted, or is too large.
pub fn image(file: Vec<u8>, heif: HeifDecoder) -> Result<Image, ConvertError> {
    let digest = Digest::of(&file);
    let bytes = match convert(&file, heif)? {
        Cow::Owned(jpeg) => jpeg,
        Cow::Borrowed(_) => file,
    };
    Ok(Image { digest, bytes: bytes.into() })
}

/// Returns a center crop of `side` by `side` pixels, encoded as JPEG.
///
/// # Errors
/// The image cannot be decoded.
pub fn square_thumbnail(image: &[u8], side: u32, quality: u8) -> Result<Vec<u8>, ImageError> {
    let input = InputSpec { channels: 3, height: side, width: side, ..InputSpec::default() };
    Ok(to_jpeg(crop(image, &input)?.0, quality))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn every_image_is_found_once_and_in_the_order_of_the_paths() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        for name in ["a/10.png", "a/2.png", "a/ü x/c", "b/d.png", "c/.thumbnails/e.png"] {
            std::fs::create_dir_all(at(name).parent().unwrap()).unwrap();
            std::fs::write(at(name), b"\x89PNG\r\n\x1a\n").unwrap();
        }
        symlink(at("b"), at("a/see")).unwrap();
        let found = |paths: &[&str]| {
            let files = find(&paths.iter().copied().map(at).collect::<Vec<_>>())?;
            Ok::<Vec<_>, InputError>(files.into_iter().map(|file| file.path).collect())
        };
        let expected = ["a/2.png", "a/10.png", "a/see/d.png", "a/ü x/c"];
        assert_eq!(found(&["a"]).unwrap(), expected.map(at));
        // An image keeps its real name if it has one under the paths.
        let expected = ["a/10.png", "a/2.png", "a/ü x/c", "b/d.png"];
        assert_eq!(found(&["a/10.png", "a", "b", "a/./ü x"]).unwrap(), expected.map(at));
        assert!(matches!(found(&["nowhere"]), Err(InputError::NotFound(_))));
        // Hidden directories are searched only if they are named explicitly.
        assert!(matches!(found(&["c"]), Err(InputError::EmptyDirectory(_))));
        assert_eq!(found(&["c/.thumbnails"]).unwrap().len(), 1);
    }

    #[test]
    fn a_lost_directory_is_told_from_a_lost_or_changed_file() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        std::fs::create_dir(at("share")).unwrap();
        for name in ["share/a.png", "share/b.png"] {
            std::fs::write(at(name), "x").unwrap();
        }
        let files = find(&[at("share")]).unwrap();
        std::fs::remove_file(at("share/a.png")).unwrap();
        assert!(matches!(read(&files[0], |_| {}), Ok(FileContent::Invalid(_))));
        files[1].identify(&at("share/b.png").metadata().unwrap(), std::time::SystemTime::now());
        assert!(files[1].check_unchanged().is_ok());
        File::open(at("share/b.png")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        assert!(matches!(files[1].check_unchanged(), Err(InputError::Changed(_))));
        // As after unmounting, if the mount point is not empty.
        std::fs::rename(at("share"), at("away")).unwrap();
        std::fs::create_dir(at("share")).unwrap();
        std::fs::write(at("share/not mounted"), "").unwrap();
        assert!(matches!(read(&files[1], |_| {}), Err(InputError::Lost { .. })));
        assert!(matches!(files[1].check_unchanged(), Err(InputError::Lost { .. })));
    }

    #[test]
    fn every_image_gets_a_row_and_other_files_do_not() {
        let directory = tempfile::tempdir().unwrap();
        let content = |name: &str, bytes: &[u8]| {
            let path = directory.path().join(name);
            std::fs::write(&path, bytes).unwrap();
            read_file(&path, |_| {}).unwrap()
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
