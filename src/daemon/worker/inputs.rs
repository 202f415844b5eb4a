//! Turns the inputs of a task into tensors: reads each one from wherever it is, and decodes it on
//! the compute threads.

use std::collections::BTreeMap;

use dlc_model::backend::InputTensor;
use dlc_model::manifest::Manifest;
use dlc_model::preprocess::{FILE_BYTES_MAX, normalize_pixels, preprocess_image};
use dlc_protocol::scheduler::{AssignedInput, InputRef, Outcome};
use dlc_protocol::sdfs::LocatedBlob;
use dlc_protocol::staging::{ImageEncoding, StagedId, StagedImage};
use dlc_protocol::types::{BlobId, Member};
use rayon::prelude::*;

use crate::storage::reader::{ReadError, ReplicaReader, read_local};

/// The tensor of an input, or else the outcome to report for it.
type Decoded = Result<InputTensor, Outcome>;

/// Identifies the content of an input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum InputId {
    Stored(BlobId),
    Staged(StagedId),
}

/// An input, and the members that hold it.
pub(crate) enum LocatedInput {
    Stored(LocatedBlob),
    Staged(StagedId, Option<Member>),
}

impl LocatedInput {
    /// Resolves `input.sources`, which are indices into `holders`.
    pub(crate) fn new(input: &AssignedInput, holders: &[Member]) -> LocatedInput {
        let source = |index: &u16| holders.get(usize::from(*index)).cloned();
        let mut sources = input.sources.iter().filter_map(source);
        match &input.content {
            InputRef::Stored(blob) => {
                LocatedInput::Stored(LocatedBlob { blob: blob.clone(), sources: sources.collect() })
            }
            InputRef::Staged(id) => LocatedInput::Staged(*id, sources.next()),
            InputRef::Shared(_) => unreachable!("no share is configured"),
        }
    }

    pub(crate) fn id(&self) -> InputId {
        match self {
            LocatedInput::Stored(file) => InputId::Stored(file.blob.id),
            LocatedInput::Staged(id, _) => InputId::Staged(*id),
        }
    }
}

impl From<&InputRef> for InputId {
    fn from(content: &InputRef) -> InputId {
        match content {
            InputRef::Stored(blob) => InputId::Stored(blob.id),
            InputRef::Staged(id) => InputId::Staged(*id),
            InputRef::Shared(_) => unreachable!("no share is configured"),
        }
    }
}

/// Reads and decodes `inputs`, and returns the results by position. Once `should_continue` returns
/// `false`, the stored files that are not yet read are left out.
pub(crate) fn read_and_decode(
    reader: &mut ReplicaReader,
    inputs: &[LocatedInput],
    manifest: &Manifest,
    should_continue: impl Fn() -> bool + Sync,
) -> BTreeMap<usize, Decoded> {
    let mut stored = Vec::new();
    let mut staged = Vec::new();
    for (position, input) in inputs.iter().enumerate() {
        match input {
            LocatedInput::Stored(file) => stored.push((position, file)),
            LocatedInput::Staged(id, holder) => staged.push((position, *id, holder.as_ref())),
        }
    }
    let mut decoded = decode_stored(reader, &stored, manifest, should_continue);
    for of_one_job in staged.chunk_by(|(_, left, _), (_, right, _)| left.job == right.job) {
        let (_, _, holder) = of_one_job[0];
        let ids: Vec<StagedId> = of_one_job.iter().map(|(_, id, _)| *id).collect();
        let tensors = reader.read_staged(holder, &ids).into_par_iter().map(|image| match image {
            Ok(image) => decode_staged(&image, manifest),
            Err(error) => Err(Outcome::Unavailable(error.to_string())),
        });
        let positions = of_one_job.iter().map(|(position, ..)| *position);
        decoded.extend(positions.zip(tensors.collect::<Vec<_>>()));
    }
    decoded
}

/// Reads local replicas first, and falls back to other nodes. Local reads run on the compute
/// threads too, because reading a small file takes as long as decoding it.
fn decode_stored(
    reader: &mut ReplicaReader,
    files: &[(usize, &LocatedBlob)],
    manifest: &Manifest,
    should_continue: impl Fn() -> bool + Sync,
) -> BTreeMap<usize, Decoded> {
    let mut decoded = BTreeMap::new();
    if files.is_empty() {
        // The compute threads may be busy, and a parallel iterator would wait for them.
        return decoded;
    }
    let scrubber = &reader.scrubber;
    // Hand out inputs dynamically, because decoding time varies widely with image size.
    let next = files.iter().take_while(|_| should_continue());
    let local = next.par_bridge().map(|&(position, file)| {
        let content = read_local(scrubber, file, FILE_BYTES_MAX);
        (position, file, content.map(|content| decode_file(&content, manifest)))
    });
    let mut positions = Vec::new();
    let mut unread = Vec::new();
    let mut local_errors = Vec::new();
    for (position, file, result) in local.collect::<Vec<_>>() {
        match result {
            Ok(result) => drop(decoded.insert(position, result)),
            // This is permanent. Other reads may succeed once a holder is back.
            Err(error @ ReadError::TooLarge { .. }) => {
                decoded.insert(position, Err(Outcome::Error(error.to_string())));
            }
            Err(error) => {
                positions.push(position);
                unread.push(file.clone());
                local_errors.push(error);
            }
        }
    }
    if !unread.is_empty() {
        let contents = reader.read_remote(&unread, local_errors);
        let remote = contents.into_par_iter().map(|content| match content {
            Ok(content) => decode_file(&content, manifest),
            Err(error) => Err(Outcome::Unavailable(error.to_string())),
        });
        decoded.extend(positions.into_iter().zip(remote.collect::<Vec<_>>()));
    }
    decoded
}

fn decode_staged(image: &StagedImage, manifest: &Manifest) -> Decoded {
    match image.encoding {
        ImageEncoding::File => decode_file(&image.bytes, manifest),
        ImageEncoding::Pixels => normalize_pixels(&image.bytes, manifest).ok_or_else(|| {
            Outcome::Error("the client cropped this image for another model: update it".into())
        }),
    }
}

fn decode_file(content: &[u8], manifest: &Manifest) -> Decoded {
    preprocess_image(content, manifest).map_err(|error| Outcome::Error(error.to_string()))
}
