//! Describes a file that the nodes can read in place.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::time::SystemTime;

use dlc_image::Format;
use dlc_image::convert::UNCONVERTED_BYTES_MAX;
use dlc_protocol::listing::{RelativePath, is_below};
use dlc_protocol::staging::{
    CommonShares, FileReference, ImageEncoding, REFERENCE_HEADER_BYTES, StagedImage,
};
use dlc_protocol::types::Digest;
use dlc_source::file_stamp;
use dlc_util::progress;

use super::input::InputFile;

/// An image below a share.
pub(crate) struct ReferencedImage {
    pub(crate) reference: StagedImage,
    /// From the same open file as `reference`.
    pub(crate) fingerprint: Option<Digest>,
    /// The digest of its content, if the cluster has one node. Reading it here then costs little,
    /// and saves the inference for duplicates and for moved files.
    pub(crate) digest: Option<Digest>,
}

/// Returns `None` if the nodes do not share `file`, or if anything is wrong with it, which
/// [`read`](super::read) then reports. A file that ends within its header is not worth a reference.
pub(crate) fn refer(file: &InputFile, shares: &CommonShares) -> Option<ReferencedImage> {
    if shares.paths.is_empty() || file.problem.is_some() {
        return None;
    }
    let _watch = progress::watch(&file.path);
    let mut metadata = file.path.symlink_metadata().ok()?;
    let mut path = file.canonical_path();
    if metadata.is_symlink() {
        path = file.path.canonicalize().ok()?;
        metadata = path.metadata().ok()?;
    }
    let directory = path.parent()?.to_str()?;
    let sizes = REFERENCE_HEADER_BYTES as u64 + 1..=UNCONVERTED_BYTES_MAX;
    let is_shared = shares.paths.iter().any(|share| is_below(directory, share));
    if !is_shared || !metadata.is_file() || !sizes.contains(&metadata.len()) {
        return None;
    }
    let now = SystemTime::now();
    let mut opened = File::open(&file.path).ok()?;
    let fingerprint = file.identify(&opened.metadata().ok()?, now);
    let stamp = file_stamp(&opened).ok()?;
    let mut header = [0; REFERENCE_HEADER_BYTES];
    opened.read_exact(&mut header).ok()?;
    Format::detect(&header).ok()?;
    let mut digest = None;
    if shares.nodes == 1 {
        let hash = blake3::Hasher::new().update(&header).update_reader(opened).ok()?.finalize();
        digest = Some(Digest(hash.into()));
    }
    let name = RelativePath(path.file_name()?.as_bytes().into());
    let reference =
        FileReference { directory: directory.into(), name, stamp, header: Digest::of(&header) };
    let reference = StagedImage::new(ImageEncoding::Reference, &dlc_protocol::encode(&reference));
    Some(ReferencedImage { reference, fingerprint, digest })
}
