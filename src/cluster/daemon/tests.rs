//! Tests of individual threads, with real files, sockets and channels. Whole processes are tested
//! in `tests/loopback.rs`.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use crossbeam_channel::{Receiver, Sender, bounded};
use dlc_image::InputImage;
use dlc_messages::model::ModelFiles;
use dlc_messages::peer::{Hello, PeerMessage, Purpose};
use dlc_messages::raft::{Entry, Payload};
use dlc_messages::read_message;
use dlc_messages::scheduler::AssignmentId;
use dlc_messages::scheduler::leases::InputRef;
use dlc_messages::scheduler::task::{Prefetch, Task, TaskInput, TaskResult};
use dlc_model::backend::{Backend, BackendError, BackendLoader, Backends, Placement};
use dlc_model::manifest::Manifest;
use dlc_model::postprocess::classification;
use dlc_model::tensor::{NamedTensors, PROBABILITIES, Tensor};
use dlc_model::weights::{WeightsCache, WeightsFile};
use dlc_node::io::NodeEvent;
use dlc_predictor::LoadedModel;
use dlc_raft::{LogWrite, Snapshot};
use dlc_transport::bind;
use dlc_transport::secure::{Key, Keyring};
use dlc_types::input_result::InputFailure;
use dlc_types::job::{Decoding, OutputSpec};
use dlc_types::model::ModelKey;
use dlc_types::model::precision::Precision;
use dlc_types::{
    Blob, BlobId, ClusterId, Digest, FileName, Health, Incarnation, Index, JobId, LocatedBlob,
    Member, MemberState, NodeId, ServerId, StorageId, Term, Time, WallTime,
};
use test_support::accept;

use super::driver_request::DriverRequest;
use super::ping_handle::{PingCommand, PingHandle};
use super::storage::reader::ReplicaReader;
use super::storage::scrub::Scrubber;
use super::storage::writers::DiskCommand;
use super::worker::in_place::InPlaceReader;
use super::worker::infer::{InferenceTask, Work};
use super::worker::load::{LoadCommand, LoadThread, ModelCache};
use super::worker::local_models::LocalModels;
use super::worker::preprocess::{AssignedTask, PreprocessThread};
use super::*;
use crate::clock::Clock;
use crate::config::{NameSource, NodeArguments};
use crate::disk::tests::small_disk;
use crate::disk::{BlobStore, DataDirectory, FREE_BYTES_MIN, Journal, Users};
use crate::net::peers;
use crate::shared::Shared;
use crate::storage::{fetch, writers};
use crate::supervisor::ThreadSupervisor;
use crate::worker::infer;

const TIMEOUT: Duration = test_support::TIMEOUT;

fn server_id(name: &str) -> ServerId {
    ServerId { node: NodeId::new(name).expect("a valid name"), storage: StorageId(7) }
}

fn shared(name: &str) -> (Arc<Shared>, Receiver<ExitReason>) {
    let addr = ([127, 0, 0, 1], 1).into();
    Shared::new(server_id(name), addr, Some(ClusterId(1)), keyring())
}

fn blob(counter: u64) -> BlobId {
    let term = Term(2);
    BlobId { term, counter }
}

fn store(blobs: &BlobStore, counter: u64, content: &[u8]) {
    let name = FileName::new("f").expect("a valid name");
    let length = content.len() as u64;
    let mut writer = blobs.create(blob(counter), &name, length).expect("enough space");
    writer.write(content).expect("written");
    writer.finish().expect("stored");
}

struct Holder {
    node: Daemon,
    _directory: tempfile::TempDir,
}

/// Starts a node that holds these blobs.
fn holder(contents: &[(u64, Vec<u8>)]) -> Holder {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let name = NodeId::new("holder").expect("a valid name");
    drop(
        DataDirectory::open(dir.path(), &name, NameSource::Argument, StorageId(9), Users::Any)
            .expect("opened"),
    );
    let (blobs, _) = BlobStore::open(dir.path()).expect("opened");
    for (counter, content) in contents {
        store(&blobs, *counter, content);
    }
    let node = start_node("holder", dir.path()).expect("started");
    Holder { node, _directory: dir }
}

fn keyring() -> Keyring {
    Keyring::new(Path::new("test"), vec![Key::new([1; 32])])
}

/// Starts a node that does not join a cluster.
fn start_node(name: &str, dir: &Path) -> Result<Daemon, StartError> {
    let mut arguments = NodeArguments::parse_from(["node", "--scrub=0", "--name", name]);
    arguments.data_dir = Some(dir.into());
    let bound = bind(([127, 0, 0, 1], 0).into()).expect("bound");
    let loader = Box::new(BrightnessLoader::default());
    let directory = open_directory(&mut arguments, &bound)?;
    start(&arguments, directory, keyring(), bound, loader, Default::default())
}

fn member(name: &str, addr: SocketAddr) -> Member {
    let ServerId { node, storage } = server_id(name);
    Member {
        node,
        storage,
        incarnation: Incarnation(1),
        addr,
        joined: WallTime(0),
        state: MemberState::Alive,
        health: Health::default(),
        is_worker: false,
    }
}

/// An address where nothing listens. Port 1 is never assigned as an ephemeral port.
fn unused_address() -> SocketAddr {
    ([127, 0, 0, 1], 1).into()
}

fn located(counter: u64, content: &[u8], holders: Vec<Member>) -> LocatedBlob {
    LocatedBlob {
        blob: Blob {
            id: blob(counter),
            name: FileName::new("f").expect("a valid name"),
            bytes: content.len() as u64,
            digest: Digest::of(content),
        },
        holders,
    }
}

/// Loads stub models that classify images as dark or bright, and counts the loads.
#[derive(Default)]
struct BrightnessLoader(Arc<AtomicUsize>);

pub(crate) fn loaded_model() -> LoadedModel {
    LoadedModel::new(Backends::only(Arc::new(BrightnessBackend(4))), manifest(), Precision::Full)
}

impl BackendLoader for BrightnessLoader {
    fn load(
        &mut self,
        manifest: &mut Manifest,
        weights: &WeightsFile,
        _: Precision,
    ) -> Result<Backends, BackendError> {
        self.0.fetch_add(1, Ordering::SeqCst);
        match &weights.map().expect("mapped")[..] {
            b"weights" => Ok(Backends::only(Arc::new(BrightnessBackend(manifest.input.len())))),
            _ => Err(BackendError::Rejected("invalid weights".into())),
        }
    }

    fn has_room_for(&self, _: u64) -> bool {
        true
    }

    fn parallelism(&self) -> u16 {
        1
    }
}

/// The stub backend panics on an image of this brightness.
const PANICKING_BRIGHTNESS: u8 = 115;

/// A stub backend. The field is the length of one input tensor.
pub(crate) struct BrightnessBackend(pub(crate) usize);

impl Backend for BrightnessBackend {
    fn run(
        &self,
        images: &[InputImage],
        outputs: &[&str],
    ) -> Result<Vec<NamedTensors>, BackendError> {
        assert_eq!(outputs, [PROBABILITIES], "the stub model has no embeddings");
        assert!(
            images
                .iter()
                .all(|image| (image.layout.height * image.layout.width) as usize == self.0)
        );
        // A grey image yields NaN.
        let probabilities = |input: &InputImage| match f32::from(input.bytes[0]) / 255.0 {
            0.2..0.4 => vec![f32::NAN, 0.5],
            0.4..0.5 => panic!("the stub model has a bug"),
            0.5.. => vec![0.25, 0.75],
            _ => vec![0.75, 0.25],
        };
        let output = |values| NamedTensors::from([(PROBABILITIES.into(), Tensor::vector(values))]);
        Ok(images.iter().map(probabilities).map(output).collect())
    }

    fn placement(&self) -> &Placement {
        static PLACEMENT: Placement =
            Placement { runners: 1, batch_size: 2, is_on_gpu: false, description: String::new() };
        &PLACEMENT
    }
}

#[test]
fn fetch_uses_the_first_source_with_a_matching_digest() {
    let contents: Vec<(u64, Vec<u8>)> = [(1, 10), (2, 0), (3, 2_000_000), (4, 700)]
        .map(|(counter, length)| (counter, vec![counter as u8; length]))
        .into();
    let good = holder(&contents);
    // The same ids with different content, which must be rejected.
    let wrong: Vec<(u64, Vec<u8>)> =
        contents.iter().map(|(counter, content)| (*counter, vec![99; content.len()])).collect();
    let bad = holder(&wrong);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (blobs, _) = BlobStore::open(dir.path()).expect("opened");
    let blobs = Arc::new(blobs);
    let (shared, _exit_reasons) = shared("me");
    let sources = vec![
        member("dead", unused_address()),
        member("bad", bad.node.addr()),
        member("good", good.node.addr()),
        member("me", unused_address()),
    ];
    let mut request: Vec<LocatedBlob> = contents
        .iter()
        .map(|(counter, content)| located(*counter, content, sources.clone()))
        .collect();
    let mut huge = located(5, b"no disk has room for it", sources);
    huge.blob.bytes = 1 << 50;
    request.push(huge);
    request.push(located(6, b"no sources", vec![]));
    let (requests, request_queue) = bounded(1);
    let (results, done) = bounded(1);
    requests.send(request).expect("sent");
    drop(requests);
    fetch::run(request_queue, blobs.clone(), &LocalModels(dir.path().into()), shared, 100, results);
    let Ok(NodeEvent::Fetched(fetched)) = done.recv() else {
        panic!("no report");
    };
    let expected = [(1, true), (2, true), (3, true), (4, true), (5, false), (6, false)];
    assert_eq!(fetched, expected.map(|(counter, ok)| (blob(counter), ok)));
    for (counter, content) in contents {
        assert_eq!(blobs.read(blob(counter)).expect("stored"), content);
    }
    assert!(blobs.read(blob(5)).is_err());
    let incoming = std::fs::read_dir(dir.path().join("incoming")).expect("listed");
    assert_eq!(incoming.count(), 0);
}

#[test]
fn a_repair_during_inference_also_pauses_for_its_work_after_the_last_chunk() {
    const WORK: Duration = Duration::from_millis(100);
    // The percentage of the time for which a repair may work during inference.
    const DUTY_CYCLE: u32 = 10;
    let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
    let source = member("slow", listener.local_addr().expect("bound"));
    // This holder sends nothing. Waiting for it simulates work that no chunk follows, such as
    // committing small files to disk.
    let holder = std::thread::spawn(move || {
        let _connection = listener.accept().expect("accepted");
        std::thread::sleep(WORK);
    });
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (blobs, _) = BlobStore::open(dir.path()).expect("opened");
    let (shared, _exit_reasons) = shared("me");
    shared.inference.begin_batch();
    let (requests, request_queue) = bounded(1);
    let (results, _done) = bounded(1);
    requests.send(vec![located(1, b"content", vec![source])]).expect("sent");
    drop(requests);

    let started = Instant::now();
    let models = LocalModels(dir.path().into());
    fetch::run(request_queue, Arc::new(blobs), &models, shared, DUTY_CYCLE, results);
    assert!(started.elapsed() >= WORK * 100 / DUTY_CYCLE);
    holder.join().expect("no panic");
}

/// A 2 x 2 grey PNG of one brightness.
pub(crate) fn png(brightness: u8) -> Vec<u8> {
    let mut bytes = std::io::Cursor::new(Vec::new());
    image::GrayImage::from_pixel(2, 2, image::Luma([brightness]))
        .write_to(&mut bytes, image::ImageFormat::Png)
        .expect("encoded");
    bytes.into_inner()
}

const MANIFEST: &str = r#"
name = "m"
architecture = "onnx"
weights = "m.onnx"
input = { channels = 1, height = 2, width = 2 }
mean = [0.0]
std = [1.0]
labels = ["dark", "bright"]
"#;

pub(crate) fn manifest() -> Manifest {
    Manifest::parse(MANIFEST.as_bytes(), "m.toml").expect("valid")
}

struct Workers {
    load: Sender<LoadCommand>,
    tasks: Sender<AssignedTask>,
    results: Receiver<NodeEvent>,
    loads: Arc<AtomicUsize>,
    reports: Receiver<DriverRequest>,
    shared: Arc<Shared>,
}

/// Starts the `load`, `preprocess` and `infer` threads on `blobs`.
fn workers(blobs: Arc<BlobStore>) -> Workers {
    let (load, commands) = bounded(1);
    let (tasks, assignments) = bounded(1);
    let (infer, decoded) = bounded(1);
    let (shared, _) = shared("me");
    let (results, done) = bounded(node_driver::RESULTS_MAX);
    let (driver_requests, reports) = bounded(4);
    let scrubber = Scrubber { blobs, shared: shared.clone(), driver_requests };
    let models = ModelCache::default();
    let reader = ReplicaReader::new(&scrubber);
    let in_place = InPlaceReader::new(Default::default());
    let preprocessor =
        PreprocessThread::new(reader, in_place, models.clone(), infer, results.clone());
    let loader = BrightnessLoader::default();
    let loads = loader.0.clone();
    let load_thread = LoadThread {
        downloads: WeightsCache::new(None),
        is_temporary: false,
        clock: shared.clock,
        reader: ReplicaReader::new(&scrubber),
        loader: Box::new(loader),
        endpoints: Default::default(),
        models: models.clone(),
        results: results.clone(),
    };
    let supervisor = &shared.supervisor;
    let infer_shared = shared.clone();
    let started = [
        supervisor.spawn("load", move || load_thread.run(commands)),
        supervisor.spawn("preprocess", move || preprocessor.run(assignments)),
        supervisor.spawn("infer", move || infer::run(decoded, results, &models, &infer_shared)),
    ];
    assert!(started.iter().all(Result::is_ok));
    Workers { load, tasks, results: done, loads, reports, shared }
}

fn assignment(inputs: Vec<TaskInput>) -> Task {
    Task {
        id: AssignmentId { term: Term(1), counter: 1 },
        job: JobId(0),
        model: model_key(),
        inputs,
        output: OutputSpec::default(),
        parameters: None,
        prefetches: Vec::new(),
        isolates_decoder: false,
        unfinished_jobs: Vec::new(),
        canary: None,
        is_closing: false,
    }
}

fn assigned(index: u32, counter: u64, content: &[u8], holders: Vec<Member>) -> TaskInput {
    TaskInput {
        index,
        content: InputRef::Stored(located(counter, content, vec![]).blob),
        holders,
        image: None,
        version: None,
        needs_digest: false,
    }
}

fn model_key() -> ModelKey {
    ModelKey::new("m".parse().expect("a model name"), Digest::of(b"weights"))
}

/// Returns a command to load a model. `counters` identifies the blobs of its manifest and weights.
fn load(weights: &[u8], counters: (u64, u64)) -> LoadCommand {
    let files = ModelFiles {
        key: ModelKey { digest: Digest::of(weights), ..model_key() },
        manifest: located(counters.0, MANIFEST.as_bytes(), vec![]),
        weights: located(counters.1, weights, vec![]),
        further_weights: Vec::new(),
    };
    LoadCommand::Load { files: Box::new(files), needed: Default::default() }
}

#[test]
fn task_yields_one_row_per_local_remote_or_failed_input() {
    let remote = holder(&[(30, png(255)), (31, png(0))]);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (blobs, _) = BlobStore::open(dir.path()).expect("opened");
    store(&blobs, 1, MANIFEST.as_bytes());
    store(&blobs, 2, b"weights");
    store(&blobs, 10, &png(0));
    store(&blobs, 11, b"text, named .png");
    store(&blobs, 12, &png(200));
    store(&blobs, 13, &png(80));
    let corrupt = dir.path().join("blobs/0c/2-12");
    let mut bytes = std::fs::read(&corrupt).expect("read");
    bytes[20] ^= 1;
    std::fs::write(&corrupt, bytes).expect("written");
    let workers = workers(Arc::new(blobs));
    workers.load.send(load(b"weights", (1, 2))).expect("sent");
    let loaded = workers.results.recv_timeout(TIMEOUT).expect("a load result");
    assert!(
        matches!(&loaded, NodeEvent::ModelLoaded { model, result: Ok(_), .. } if model.name.as_str() == "m"),
        "{loaded:?}"
    );
    let holders = vec![member("dead", unused_address()), member("holder", remote.node.addr())];
    let inputs = vec![
        assigned(7, 10, &png(0), vec![]),
        assigned(3, 30, &png(255), holders.clone()),
        assigned(4, 11, b"text, named .png", vec![]),
        assigned(5, 12, &png(200), vec![]),
        assigned(6, 99, b"nowhere", holders.clone()),
        assigned(8, 31, &png(0), holders.clone()),
        assigned(9, 13, &png(80), vec![]),
    ];
    let task = AssignedTask::new(assignment(inputs), Time(0));
    workers.tasks.send(task).expect("sent");
    let report = workers.reports.recv_timeout(TIMEOUT).expect("a report");
    assert!(matches!(report, DriverRequest::Corrupt(id) if id == blob(12)));
    let Ok(NodeEvent::TaskDone(TaskResult { rows, waited, .. })) =
        workers.results.recv_timeout(TIMEOUT)
    else {
        panic!("no rows");
    };
    let label =
        |text: &str| classification::row(&OutputSpec::default(), vec![(text.into(), 0.75)], None);
    assert!(!waited.is_zero(), "two inputs came from another node");
    assert_eq!(rows.len(), 7, "{rows:?}");
    assert_eq!(rows[0], (3, label("bright").into()));
    assert!(
        matches!(&rows[1], (4, Err(InputFailure::Undecodable(e))) if e.contains("not an image"))
    );
    assert!(matches!(&rows[2], (5, Err(InputFailure::Unavailable(e))) if e.contains("is damaged")));
    assert!(matches!(&rows[3], (6, Err(InputFailure::Unavailable(e))) if e.contains("no replica")));
    assert_eq!(rows[4], (7, label("dark").into()));
    assert_eq!(rows[5], (8, label("dark").into()));
    // A non-finite output fails only its own row, not the rest of the batch.
    assert!(matches!(&rows[6], (9, Err(InputFailure::Error(e))) if e.contains("contains NaN")));
}

#[test]
fn a_panic_during_inference_gives_an_error_row() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (blobs, _) = BlobStore::open(dir.path()).expect("opened");
    store(&blobs, 1, MANIFEST.as_bytes());
    store(&blobs, 2, b"weights");
    let image = png(PANICKING_BRIGHTNESS);
    store(&blobs, 10, &image);
    let workers = workers(Arc::new(blobs));
    workers.load.send(load(b"weights", (1, 2))).expect("sent");
    workers.results.recv_timeout(TIMEOUT).expect("a load result");
    let assignment = assignment(vec![assigned(0, 10, &image, vec![])]);
    workers.tasks.send(AssignedTask::new(assignment, Time(0))).expect("sent");
    let Ok(NodeEvent::TaskDone(result)) = workers.results.recv_timeout(TIMEOUT) else {
        panic!("no rows");
    };
    assert!(
        matches!(&result.rows[..], [(0, Err(InputFailure::Error(reason)))] if reason.contains("panic"))
    );
}

#[test]
fn hinted_inputs_are_prefetched() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (blobs, _) = BlobStore::open(dir.path()).expect("opened");
    for (counter, brightness) in [(10, 0), (11, 80), (12, 255)] {
        store(&blobs, counter, &png(brightness));
    }
    let blobs = Arc::new(blobs);
    let (infer, tasks) = bounded::<InferenceTask>(2);
    let scrubber =
        Scrubber { blobs: blobs.clone(), shared: shared("me").0, driver_requests: bounded(0).0 };
    let models = ModelCache::default();
    let loaded = loaded_model();
    models.insert(model_key(), Time(0), loaded);
    let reader = ReplicaReader::new(&scrubber);
    let in_place = InPlaceReader::new(Default::default());
    let mut preprocessor = PreprocessThread::new(reader, in_place, models, infer, bounded(0).0);
    let task = |assignment| AssignedTask::new(assignment, Time(0));
    let inputs = vec![
        assigned(2, 12, &png(255), vec![]),
        assigned(3, 99, b"nowhere", vec![]),
        assigned(1, 11, &png(80), vec![]),
    ];
    let mut first = assignment(vec![assigned(0, 10, &png(0), vec![])]);
    first.prefetches = vec![Prefetch {
        model: model_key(),
        decoding: Decoding::default(),
        inputs: inputs.clone(),
    }];
    preprocessor.begin(task(first));
    let (waiting, next) = bounded(1);
    assert!(preprocessor.advance(&next));
    // A waiting task interrupts the prefetch, so work is left once that task is taken away.
    waiting.send(task(assignment(vec![]))).expect("the channel is empty");
    assert!(preprocessor.advance(&next));
    next.recv().expect("the task is queued");
    assert!(preprocessor.advance(&next), "prefetching must yield to a waiting task");
    assert!(!preprocessor.advance(&next));
    // Remove the replicas to prove that they are not read again.
    blobs.remove(&[blob(11), blob(12)]).expect("removed");
    preprocessor.begin(task(assignment(inputs)));
    while preprocessor.advance(&next) {}
    let Work::Local(local) = tasks.try_iter().last().expect("a task").work else {
        panic!("the model is not an endpoint");
    };
    let outcomes = local.pass.run(&Default::default(), |_| {}).take_results();
    let [(2, bright), (1, Err(InputFailure::Error(gray))), (3, Err(InputFailure::Unavailable(_)))] =
        &outcomes[..]
    else {
        panic!("{outcomes:?}");
    };
    let ranking = vec![("bright".into(), 0.75)];
    assert_eq!(*bright, classification::row(&OutputSpec::default(), ranking, None).into());
    assert!(gray.contains("contains NaN"), "{gray}");
}

#[test]
fn failed_model_load_reports_its_reason_and_leaves_tasks_retryable() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (blobs, _) = BlobStore::open(dir.path()).expect("opened");
    store(&blobs, 1, MANIFEST.as_bytes());
    store(&blobs, 2, b"rubbish");
    store(&blobs, 10, &png(0));
    let workers = workers(Arc::new(blobs));
    for (command, reason) in [
        (load(b"rubbish", (1, 2)), "invalid weights"),
        (load(b"weights", (1, 3)), "no replica could be read"),
    ] {
        workers.load.send(command).expect("sent");
        let loaded = workers.results.recv_timeout(TIMEOUT).expect("a load result");
        assert!(
            matches!(&loaded, NodeEvent::ModelLoaded { result: Err(error), .. } if error.reason().contains(reason)),
            "{loaded:?}"
        );
    }
    assert_eq!(workers.loads.load(Ordering::SeqCst), 1);
    let task = assignment(vec![assigned(0, 10, &png(0), vec![])]);
    workers.tasks.send(AssignedTask::new(task, Time(0))).expect("sent");
    let done = workers.results.recv_timeout(TIMEOUT).expect("rows");
    let NodeEvent::TaskDone(TaskResult { rows, .. }) = done else {
        panic!("{done:?}");
    };
    assert!(
        matches!(&rows[..], [(0, Err(InputFailure::Postponed(e)))] if e.contains("not loaded"))
    );
    workers.shared.supervisor.set_stopping();
    drop((workers.load, workers.tasks));
    assert_eq!(workers.shared.supervisor.join("", TIMEOUT), [""; 0]);
}

#[test]
fn thread_failure_stops_the_process_and_names_the_thread() {
    for (name, body, expected) in [
        ("panics", (|| panic!("on purpose")) as fn() -> Result<(), ThreadError>, "panicked"),
        ("fails", || Err(DiskError::BlobNotFound(blob(1)).into()), "not on this disk"),
        ("returns", || Ok(()), "exited unexpectedly"),
    ] {
        let (supervisor, exit_reasons) = ThreadSupervisor::new(Clock::start());
        supervisor.spawn_fallible(name, body).expect("started");
        let reason = exit_reasons.recv_timeout(TIMEOUT).expect("an exit reason");
        let ExitReason::Failed(error) = reason else {
            panic!("{reason:?}");
        };
        let error = error.to_string();
        assert!(error.contains(name) && error.contains(expected), "{error}");
    }
    let (supervisor, exit_reasons) = ThreadSupervisor::new(Clock::start());
    supervisor.spawn_temporary("passes", || ()).expect("started");
    assert_eq!(supervisor.join("", TIMEOUT), [""; 0]);
    supervisor.set_stopping();
    supervisor.spawn("stops", || ()).expect("started");
    assert_eq!(supervisor.join("", TIMEOUT), [""; 0]);
    assert!(exit_reasons.try_recv().is_err());
}

#[test]
fn peer_messages_are_ordered_and_disconnects_are_reported() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
    let addr = listener.local_addr().expect("an address");
    let (shared, _exit_reasons) = shared("me");
    let (ping, events) = PingHandle::new().expect("an eventfd");
    let peer = peers::Peer { id: server_id("other"), addr, cluster: ClusterId(1) };
    let peer = peers::PeerHandle::start(1, peer, ping, bounded(1).0, &shared).expect("started");
    let (stream, _) = listener.accept().expect("accepted");
    let mut channel = accept(stream, &keyring()).expect("a key");
    let hello: Hello = read_message(&mut channel).expect("a hello");
    let expected =
        Purpose::Peer { cluster: ClusterId(1), from: server_id("me"), to: server_id("other") };
    assert_eq!(hello.purpose, expected);
    for token in 0..100 {
        peer.send(PeerMessage::Retry { token }, &shared);
    }
    for expected in 0..100 {
        let message: PeerMessage = read_message(&mut channel).expect("a message");
        assert_eq!(message, PeerMessage::Retry { token: expected });
    }
    drop((channel, listener));
    let command = events.recv_timeout(TIMEOUT).expect("a notification");
    assert!(
        matches!(command, PingCommand::ConnectionClosed(node) if node == server_id("other").node)
    );
    // While the connection is down, messages are dropped.
    for token in 0..2 * peers::MESSAGES_MAX as u64 {
        peer.send(PeerMessage::Retry { token }, &shared);
    }
    drop(peer);
    assert_eq!(shared.supervisor.join("peer", TIMEOUT), [""; 0]);
}

#[test]
fn only_an_existing_node_starts_on_a_full_disk() {
    let Some((_temp_dir, disk)) = small_disk() else {
        return;
    };
    let old = disk.path().join("old");
    let new = disk.path().join("new");
    drop(start_node("n1", &old).expect("started"));
    disk.fill();
    match start_node("n1", &new) {
        Err(StartError::Disk(error)) => assert!(error.is_full(), "{error}"),
        _ => panic!("creating a data directory on a full disk must fail"),
    }
    let node = start_node("n1", &old).expect("started");
    let has_incarnation = |number| {
        let identity = std::fs::read_to_string(old.join("identity.json")).expect("read");
        identity.contains(&format!("\"incarnation\": {number},"))
    };
    assert!(has_incarnation(1));
    disk.clear();
    let clock = Clock::start();
    while !has_incarnation(2) {
        assert!(clock.now() < Time(0) + TIMEOUT, "not saved");
        std::thread::sleep(Duration::from_millis(50));
    }
    node.stop_handle().stop();
    let reason = node.wait();
    assert!(matches!(reason, ExitReason::Requested), "{reason:?}");
}

#[test]
fn identity_is_saved_once_a_full_disk_has_space() {
    let Some((_temp_dir, disk)) = small_disk() else {
        return;
    };
    let me = NodeId::new("me").expect("a valid name");
    let open = || {
        DataDirectory::open(&disk.path(), &me, NameSource::Argument, StorageId(1), Users::Any)
            .expect("opened")
    };
    drop(open());
    let (blobs, _) = BlobStore::open(&disk.path()).expect("opened");
    store(&blobs, 1, &vec![1; 60 << 20]);
    disk.fill();
    let (commands, received) = bounded(writers::COMMANDS_MAX);
    let (results, events) = bounded(node_driver::RESULTS_MAX);
    let directory = open();
    let (ping, ping_commands) = PingHandle::new().expect("an eventfd");
    let (shared, _exit_reasons) = shared("me");
    let thread = std::thread::spawn(move || {
        writers::run_disk(directory, Arc::new(blobs), received, &shared, results, ping)
    });
    let is_full = || loop {
        match events.recv_timeout(TIMEOUT) {
            Ok(NodeEvent::Disk(state)) => return state == dlc_types::DiskState::Full,
            Ok(NodeEvent::Removed(_)) => {}
            other => panic!("{other:?}"),
        }
    };
    assert!(is_full());
    let incarnation = DiskCommand::SaveIncarnation(Incarnation(70));
    let cluster = DiskCommand::SaveCluster(ClusterId(5));
    for command in [incarnation, cluster, DiskCommand::Remove(vec![])] {
        commands.send(command).expect("sent");
    }
    let early = ping_commands.recv_timeout(Duration::from_millis(1500));
    assert!(early.is_err(), "the cluster id is not durable yet");
    commands.send(DiskCommand::Remove(vec![blob(1)])).expect("sent");
    let notification = ping_commands.recv_timeout(TIMEOUT).expect("a notification");
    assert!(matches!(notification, PingCommand::ClusterSaved(ClusterId(5))));
    // The space just freed is reserved for the log.
    let is_disk_event = |event: NodeEvent| matches!(event, NodeEvent::Disk(_));
    assert!(!events.try_iter().any(is_disk_event));
    disk.clear();
    assert!(!is_full());
    drop(commands);
    thread.join().expect("no panic").expect("no disk error");
    let directory = open();
    let identity = directory.identity();
    assert_eq!(identity.incarnation, Incarnation(71));
    assert_eq!(identity.cluster, Some(ClusterId(5)));
}

#[test]
fn log_skips_compaction_on_a_full_disk() {
    let Some((_temp_dir, disk)) = small_disk() else {
        return;
    };
    let (mut journal, _) = Journal::open(&disk.path()).expect("opened");
    let (blobs, _) = BlobStore::open(&disk.path()).expect("opened");
    let (shared, _exit_reasons) = shared("me");
    let entry = |index| Entry {
        term: Term(1),
        index: Index(index),
        payload: Payload::Command(vec![1].into()),
    };
    let write = |ticket, entries| LogWrite { ticket, entries, ..LogWrite::default() };
    journal.append(&write(1, vec![entry(1), entry(2)])).expect("written");
    disk.fill();
    let snapshot = Snapshot {
        index: Index(1),
        term: Term(1),
        voters: vec![],
        state: vec![1; 20 << 20].into(),
    };
    let compaction = LogWrite {
        snapshot: Some(Arc::new(snapshot)),
        truncate_from: Some(Index(2)),
        ..write(2, vec![entry(2), entry(3)])
    };
    let (writes, written) = bounded(writers::WRITES_MAX);
    let (results, events) = bounded(node_driver::RESULTS_MAX);
    for write in [compaction.clone(), write(3, vec![entry(4)])] {
        writes.send(write).expect("sent");
    }
    drop(writes);
    let thread =
        std::thread::spawn(move || writers::run_log(journal, written, &blobs, &shared, results));
    for ticket in [2, 3] {
        let done = events.recv_timeout(TIMEOUT);
        assert!(matches!(done, Ok(NodeEvent::Persisted(persisted)) if persisted == ticket));
    }
    thread.join().expect("no panic").expect("no disk error");
    let (mut journal, recovered) = Journal::open(&disk.path()).expect("opened");
    assert_eq!(recovered.snapshot, None);
    assert_eq!(recovered.entries, [1, 2, 3, 4].map(entry));
    disk.clear();
    journal.append(&compaction).expect("written");
    // The log reserves five times the size of the snapshot's state.
    assert_eq!(journal.reserved_bytes(), FREE_BYTES_MIN + (100 << 20));
}
