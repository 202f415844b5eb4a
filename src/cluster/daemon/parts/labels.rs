//! Reads the class names of a job's model, which are recorded in tables and used for accuracy.
//!
//! A model can have 100,000 classes, which would be too many for the Raft log. So each node reads
//! the model's manifest (its TOML description), or the job's zero-shot labels, from SDFS once.

use std::sync::Arc;

use dlc_model::postprocess::classification::parse_classes;
use dlc_types::LocatedBlob;
use dlc_types::job::OutputSpec;

use crate::storage::reader::{ReadError, ReplicaReader, read_local};

/// Size limit of a manifest or of zero-shot labels, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 30;

/// Returns the class names in the model's order. `file` holds zero-shot labels if they replace the
/// classes of the job's first model, and the model's manifest otherwise. The result is cached. May
/// block.
///
/// # Errors
/// No replica of the file can be read.
pub(super) fn read_labels(
    reader: &mut ReplicaReader,
    output: &OutputSpec,
    file: &LocatedBlob,
) -> Result<Arc<[String]>, ReadError> {
    let cached = reader.scrubber.shared.labels.get_or_insert_with(file.blob.digest, |_| None);
    if let Some(labels) = cached.lock().clone() {
        return Ok(labels);
    }
    // Other nodes come first, because a worker whose disk hangs must still write its rows.
    // `NoReplica` is the error to return if no other node holds the file.
    let mut remote = reader.read_remote(std::slice::from_ref(file), vec![ReadError::NoReplica]);
    let content = match remote.pop().expect("one result per file") {
        Ok(content) => content,
        Err(_) => read_local(&reader.scrubber, file, FILE_BYTES_MAX)?,
    };
    let labels: Arc<[String]> = parse_classes(output, &content).into();
    *cached.lock() = Some(labels.clone());
    Ok(labels)
}
