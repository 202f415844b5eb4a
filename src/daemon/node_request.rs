//! What other threads ask and tell the core of the thread `node`.

use std::time::Duration;

use crossbeam_channel::{Sender, bounded};
use dlc_protocol::client::{Reply, Request};
use dlc_protocol::peer::AuditEntry;
use dlc_protocol::types::BlobId;

const SEND_TIMEOUT: Duration = Duration::from_secs(1);
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Each `reply` has room for one reply.
pub(crate) enum CoreRequest {
    /// A client's command.
    Request { request: Request, reply: Sender<Reply> },
    /// Tell all members.
    Audit(AuditEntry),
    /// This node's copy of the blob is corrupt or missing.
    Corrupt(BlobId),
    /// Uploaded blobs are synced to this disk. The reply is `Done`, once the core knows them.
    Stored { blobs: Vec<BlobId>, reply: Sender<Reply> },
}

/// Waits for the core's reply. Returns `None` if it does not come in time.
pub(crate) fn ask(
    core: &Sender<CoreRequest>,
    request: impl FnOnce(Sender<Reply>) -> CoreRequest,
) -> Option<Reply> {
    let (reply, replies) = bounded(1);
    core.send_timeout(request(reply), SEND_TIMEOUT).ok()?;
    replies.recv_timeout(REPLY_TIMEOUT).ok()
}
