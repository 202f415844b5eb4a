//! Requests and notifications from other threads to the `node` thread.

use std::time::Duration;

use crossbeam_channel::{Sender, bounded};
use dlc_messages::client::{Reply, Request};
use dlc_messages::peer::AuditEntry;
use dlc_types::BlobId;

const SEND_TIMEOUT: Duration = Duration::from_secs(1);
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// A request to the node driver. Each `reply` channel has capacity 1.
pub(crate) enum DriverRequest {
    /// A client request.
    Request { request: Box<Request>, reply: Sender<Reply> },
    /// Tells all members about a client request that stops, deletes or replaces something.
    Audit(AuditEntry),
    /// The local replica of this blob is corrupt or missing.
    Corrupt(BlobId),
    /// Uploaded blobs are durable. The reply is `Done` once the state machine has recorded them.
    Stored { blobs: Vec<BlobId>, reply: Sender<Reply> },
}

/// Sends a request and blocks for the reply. Returns `None` on timeout or shutdown.
pub(crate) fn call_driver(
    driver: &Sender<DriverRequest>,
    make_request: impl FnOnce(Sender<Reply>) -> DriverRequest,
) -> Option<Reply> {
    let (reply, replies) = bounded(1);
    driver.send_timeout(make_request(reply), SEND_TIMEOUT).ok()?;
    replies.recv_timeout(REPLY_TIMEOUT).ok()
}
