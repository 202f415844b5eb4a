//! The digests by which the Hugging Face Hub names the contents of files.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use ring::digest::{Algorithm, Context, SHA1_FOR_LEGACY_USE_ONLY as SHA1, SHA256};

use super::CHUNK_BYTES;

/// A digest in lower-case hexadecimal digits.
#[derive(Clone, PartialEq)]
pub(super) enum FileDigest {
    /// The SHA-256 digest of a file in Git LFS.
    Lfs(String),
    /// The Git object id (SHA-1) of a file that is not in Git LFS.
    GitBlob(String),
}

impl FileDigest {
    /// Parses an ETag. Returns `None` if the ETag is not a digest, as on a plain web server.
    pub(super) fn parse(etag: &str) -> Option<FileDigest> {
        let digits = etag.trim_start_matches("W/").trim_matches('"').to_ascii_lowercase();
        match digits.len() {
            _ if !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) => None,
            64 => Some(FileDigest::Lfs(digits)),
            40 => Some(FileDigest::GitBlob(digits)),
            _ => None,
        }
    }

    pub(super) fn matches(&self, path: &Path) -> io::Result<bool> {
        Ok(match self {
            FileDigest::Lfs(digits) => hash(&SHA256, "", path)? == *digits,
            FileDigest::GitBlob(digits) => {
                let header = format!("blob {}\0", path.metadata()?.len());
                // A mirror may announce the plain SHA-1 digest, which has the same length.
                hash(&SHA1, &header, path)? == *digits || hash(&SHA1, "", path)? == *digits
            }
        })
    }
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
