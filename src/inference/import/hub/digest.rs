//! The digests by which the Hugging Face Hub names the contents of files.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use ring::digest::{Algorithm, Context, SHA1_FOR_LEGACY_USE_ONLY as SHA1, SHA256};

use super::CHUNK_BYTES;

/// A SHA-256 or SHA-1 digest in lower-case hexadecimal digits. It is of the content for a file in
/// Git LFS, and of the Git object for any other file.
#[derive(Clone, PartialEq)]
pub(super) struct FileDigest(String);

impl FileDigest {
    /// Parses an ETag. Returns `None` if the ETag is not a digest, as on a plain web server.
    pub(super) fn parse(etag: &str) -> Option<FileDigest> {
        let digits = etag.trim_start_matches("W/").trim_matches('"').to_ascii_lowercase();
        is_hash(&digits).then_some(FileDigest(digits))
    }

    pub(super) fn matches(&self, path: &Path) -> io::Result<bool> {
        let algorithm = if self.0.len() == 2 * SHA256.output_len() { &SHA256 } else { &SHA1 };
        let git_header = format!("blob {}\0", path.metadata()?.len());
        Ok(hash(algorithm, "", path)? == self.0 || hash(algorithm, &git_header, path)? == self.0)
    }
}

/// Returns whether `text` has the digits of a SHA-1 or a SHA-256 digest.
pub(super) fn is_hash(text: &str) -> bool {
    matches!(text.len(), 40 | 64) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn hash(algorithm: &'static Algorithm, header: &str, path: &Path) -> io::Result<String> {
    let mut reader = header.as_bytes().chain(File::open(path)?);
    let mut context = Context::new(algorithm);
    let mut chunk = vec![0; CHUNK_BYTES];
    while let count @ 1.. = reader.read(&mut chunk)? {
        context.update(&chunk[..count]);
    }
    Ok(context.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect())
}
