//! A node's request handlers, which run on the `connection-N` threads.
//!
//! A connection carries peer messages, one membership request, client requests, or blob transfers.
//! An upload is acknowledged only after it is synced to disk and recorded by the state machine.
//! These threads dial other nodes only to forward an upload along its replication chain, and to
//! relay for clients that can reach no other node.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::thread::Builder;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dlc_messages::client::{
    BLOB_SHARDS, ConnectionRequest, EventTopic, NodeRequest, PUT_FILES_MAX, Refusal, Reply,
    Request, UploadRequest, Verified,
};
use dlc_messages::peer::{AuditEntry, BlobHeader, BlobReply, BlobRequest, PeerMessage, Purpose};
use dlc_messages::{
    CHUNK_MAX, Counter, Frame, WireError, frame_size, read_frame, read_message, write_chunk,
    write_message,
};
use dlc_node::io::NodeEvent;
use dlc_storage::Writable;
use dlc_transport::push::{PushEvent, STALL_TIMEOUT, Targets, push};
use dlc_transport::{CONNECT_TIMEOUT, Dialer, connect};
use dlc_types::{Blob, BlobId, ServerId, decode, is_shorter};

use crate::disk::{BlobBatch, BlobStore};
use crate::driver_request::{DriverRequest, call_driver};
use crate::net::bandwidth;
use crate::net::connections::{Connection, Service, call_membership, send_reply};
use crate::ping_handle::{PingCommand, PingHandle};
use crate::shared::Shared;
use crate::storage::incoming::{ActiveUploads, IncomingUpload, StoreError};
use crate::storage::scrub::Scrubber;
use crate::thumbnails::Thumbnails;
use crate::worker::local_models::LocalModels;
use crate::{audit, parts};

/// A connection for file transfers is closed after this long without a request, because the other
/// side keeps idle connections indefinitely. Connections for client requests have no such limit: a
/// client may be silent for as long as its job takes.
const BLOBS_IDLE_MAX: Duration = Duration::from_secs(10);
/// Maximum number of downstream nodes in an upload request.
const TARGETS_MAX: usize = 8;
/// Interval of the keepalives sent to an uploader while downstream nodes have not responded.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(250);
const _: () = assert!(is_shorter(KEEPALIVE_INTERVAL.saturating_mul(3), STALL_TIMEOUT));
/// How long a connection's thread waits for room in a queue to the node's state machine.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval of the progress reports sent to `fsck`.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How often a connection that is waiting for the state machine checks for a client disconnect.
const CLIENT_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// State shared by all connections of a node.
pub(crate) struct NodeService {
    pub(crate) shared: Arc<Shared>,
    pub(crate) ping: PingHandle,
    pub(crate) messages: Sender<NodeEvent>,
    pub(crate) driver_requests: Sender<DriverRequest>,
    pub(crate) blobs: Arc<BlobStore>,
    pub(crate) uploads: Arc<ActiveUploads>,
    /// Whether the node serves a single command, which runs as the same user.
    pub(crate) is_temporary: bool,
    pub(crate) scrubber: Scrubber,
    pub(crate) models: LocalModels,
    pub(crate) writable: Writable,
    pub(crate) thumbnails: Thumbnails,
}

impl Service for NodeService {
    fn serve(&self, connection: &mut Connection, purpose: Purpose) -> Result<(), WireError> {
        match purpose {
            Purpose::Peer { cluster, from, to } => {
                let local_cluster = *self.shared.cluster.read();
                if local_cluster != Some(cluster) || to != self.shared.me {
                    self.shared.counters.increment(Counter::PeersRefused);
                    log::debug!(
                        "refused connection from {from:?}: it is addressed to {to:?} in cluster \
                         {cluster:?}"
                    );
                    return Ok(());
                }
                self.serve_peer(connection, from)
            }
            Purpose::Membership => match call_membership(connection, &self.ping)? {
                Some(reply) => send_reply(connection, &reply),
                None => Ok(()),
            },
            Purpose::Client => self.serve_client(connection),
            Purpose::Blobs | Purpose::MemberBlobs => self.serve_blobs(connection),
            Purpose::Relay(addr) => self.relay(connection, addr),
        }
    }
}

impl NodeService {
    fn serve_peer(&self, connection: &mut Connection, from: ServerId) -> Result<(), WireError> {
        while connection.channel.wait_readable(None)? {
            let message: PeerMessage = match read_frame(&mut connection.channel)? {
                Frame::Message(bytes) => match decode(&bytes) {
                    Ok(PeerMessage::Audit(entry)) => {
                        self.shared.history.record(
                            entry.at,
                            &entry.node,
                            EventTopic::Audit,
                            &entry,
                        );
                        continue;
                    }
                    Ok(message) => message,
                    // The whole frame was consumed, so the stream is still in sync.
                    Err(error) => {
                        self.shared.counters.increment(Counter::MessagesBad);
                        log::warn!("message from {} dropped: {error}", from.node);
                        continue;
                    }
                },
                Frame::Chunk(_) => {
                    self.shared.counters.increment(Counter::MessagesBad);
                    continue;
                }
            };
            let from = from.clone();
            let mut input = NodeEvent::Message { from, message };
            while let Err(error) = self.messages.send_timeout(input, SEND_TIMEOUT) {
                if self.shared.supervisor.is_stopping() || error.is_disconnected() {
                    return Ok(());
                }
                input = error.into_inner();
            }
        }
        Ok(())
    }

    /// Serves a client until it disconnects, then aborts its unfinished uploads, which no other
    /// client can commit.
    fn serve_client(&self, connection: &mut Connection) -> Result<(), WireError> {
        let mut open_uploads = BTreeSet::new();
        let result = self.serve_requests(connection, &mut open_uploads);
        let open_uploads: Vec<BlobId> = open_uploads.into_iter().collect();
        for blobs in open_uploads.chunks(PUT_FILES_MAX) {
            let request = UploadRequest::PutAbort(blobs.to_vec()).into();
            // Best effort: nobody waits for the reply. A commit in progress is not aborted.
            let (reply, _) = bounded(1);
            let _ = self.driver_requests.send_timeout(
                DriverRequest::Request { request: Box::new(request), reply },
                SEND_TIMEOUT,
            );
        }
        result
    }

    fn serve_requests(
        &self,
        connection: &mut Connection,
        open_uploads: &mut BTreeSet<BlobId>,
    ) -> Result<(), WireError> {
        let mut leave_requested = false;
        while connection.channel.wait_readable(None)? {
            let request: Request = read_message(&mut connection.channel)?;
            // A client repeats `leave` until the node has left, so only the first is audited.
            let is_leave = matches!(request, Request::Node(NodeRequest::Leave));
            let is_repeated_leave = is_leave && leave_requested;
            leave_requested |= is_leave;
            if !is_repeated_leave {
                self.audit_request(connection.from, &request);
            }
            let finished_uploads = request.ended_uploads();
            let Some(reply) = self.dispatch(Some(connection), request)? else {
                return Ok(());
            };
            match &reply {
                Reply::Placements(placements) => {
                    open_uploads.extend(placements.iter().map(|placement| placement.blob))
                }
                Reply::Located(_) | Reply::Done => {
                    open_uploads.retain(|blob| !finished_uploads.contains(blob));
                }
                _ => {}
            }
            self.shared.counters.add(Counter::ReplyBytesSent, frame_size(&reply) as u64);
            send_reply(connection, &reply)?;
        }
        Ok(())
    }

    /// Handles a request from an in-process client.
    pub(crate) fn handle(&self, request: Request) -> Reply {
        self.audit_request(*self.shared.advertised_addr.read(), &request);
        let reply = self.dispatch(None, request).ok().flatten();
        reply.unwrap_or(Reply::Refused(Refusal::Stopping))
    }

    /// If `request` stops, deletes or replaces something, records it in the event history and
    /// broadcasts it to the other members.
    fn audit_request(&self, client: SocketAddr, request: &Request) {
        if let Some(request) = audit::describe(request) {
            let at = self.shared.clock.wall();
            let node = self.shared.me.node.clone();
            let entry = AuditEntry { at, client, node, request };
            self.shared.history.record(at, &entry.node, EventTopic::Audit, &entry);
            // Best effort: the entry is in the local history either way.
            let _ = self.driver_requests.try_send(DriverRequest::Audit(entry));
        }
    }

    /// Handles one request. `connection` is `None` for an in-process client. Returns `None` if the
    /// client disconnects before the reply is ready.
    fn dispatch(
        &self,
        connection: Option<&mut Connection>,
        request: Request,
    ) -> Result<Option<Reply>, WireError> {
        let Request::Connection(request) = request else {
            return Ok(self.call_state_machine(connection.as_deref(), request));
        };
        Ok(Some(match request {
            ConnectionRequest::Stats => self.stats(),
            ConnectionRequest::Why { node, filter } => {
                Reply::Events(self.shared.history.events(node.as_deref(), filter))
            }
            ConnectionRequest::LocalModels => self.models.list(),
            ConnectionRequest::ListShard(shard) => self.survey(shard),
            ConnectionRequest::Verify => self.verify(connection)?,
            ConnectionRequest::ReadLocalModel { file, offset } => self.models.read(&file, offset),
            ConnectionRequest::DescribeLocalWeights(file) => self.models.describe(&file),
            ConnectionRequest::BorrowFile { blob, holder, path } => {
                self.borrow_file(blob, &holder, path.as_ref())
            }
            ConnectionRequest::Thumbnail { location, image, side } => {
                self.thumbnails.make(location, image, side)
            }
            ConnectionRequest::Dashboard => self.dashboard(),
            ConnectionRequest::TableCommits(root) => parts::reading::commits(&self.writable, &root),
            ConnectionRequest::ListParts(root) => parts::reading::list(&self.writable, &root),
            ConnectionRequest::ReadPart { root, name, offset } => {
                parts::reading::read(&self.writable, &root, name, offset)
            }
        }))
    }

    fn borrow_file(&self, blob: Blob, holder: &ServerId, path: &Path) -> Reply {
        if !self.is_temporary || *holder != self.shared.me {
            return Reply::Refused(Refusal::ProtocolViolation);
        }
        let blobs = vec![blob.id];
        if let Err(error) = self.blobs.borrow(blob, path) {
            return Reply::Refused(Refusal::Failed(error.to_string()));
        }
        match call_driver(&self.driver_requests, |reply| DriverRequest::Stored { blobs, reply }) {
            Some(_) => Reply::Done,
            None => Reply::Refused(Refusal::Busy),
        }
    }

    fn dashboard(&self) -> Reply {
        let reason = "this node has no web server: restart it without `--http off`, or use another \
                      node";
        let address = self.shared.dashboard.get().cloned();
        address.map_or(Reply::Refused(Refusal::Failed(reason.into())), Reply::Dashboard)
    }

    fn stats(&self) -> Reply {
        // On a timeout, the membership counters keep their previous values.
        self.ping.call(|reply| PingCommand::PublishStats { reply });
        Reply::Stats(self.shared.counters.snapshot())
    }

    /// Lists the stored replicas in one subdirectory (`shard`) of the blob store.
    fn survey(&self, shard: u8) -> Reply {
        Reply::ShardBlobs(self.shared.me.clone(), self.blobs.survey(shard))
    }

    /// Verifies all local replicas for `fsck`, streaming progress to the client.
    fn verify(&self, mut connection: Option<&mut Connection>) -> Result<Reply, WireError> {
        let mut verified = Verified::default();
        let clock = self.shared.clock;
        let mut last_progress = clock.now();
        for shard in 0..BLOB_SHARDS {
            let Some(listing) = self.scrubber.shard_replicas(shard as u8) else {
                return Ok(Reply::Refused(Refusal::Busy));
            };
            verified.orphaned += listing.orphaned;
            for (blob, bytes) in listing.replicas {
                // The scrubber reports a lost replica to the state machine.
                let _ = self.scrubber.verify(blob, |_| {
                    self.shared.fail_if_stopping()?;
                    if let Some(connection) = &mut connection
                        && last_progress + PROGRESS_INTERVAL <= clock.now()
                    {
                        last_progress = clock.now();
                        send_reply(connection, &Reply::Verifying(shard.into()))?;
                    }
                    Ok::<(), WireError>(())
                })?;
                verified.replicas += 1;
                verified.bytes += bytes;
            }
        }
        Ok(Reply::Verified(verified))
    }

    /// Blocks for the state machine's reply. Returns `None` if the client disconnects first.
    fn call_state_machine(
        &self,
        connection: Option<&Connection>,
        request: Request,
    ) -> Option<Reply> {
        let (reply, replies) = bounded(1);
        let request = DriverRequest::Request { request: Box::new(request), reply };
        if let Err(error) = self.driver_requests.send_timeout(request, SEND_TIMEOUT) {
            self.shared.counters.increment(Counter::RequestsRefused);
            let refusal = if error.is_timeout() { Refusal::Busy } else { Refusal::Stopping };
            return Some(Reply::Refused(refusal));
        }
        loop {
            match replies.recv_timeout(CLIENT_CHECK_INTERVAL) {
                Ok(reply) => return Some(reply),
                Err(RecvTimeoutError::Disconnected) => {
                    return Some(Reply::Refused(Refusal::Stopping));
                }
                // During shutdown this process closes the read half itself. That is not a client
                // disconnect, and the reply may still arrive.
                Err(RecvTimeoutError::Timeout) => {
                    if !self.shared.supervisor.is_stopping()
                        && connection.is_some_and(|connection| connection.channel.is_closed())
                    {
                        return None;
                    }
                }
            }
        }
    }

    /// Proxies a client's connection to the member at `addr`.
    fn relay(&self, connection: &mut Connection, addr: SocketAddr) -> Result<(), WireError> {
        let members = self.call_state_machine(Some(connection), NodeRequest::Members.into());
        let Some(Reply::Members(members)) = members else { return Ok(()) };
        // Relay only to members, so that this node is not a proxy to arbitrary addresses.
        if !members.iter().any(|member| member.addr == addr) {
            return Ok(());
        }
        let upstream = connect(addr, CONNECT_TIMEOUT)?;
        log::debug!("relaying {} to {addr}", connection.from);
        send_reply(connection, &())?;
        let client = connection.channel.stream().clone();
        client.set_read_timeout(None)?;
        // The stream is encrypted end to end. Either side may close it.
        let pipe = |mut from: &TcpStream, mut to: &TcpStream, how| {
            let _ = std::io::copy(&mut from, &mut to);
            let _ = to.shutdown(how);
        };
        std::thread::scope(|scope| {
            let to_upstream = || pipe(&client, &upstream, Shutdown::Both);
            Builder::new().spawn_scoped(scope, to_upstream)?;
            pipe(&upstream, &client, Shutdown::Write);
            Ok(())
        })
    }

    fn serve_blobs(&self, connection: &mut Connection) -> Result<(), WireError> {
        while connection.channel.wait_readable(Some(BLOBS_IDLE_MAX))? {
            match read_message(&mut connection.channel)? {
                BlobRequest::Store { blobs, downstream, replicas } => {
                    let downstream = Targets { addresses: &downstream, replicas: replicas.into() };
                    return self.store_upload(connection, &blobs, downstream);
                }
                BlobRequest::Read(blobs) if blobs.len() <= PUT_FILES_MAX => {
                    for blob in blobs {
                        self.send_blob(connection, blob)?;
                    }
                    connection.channel.flush()?;
                }
                BlobRequest::Check(blobs) if blobs.len() <= PUT_FILES_MAX => {
                    self.verify_replicas(&blobs)?
                }
                // A reader on a slow link disconnects early, which is not an error.
                BlobRequest::BandwidthTest => {
                    return bandwidth::send_sample(&mut connection.channel).or(Ok(()));
                }
                BlobRequest::Read(_) | BlobRequest::Check(_) => {
                    return Err(too_many_files());
                }
            }
        }
        Ok(())
    }

    /// Verifies replicas after a reader has reported a digest mismatch.
    fn verify_replicas(&self, blobs: &[BlobId]) -> Result<(), WireError> {
        for blob in blobs {
            // The scrubber reports a lost replica to the state machine.
            let _ = self.scrubber.verify(*blob, |_| self.shared.fail_if_stopping())?;
        }
        Ok(())
    }

    /// Stores an upload and forwards it to the `downstream` nodes (chain replication). The
    /// sender receives one acknowledgement per node.
    fn store_upload(
        &self,
        connection: &mut Connection,
        headers: &[BlobHeader],
        downstream: Targets,
    ) -> Result<(), WireError> {
        check_upload_limits(headers, downstream)?;
        let incoming = IncomingUpload::new(&self.blobs, headers);
        let (acks, ack_receiver) = bounded(TARGETS_MAX + 1);
        std::thread::scope(|scope| {
            // Dropping this guard stops the `forward` thread.
            let close_guard = incoming.close_on_drop();
            let named_thread = |name: &str| Builder::new().name(name.into());
            if downstream.replicas > 0 {
                let acks = acks.clone();
                let incoming = &incoming;
                let forward = move || self.forward(incoming, headers, downstream, &acks);
                named_thread("forward").spawn_scoped(scope, forward)?;
            }
            let stream = connection.channel.stream().clone();
            // The permit registers this upload, so that a retry of the same blobs can abort it.
            let permit = self.uploads.begin(headers, stream);
            let stored = incoming.store(&mut connection.channel);
            drop(permit);
            match stored {
                Err(StoreError::Wire(error)) => return Err(error),
                Err(error) => {
                    drop(close_guard);
                    return self.reject_upload(connection, &error);
                }
                Ok(batch) => {
                    let sync = move || {
                        let stored = self.commit_upload(batch, headers);
                        let _ = acks.send(BlobReply::for_hop(0, stored));
                    };
                    named_thread("sync").spawn_scoped(scope, sync)?;
                }
            }
            relay_acks(connection, &ack_receiver)
        })
    }

    /// Streams an upload to the downstream nodes as it arrives, and sends their results to `acks`.
    fn forward(
        &self,
        incoming: &IncomingUpload,
        headers: &[BlobHeader],
        targets: Targets,
        acks: &Sender<BlobReply>,
    ) {
        let mut on_event = |event| {
            if let PushEvent::Reply(index, result) = event {
                // Hop 0 of the chain is this node, so the downstream nodes count from 1.
                let _ = acks.send(BlobReply::for_hop(index as u8 + 1, result));
            }
            !incoming.is_closed()
        };
        let dialer = Dialer::for_member(self.shared.keyring.clone());
        // The push fails only if the upload is incomplete. The sender then contacts the downstream
        // nodes itself.
        let _ = push(&dialer, headers, targets, incoming, &mut on_event);
    }

    /// Makes the blobs durable and registers them with the state machine, which would otherwise
    /// garbage-collect them.
    fn commit_upload(&self, batch: BlobBatch, headers: &[BlobHeader]) -> Result<(), StoreError> {
        if let Err(error) = batch.commit() {
            self.shared.counters.increment(Counter::UploadsRefused);
            log::error!("cannot commit an upload to disk: {error}");
            return Err(error.into());
        }
        let blobs = headers.iter().map(|header| header.blob).collect();
        let bytes = headers.iter().map(|header| header.bytes).sum();
        self.shared.counters.add(Counter::BlobBytesStored, bytes);
        let recorded =
            call_driver(&self.driver_requests, |reply| DriverRequest::Stored { blobs, reply });
        recorded.map(drop).ok_or(StoreError::NotRecorded)
    }

    /// Rejects an upload and tells the sender why.
    fn reject_upload(
        &self,
        connection: &mut Connection,
        error: &StoreError,
    ) -> Result<(), WireError> {
        self.shared.counters.increment(Counter::UploadsRefused);
        log::error!("upload from {} failed: {error}", connection.from);
        send_reply(connection, &BlobReply::for_hop(0, Err(error)))?;
        // Drain the bytes in flight, or the sender never gets to read the reason.
        let mut stream = &**connection.channel.stream();
        stream.shutdown(Shutdown::Write)?;
        Ok(std::io::copy(&mut stream, &mut std::io::sink()).map(drop)?)
    }

    /// Sends a blob without verifying it. The reader checks the digest, and requests a check of the
    /// replica on a mismatch.
    ///
    /// A read error in mid-transfer is returned, because closing the connection is the only way to
    /// tell the reader that the remaining bytes will not come.
    fn send_blob(&self, connection: &mut Connection, blob: BlobId) -> Result<(), WireError> {
        let mut reader = match self.blobs.open_unchecked(blob) {
            Ok(reader) => reader,
            Err(error) => {
                let error = self.scrubber.report_if_lost(blob, error);
                let refused = BlobReply::Refused(error.to_string());
                return write_message(&mut connection.channel, &refused);
            }
        };
        write_message(&mut connection.channel, &BlobReply::Sending(reader.remaining()))?;
        self.shared.counters.add(Counter::BlobBytesRead, reader.remaining());
        let mut buffer = vec![0; CHUNK_MAX.min(reader.remaining() as usize)];
        while reader.remaining() > 0 {
            match reader.read(&mut buffer) {
                Ok(count) => write_chunk(&mut connection.channel, &buffer[..count])?,
                Err(error) => {
                    let error = self.scrubber.report_if_lost(blob, error);
                    return Err(std::io::Error::other(error).into());
                }
            }
        }
        Ok(())
    }
}

/// Relays the local and downstream acknowledgements of an upload to its sender.
fn relay_acks(
    connection: &mut Connection,
    ack_receiver: &Receiver<BlobReply>,
) -> Result<(), WireError> {
    let mut local_ack_sent = false;
    loop {
        match ack_receiver.recv_timeout(KEEPALIVE_INTERVAL) {
            Ok(reply) => {
                local_ack_sent |= matches!(
                    reply,
                    BlobReply::Stored { hop: 0 } | BlobReply::NotStored { hop: 0, .. }
                );
                send_reply(connection, &reply)?;
            }
            // No keepalives before the local sync is done, so that a hung disk causes a timeout.
            Err(RecvTimeoutError::Timeout) if !local_ack_sent => {}
            Err(RecvTimeoutError::Timeout) => send_reply(connection, &BlobReply::Waiting)?,
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
    }
}

fn check_upload_limits(headers: &[BlobHeader], downstream: Targets) -> Result<(), WireError> {
    if headers.len() > PUT_FILES_MAX {
        return Err(too_many_files());
    }
    if downstream.addresses.len() > TARGETS_MAX {
        let problem = format!("an upload names more than {TARGETS_MAX} downstream nodes");
        return Err(WireError::Malformed(problem));
    }
    if headers.iter().map(|header| header.bytes).try_fold(0, u64::checked_add).is_none() {
        return Err(WireError::Malformed("the total size of an upload overflows 64 bits".into()));
    }
    Ok(())
}

fn too_many_files() -> WireError {
    WireError::Malformed(format!(
        "a request names more than {PUT_FILES_MAX} files: split it into several requests"
    ))
}
