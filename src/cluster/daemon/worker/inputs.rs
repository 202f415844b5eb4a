//! Reads a task's inputs from SDFS, and decodes them on the compute threads. Inputs in a share are
//! left to [`in_place`](super::in_place).
//!
//! A *stored* input is an SDFS file, and a *shared* input lies in a share.

use std::collections::BTreeMap;
use std::sync::Arc;

use dlc_image::convert::{ConvertError, UNCONVERTED_BYTES_MAX};
use dlc_image::{FILE_BYTES_MAX, check_memory};
use dlc_messages::scheduler::leases::InputRef;
use dlc_messages::scheduler::listing::SharedFile;
use dlc_messages::scheduler::task::TaskInput;
use dlc_os::compute_threads;
use dlc_predictor::decoder;
use dlc_predictor::decoder::{DecodeSpec, Decoded};
use dlc_types::input_result::InputFailure;
use dlc_types::job::Decoding;
use dlc_types::model::ModelKey;
use dlc_types::{BlobId, Digest, LocatedBlob};

use crate::storage::reader::{ReplicaReader, read_local};

/// Maximum number of inputs that are read together, to bound memory use. If there are more compute
/// threads than this, the limit is one input per thread.
pub(super) const BATCH_INPUTS_MAX: usize = 64;
const BATCH_BYTES_MAX: u64 = 64 << 20;

/// The failure of an input whose content is at fault.
pub(crate) fn error_row(reason: impl ToString) -> InputFailure {
    InputFailure::Error(reason.to_string())
}

/// The failure of an input that another node, or a later attempt, may be able to read.
pub(crate) fn unavailable(reason: impl ToString) -> InputFailure {
    InputFailure::Unavailable(reason.to_string())
}

/// The result of [`read_and_decode`] for one input.
pub(crate) enum Fetched {
    /// The decoded image of an SDFS file, or the reason why it could not be read or decoded.
    Decoded(Decoded),
    /// An input in a share, which the caller still has to read and decode.
    InPlace(SharedFile),
}

/// Identifies the content of an input.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum InputId {
    Stored(BlobId),
    Shared(SharedFile),
}

/// The model and decoding options that determine how an image file is preprocessed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Preparation {
    pub(crate) model: ModelKey,
    pub(crate) decoding: Decoding,
}

impl Preparation {
    pub(crate) fn key(&self, input: &TaskInput) -> InputKey {
        InputKey { id: input.into(), model: self.model.digest, decoding: self.decoding }
    }
}

/// The cache key of a preprocessed image: the input, the model and the decoding options.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct InputKey {
    pub(crate) id: InputId,
    /// The digest of the model.
    model: Digest,
    decoding: Decoding,
}

impl From<&TaskInput> for InputId {
    fn from(input: &TaskInput) -> InputId {
        match &input.content {
            InputRef::Stored(blob) => InputId::Stored(blob.id),
            InputRef::Shared(file) => InputId::Shared(file.clone()),
        }
    }
}

/// Returns how many of the first `inputs` to pass to [`read_and_decode`] together.
pub(crate) fn batch_length<'a>(inputs: impl Iterator<Item = &'a TaskInput>) -> usize {
    let mut bytes = 0;
    let mut count = 0;
    for input in inputs {
        // Only SDFS files count, because reads from shares have their own memory limit.
        if let InputRef::Stored(blob) = &input.content {
            bytes += blob.bytes;
        }
        let exceeds_limits = count >= BATCH_INPUTS_MAX || bytes > BATCH_BYTES_MAX;
        if count >= compute_threads::count() && exceeds_limits {
            break;
        }
        count += 1;
    }
    count
}

/// Reads and decodes the SDFS files among `inputs`, and hands the other inputs back unread. The
/// results are keyed by their index in `inputs`. Once `should_continue` returns `false`, the SDFS
/// files that are not yet read are left out.
pub(crate) fn read_and_decode(
    reader: &mut ReplicaReader,
    inputs: &[TaskInput],
    spec: &DecodeSpec,
    should_continue: impl Fn() -> bool + Send + Sync + 'static,
) -> BTreeMap<usize, Fetched> {
    let mut fetched = BTreeMap::new();
    let mut stored = Vec::new();
    for (position, input) in inputs.iter().enumerate() {
        let file = match &input.content {
            InputRef::Stored(blob) => {
                LocatedBlob { blob: blob.clone(), holders: input.holders.clone() }
            }
            InputRef::Shared(file) => {
                fetched.insert(position, Fetched::InPlace(file.clone()));
                continue;
            }
        };
        if file.blob.bytes <= FILE_BYTES_MAX {
            stored.push((position, file));
        } else if should_continue() {
            // Large files are read one at a time, to bound memory use.
            let content = check_file_size(file.blob.bytes)
                .and_then(|()| reader.read(&file, UNCONVERTED_BYTES_MAX).map_err(unavailable));
            let decoded = content.and_then(|file| decoder::decode(file, spec));
            fetched.insert(position, Fetched::Decoded(decoded));
        }
    }
    let decoded = decode_stored(reader, &stored, spec, should_continue).into_iter();
    fetched.extend(decoded.map(|(position, decoded)| (position, Fetched::Decoded(decoded))));
    fetched
}

/// Reads and decodes SDFS files, and returns the results by position. Local replicas are tried
/// first, then other nodes. Local reads run on the compute threads too, because reading a small
/// file takes as long as decoding it.
fn decode_stored(
    reader: &mut ReplicaReader,
    files: &[(usize, LocatedBlob)],
    spec: &DecodeSpec,
    should_continue: impl Fn() -> bool + Send + Sync + 'static,
) -> BTreeMap<usize, Decoded> {
    let mut decoded = BTreeMap::new();
    let shared = Arc::new((reader.scrubber.clone(), should_continue));
    let local = files.iter().map(|(_, file)| {
        let shared = shared.clone();
        let file = file.clone();
        // `Err(None)` marks a file that was skipped, as opposed to a failed read.
        move || {
            let (scrubber, should_continue) = &*shared;
            if !should_continue() {
                return Err(None);
            }
            read_local(scrubber, &file, FILE_BYTES_MAX).map_err(Some)
        }
    });
    let mut positions = Vec::new();
    let mut unread = Vec::new();
    let mut local_errors = Vec::new();
    for ((position, file), result) in files.iter().zip(decoder::decode_all(local, spec)) {
        match result {
            Ok(result) => drop(decoded.insert(*position, result)),
            Err(None) => {}
            Err(Some(error)) => {
                positions.push(*position);
                unread.push(file.clone());
                local_errors.push(error);
            }
        }
    }
    if !unread.is_empty() {
        let contents = reader.read_remote(&unread, local_errors);
        let remote = contents.into_iter().map(|content| || content.map_err(unavailable));
        let remote = decoder::decode_all(remote, spec).into_iter().map(Result::flatten);
        decoded.extend(positions.into_iter().zip(remote));
    }
    decoded
}

/// Checks that a file of this size may be read into memory.
pub(crate) fn check_file_size(bytes: u64) -> Result<(), InputFailure> {
    if bytes > UNCONVERTED_BYTES_MAX {
        return Err(error_row(ConvertError::TooLarge(bytes)));
    }
    check_memory(bytes).map_err(error_row)
}
