//! Moves the bytes of files between this client and the nodes.
//!
//! For an upload, the core [`Upload`](dlc_sdfs::upload::Upload) decides which node is used, and what happens when one
//! fails. `upload` gives it threads, sockets and local files. `download` reads from one holder after another. The other side
//! of the connections is `threads::node_service`.

mod download;
mod upload;

use dlc_protocol::client::{ReadRequest, Reply};
use dlc_protocol::sdfs::Located;
use dlc_protocol::types::{FileName, Version};

pub use self::download::{Downloaded, LocalFiles, get, read};
pub use self::upload::{Content, put, put_one, upload};
use crate::{Client, ClientError, ask};

/// Where the `newest` versions of a file are, newest first.
pub fn locate(
    client: &mut Client,
    name: &FileName,
    newest: u64,
) -> Result<Vec<(Version, Located)>, ClientError> {
    let name = name.clone();
    let locate = ReadRequest::Locate { name, newest };
    ask!(client.request(locate), Reply::Located)
}
