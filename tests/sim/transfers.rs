//! The client side of `put` and `get`, as in `dlc`. A `put` drives the production [`Upload`] state
//! machine.
//!
//! A broken connection is an indeterminate failure: the put may still take effect. `history` checks
//! the results.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use dlc_messages::client::{ReadRequest, Refusal, Reply, Request, UploadRequest};
use dlc_messages::sdfs::LocatedVersion;
use dlc_sdfs::upload::{Upload, UploadOutput};
use dlc_transport::push::Targets;
use dlc_types::{BlobId, Digest, FileName, LocatedBlob, REPLICAS, Time, Version};
use test_checkers::history::{PutId, ReadId};

use crate::chain_replication::PushEvent;
use crate::clients::FileContent;
use crate::event_loop::Sim;
use crate::network::{HostId, SLOW_LINK_MICROS_PER_BYTE};
use crate::node_io::BlobPayload;

/// Maximum number of attempts to locate a file per `get`.
const LOCATE_ATTEMPTS: u32 = 3;
const LOCATE_BACKOFF: Duration = Duration::from_millis(500);

/// The stored files, or `None` if the put was refused.
pub type PutResult = Option<Vec<LocatedBlob>>;
pub type PutHandler = Box<dyn FnOnce(&mut Sim, PutResult)>;
/// Receives whether the get was answered.
type GetHandler = Box<dyn FnOnce(&mut Sim, bool)>;

/// Receives the blobs of the last commit request, and the upload's result.
type UploadHandler = Box<dyn FnOnce(&mut Sim, &[BlobId], Result<Reply, Refusal>)>;

struct RunningUpload {
    upload: Upload,
    host: HostId,
    files: Vec<FileContent>,
    /// The blobs of the last commit request.
    blobs: Vec<BlobId>,
    /// When the pending timer fires.
    timer: Option<Time>,
    done: Option<UploadHandler>,
}

/// An in-flight put whose result will be checked.
struct PendingPut {
    host: HostId,
    files: Vec<FileContent>,
    history: Vec<PutId>,
}

struct PendingGet {
    host: HostId,
    name: FileName,
    newest: u64,
    read: ReadId,
    /// Number of locate attempts so far.
    attempts: u32,
    done: GetHandler,
}

fn broken_connection() -> Reply {
    Reply::Refused(Refusal::Failed("the connection broke".into()))
}

impl Sim {
    /// Puts one or more files, and passes the result to `done`.
    pub fn put(&mut self, host: HostId, files: Vec<FileContent>, done: PutHandler) {
        let now = self.now;
        let history = files
            .iter()
            .map(|file| self.clients.histories.begin_put(now, &file.name, file.digest))
            .collect();
        let put = PendingPut { host, files: files.clone(), history };
        let on_done: UploadHandler =
            Box::new(move |sim, blobs, result| sim.end_put(put, blobs, result, done));
        self.upload(host, files, on_done);
    }

    fn upload(&mut self, host: HostId, files: Vec<FileContent>, done: UploadHandler) {
        let sizes = files.iter().map(|file| (file.name.clone(), file.bytes.len() as u64));
        let id = self.next_request_id();
        let upload = Upload::new(sizes.collect(), id);
        let running =
            RunningUpload { upload, host, files, blobs: Vec::new(), timer: None, done: Some(done) };
        self.drain_upload(&Rc::new(RefCell::new(running)));
    }

    fn drain_upload(&mut self, put: &Rc<RefCell<RunningUpload>>) {
        loop {
            let output = put.borrow_mut().upload.poll_output();
            let Some(output) = output else { break };
            self.handle_upload_output(put, output);
        }
        let due = put.borrow().upload.poll_timeout();
        let timer = put.borrow().timer;
        if let Some(due) = due.filter(|due| timer.is_none_or(|timer| *due < timer)) {
            put.borrow_mut().timer = Some(due);
            let put = put.clone();
            self.after(due.since(self.now), move |sim| {
                put.borrow_mut().timer = None;
                put.borrow_mut().upload.handle_timeout(sim.now);
                sim.drain_upload(&put);
            });
        }
    }

    fn handle_upload_output(&mut self, put: &Rc<RefCell<RunningUpload>>, output: UploadOutput) {
        let host = put.borrow().host;
        match output {
            UploadOutput::Request(request) => {
                if let Request::Change(_, commit) = &request {
                    let blobs = commit.uploads().iter().map(|file| file.blob.id);
                    put.borrow_mut().blobs = blobs.collect();
                }
                let put = put.clone();
                self.send_request(host, request, move |sim, reply| {
                    let reply = reply.unwrap_or_else(broken_connection);
                    put.borrow_mut().upload.handle_reply(sim.now, reply);
                    sim.drain_upload(&put);
                });
            }
            UploadOutput::Abort(blobs) => {
                self.send_request(host, UploadRequest::PutAbort(blobs), |_, _| ())
            }
            UploadOutput::Transfer(transfer) => {
                let payload = |(blob, index): &(BlobId, usize)| {
                    let file = &put.borrow().files[*index];
                    (*blob, file.bytes.clone(), file.digest)
                };
                let payloads: Vec<BlobPayload> = transfer.files.iter().map(payload).collect();
                let digests: Vec<Digest> = payloads.iter().map(|payload| payload.2).collect();
                let targets = transfer.targets.iter().map(|target| target.addr);
                let targets: Vec<SocketAddr> = targets.collect();
                let replica_count: usize = transfer.replica_count;
                let put = put.clone();
                let listener = move |sim: &mut Sim, event: PushEvent| {
                    if let PushEvent::Finished(acks) = event {
                        let upload = &mut put.borrow_mut().upload;
                        upload.handle_transfer(sim.now, &transfer, acks, &digests);
                        // Deferred, because this may be called from within `drain_upload`.
                        let put = put.clone();
                        sim.after(Duration::ZERO, move |sim| sim.drain_upload(&put));
                    }
                };
                let targets = Targets { addresses: &targets, replicas: replica_count };
                self.send_blobs(host, None, targets, payloads, Rc::new(listener));
            }
            UploadOutput::Done(result) => {
                let (done, blobs) = {
                    let mut put = put.borrow_mut();
                    (put.done.take(), std::mem::take(&mut put.blobs))
                };
                if let Some(done) = done {
                    done(self, &blobs, result);
                }
            }
        }
    }

    fn end_put(
        &mut self,
        put: PendingPut,
        blobs: &[BlobId],
        result: Result<Reply, Refusal>,
        done: PutHandler,
    ) {
        let now = self.now;
        let PendingPut { host, files, history } = put;
        let started = self.clients.histories.started_at(history[0]);
        // Allow for the data crossing a slow link once per replica. `scenarios` tests the cases in
        // which it must not.
        let bytes: u64 = files.iter().map(|file| file.bytes.len() as u64).sum();
        let is_slow = result.is_ok() && started < self.network.slow_until;
        let slow_link_delay =
            Duration::from_micros(REPLICAS as u64 * SLOW_LINK_MICROS_PER_BYTE * bytes)
                * is_slow.into();
        self.check_availability("put", host, started + slow_link_delay, result.is_ok());
        let versions = match result {
            Ok(Reply::Located(versions)) => versions,
            Ok(other) => {
                return self
                    .report_violation("P7", format!("unexpected reply to a put: {other:?}"));
            }
            Err(refusal) => {
                let is_definite =
                    matches!(refusal, Refusal::UnknownUpload | Refusal::TooFewReplicas { .. });
                // A put that never sent its commit cannot take effect either.
                if is_definite || blobs.is_empty() {
                    let histories = &mut self.clients.histories;
                    history.iter().for_each(|id| histories.fail_put(*id));
                }
                return done(self, None);
            }
        };
        self.trace.cluster_event(now, "put", || format!("{blobs:?} {versions:?}"));
        for (index, LocatedVersion { version, .. }) in versions.iter().enumerate() {
            let id = history[index];
            let blob = blobs[index];
            let histories = &mut self.clients.histories;
            let verdict = histories.end_put(id, now, *version, blob);
            self.check_ok("P4", verdict);
            self.check_put_durability(&files[index], blob, id);
        }
        let files = versions.into_iter().map(|located| located.file);
        done(self, Some(files.collect()));
    }

    /// Gets the `newest` most recent versions, and tells `done` whether the get was answered.
    pub fn get(
        &mut self,
        host: HostId,
        name: FileName,
        newest: u64,
        done: impl FnOnce(&mut Sim, bool) + 'static,
    ) {
        let read = self.clients.histories.begin_read(self.now, &name);
        let get = PendingGet { host, name, newest, read, attempts: 0, done: Box::new(done) };
        self.locate(get);
    }

    /// Locates the versions and reads them. Retries if one of them cannot be read from any replica.
    fn locate(&mut self, mut get: PendingGet) {
        get.attempts += 1;
        let host = get.host;
        let name = get.name.clone();
        let newest = get.newest;
        let request = ReadRequest::Locate { name, max_versions: newest };
        self.send_request(host, request, move |sim, reply| match reply {
            Some(Reply::Located(versions)) => {
                let files: Vec<LocatedBlob> =
                    versions.iter().map(|located| located.file.clone()).collect();
                let (elapsed, found) = sim.read_blobs(host, &files);
                let is_complete = found.iter().all(Option::is_some);
                sim.after(elapsed, move |sim| {
                    if is_complete {
                        sim.end_get(get, &versions);
                    } else if get.attempts < LOCATE_ATTEMPTS {
                        sim.after(LOCATE_BACKOFF, move |sim| sim.locate(get));
                    } else {
                        (get.done)(sim, false);
                    }
                });
            }
            Some(Reply::Refused(Refusal::NotFound(_))) => {
                let histories = &mut sim.clients.histories;
                let verdict = histories.end_read_not_found(get.read, sim.now);
                sim.check_ok("P4", verdict);
                (get.done)(sim, true);
            }
            reply => (get.done)(sim, matches!(reply, Some(Reply::LocatedJob(_)))),
        });
    }

    fn end_get(&mut self, get: PendingGet, versions: &[LocatedVersion]) {
        let now = self.now;
        let newest = get.newest;
        let numbers: Vec<Version> = versions.iter().map(|located| located.version).collect();
        let is_gapless = numbers.windows(2).all(|pair| pair[0].0 == pair[1].0 + 1);
        if versions.is_empty() || versions.len() as u64 > newest || !is_gapless {
            let message = format!("a get of the newest {newest} versions returned {numbers:?}");
            return self.report_violation("P4", message);
        }
        for (index, LocatedVersion { version, file: located }) in versions.iter().enumerate() {
            let version = *version;
            let digest = located.blob.digest;
            let histories = &mut self.clients.histories;
            let verdict = histories.add_read(get.read, now, version, digest, index == 0);
            self.check_ok("P4", verdict);
        }
        (get.done)(self, true);
    }
}
