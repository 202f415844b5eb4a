//! Creates a thumbnail of the input image of a row.

use std::path::{Component, Path};

use dlc_image::convert::UNCONVERTED_BYTES_MAX;
use dlc_image::isolated;
use dlc_messages::client::{ConnectionRequest, NodeRequest, Refusal, Reply};
use dlc_messages::results::{FileLocation, SharedLocation};
use dlc_types::row::RowImage;
use dlc_types::source::selection::split_root;
use dlc_types::{FileName, FileRole};

use crate::{Client, ClientError, ask, transfer};

/// Returns the `image` of a row at `location`, as a new JPEG whose longer side has `side` pixels.
/// It is decoded in a sandbox, so the calling program must start with
/// `dlc_runners::run_if_sandboxed`.
///
/// # Errors
/// The image is gone, has changed or cannot be decoded, or no node can read it.
pub fn thumbnail(
    client: &mut Client,
    location: &FileLocation,
    image: &RowImage,
    side: u32,
) -> Result<Vec<u8>, ClientError> {
    match location {
        FileLocation::Stored(prefix) => of_stored_file(client, prefix, image, side),
        FileLocation::Shared(location) => of_shared_file(client, location, image, side),
    }
}

/// Reads `file` in `dataset`, the local directory or glob from which a job's images were uploaded.
/// A server must not call this function, because it reads outside the directories of `--share`.
pub fn read_local_image(dataset: &str, file: &str) -> Option<Vec<u8>> {
    let (root, _) = split_root(dataset)?;
    let is_below = Path::new(file).components().all(|part| matches!(part, Component::Normal(_)));
    let path = Path::new(&root).join(file);
    let metadata = path.metadata().ok()?;
    if !is_below || !metadata.is_file() || metadata.len() > UNCONVERTED_BYTES_MAX {
        return None;
    }
    std::fs::read(path).ok()
}

/// Returns whether the image `file` was uploaded only for its job, and has been deleted since. All
/// images of a job expire together.
pub fn has_expired(client: &mut Client, location: &FileLocation, file: &str) -> bool {
    let FileLocation::Stored(prefix) = location else { return false };
    let Ok(name) = FileName::new(&format!("{prefix}{file}")) else { return false };
    name.role() == FileRole::Temporary
        && matches!(
            transfer::locate(client, &name, 1),
            Err(ClientError::Refused(Refusal::NotFound(_)))
        )
}

fn of_stored_file(
    client: &mut Client,
    prefix: &str,
    image: &RowImage,
    side: u32,
) -> Result<Vec<u8>, ClientError> {
    let failed = |reason: String| ClientError::from(Refusal::Failed(reason));
    let name = FileName::new(&format!("{prefix}{}", image.file));
    let name = name.map_err(|error| failed(error.to_string()))?;
    let newest = transfer::locate(client, &name, 1)?.pop().ok_or_else(|| client.unexpected())?;
    if newest.file.blob.bytes > UNCONVERTED_BYTES_MAX {
        return Err(failed(format!("{name} is too large for an image")));
    }
    if !image.has_version(&newest.file.blob.digest) {
        return Err(failed(format!("{name} has changed since its row was computed")));
    }
    let content = transfer::read(client, &newest.file)?;
    isolated::thumbnail(&content, side).map_err(|error| failed(error.to_string()))
}

/// Requests the thumbnail of a file in a share. Asks the client's node first, and then the other
/// members, until a node has access to the file.
fn of_shared_file(
    client: &mut Client,
    location: &SharedLocation,
    image: &RowImage,
    side: u32,
) -> Result<Vec<u8>, ClientError> {
    let request =
        ConnectionRequest::Thumbnail { location: location.clone(), image: image.clone(), side };
    let ask = |node: &mut Client| ask!(node.request(request.clone()), Reply::Bytes);
    // `Failed` means that the node has tried to read or decode the file, so no other node is asked.
    let is_final = |result: &Result<Vec<u8>, ClientError>| {
        matches!(result, Ok(_) | Err(ClientError::Refused(Refusal::Failed(_))))
    };
    let own = ask(client);
    if is_final(&own) {
        return own;
    }
    let members = ask!(client.request(NodeRequest::Members), Reply::Members)?;
    for member in members.iter().filter(|member| member.reachable) {
        let result = ask(&mut Client::new(member.addr, client.keyring().clone()));
        if is_final(&result) {
            return result;
        }
    }
    own
}
