//! Transfers file contents between this client and the nodes.
//!
//! The state machine [`Upload`](dlc_sdfs::upload::Upload) chooses the nodes that receive an upload
//! and handles their failures; the `upload` module drives it with threads, sockets and local files.
//! The `download` module tries one replica after another. The server side is the node service in
//! `dlc-daemon`.

mod download;
mod upload;

use dlc_messages::client::{ReadRequest, Reply};
use dlc_messages::sdfs::LocatedVersion;
use dlc_types::FileName;

pub use self::download::{Consistency, DownloadError, get};
pub(crate) use self::download::{
    LOCATE_ATTEMPTS_MAX, LOCATE_RETRY_DELAY, read, read_weights, save_each,
};
pub use self::upload::{Content, UploadError, put, put_one};
use crate::{Client, ClientError, ask};

/// Returns the replica locations of up to `newest` versions of a file, newest first.
///
/// # Errors
/// The file does not exist, or the request fails.
pub fn locate(
    client: &mut Client,
    name: &FileName,
    newest: u64,
) -> Result<Vec<LocatedVersion>, ClientError> {
    let name = name.clone();
    let locate = ReadRequest::Locate { name, max_versions: newest };
    ask!(client.request(locate), Reply::Located)
}
