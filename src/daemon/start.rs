//! Node startup: opens the data directory, and wires up the state machines, channels and threads.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use dlc_membership::Membership;
use dlc_model::backend::BackendLoader;
use dlc_node::Node;
use dlc_node::io::{NodeEvent, RequestToken, StartupState};
use dlc_protocol::client::NodeRequest;
use dlc_protocol::membership::JoinStatus;
use dlc_protocol::scheduler::Assignment;
use dlc_protocol::sdfs::LocatedBlob;
use dlc_protocol::types::{BlobId, NodeId, ServerId, StorageId, Time};
use dlc_raft::{LogWrite, PersistentState};
use dlc_transport::secure::{DatagramSessions, Keyring};
use dlc_transport::{BoundSockets, Dialer};

use crate::config::{HostPort, NodeArguments, ResolvedHosts};
use crate::disk::{BlobStore, DataDirectory, DiskError, Journal};
use crate::keys::start_key_reloader;
use crate::membership::driver::MembershipDriver;
use crate::membership::ping::PingThread;
use crate::net::{address, bandwidth, connections, dial, dns};
use crate::node_driver;
use crate::node_driver::{InputChannels, NodeDriver, OutputChannels};
use crate::node_service::NodeService;
use crate::ping_handle::{PingCommand, PingHandle};
use crate::priority::Priority;
use crate::process::{Daemon, StartError};
use crate::shared::Shared;
use crate::storage::incoming::ActiveUploads;
use crate::storage::reader::ReplicaReader;
use crate::storage::scrub::Scrubber;
use crate::storage::writers::DiskCommand;
use crate::storage::{fetch, result_files, writers};
use crate::system::random_bytes;
use crate::worker::load::{LoadCommand, LoadThread, ModelCache};
use crate::worker::local_models::LocalModels;
use crate::worker::prefetch::Prefetcher;
use crate::worker::preprocess::PreprocessThread;
use crate::worker::{infer, load};

/// Log size, in bytes, that triggers compaction into a snapshot. A restarting node replays this
/// much in well under a second.
const SNAPSHOT_BYTES: usize = 16 << 20;

/// The address that the node advertises at startup. Its IP address is unspecified if the machine
/// is offline.
pub fn initial_address(arguments: &NodeArguments, bound: &BoundSockets) -> SocketAddr {
    let resolved = ResolvedHosts::resolve_with(arguments, HostPort::literal);
    let unspecified = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), bound.listen.port());
    address::discover(bound.listen, &resolved, None).unwrap_or(unspecified)
}

/// Starts a node on bound sockets, without waiting for connectivity or for other nodes.
///
/// # Errors
///
/// Fails if the log or the blob store cannot be opened, or the system refuses a resource.
pub fn start(
    arguments: &NodeArguments,
    directory: DataDirectory,
    keyring: Keyring,
    bound: BoundSockets,
    loader: Box<dyn BackendLoader>,
) -> Result<Daemon, StartError> {
    let resolved = ResolvedHosts::resolve_with(arguments, HostPort::literal);
    let addr = initial_address(arguments, &bound);
    let (journal, recovered) = Journal::open(directory.path())?;
    let (blobs, local_blobs) = BlobStore::open(directory.path())?;
    let identity = directory.identity().clone();
    let me = ServerId { node: identity.node.clone(), storage: identity.storage };
    let (shared, exit_reasons) = Shared::new(me, addr, identity.cluster, keyring);
    shared.history.restore(&directory.history());
    let seed = u64::from_le_bytes(random_bytes()?);
    // Must precede any use of Rayon, which would create a default pool with one thread per core.
    start_compute_pool(arguments.compute_threads());
    let parallel_images = loader.parallelism();
    let node = new_node(
        &shared,
        recovered,
        local_blobs,
        (seed, parallel_images),
        arguments.joins_at_start(),
    );
    let now = shared.clock.now();
    let wall = shared.clock.wall();
    let mut membership = Membership::new(identity, addr, !seed, now, wall);
    membership.set_introducers(resolved.introducers.clone(), resolved.has_first_introducer);

    let (ping, ping_commands) = PingHandle::new()?;
    let (stop, stopped) = bounded(0);
    let (events, member_events) = bounded(node_driver::EVENTS_MAX);
    let (views, latest_view) = bounded(1);
    let (results, io_results) = bounded(node_driver::RESULTS_MAX);
    let (messages, peer_messages) = bounded(node_driver::MESSAGES_MAX);
    let (driver_requests, requests) = bounded(node_driver::REQUESTS_MAX);
    let blobs = Arc::new(blobs);
    let scrubber = Scrubber {
        blobs: blobs.clone(),
        shared: shared.clone(),
        driver_requests: driver_requests.clone(),
    };
    let models = ModelCache::default();
    let (result_uploads, result_upload_queue) = bounded(1);
    let upload_results = results.clone();
    let dialer = Dialer::new(shared.keyring.clone(), Some(bound.addr));
    shared.supervisor.spawn("results", move || {
        result_files::run(result_upload_queue, &dialer, upload_results)
    })?;
    let outputs = OutputChannels {
        result_files: result_uploads,
        log: start_log(journal, &blobs, &shared, &results)?,
        disk: start_disk(directory, &blobs, &shared, &results, &ping)?,
        fetch: start_fetchers(0, arguments.repair_share, &blobs, &shared, &results)?,
        fetch_new: start_fetchers(fetch::POOL_THREADS, 100, &blobs, &shared, &results)?,
        load: start_load(loader, &models, &scrubber, &results)?,
        preprocess: start_inference(models, &scrubber, &results)?,
        ping: ping.clone(),
        results,
    };
    let views = (views, latest_view.clone());
    let disk = outputs.disk.clone();
    let own = (bound.listen, resolved);
    let has_fixed_name = arguments.name.is_some();
    let driver =
        MembershipDriver::new(membership, shared.clone(), events, views, disk, own, has_fixed_name);
    start_ping(driver, bound.socket, (&ping, ping_commands), &stopped, &shared)?;
    start_key_reloader(&shared, Some(arguments.token_file()), stopped.clone())?;
    let hosts = arguments.clone();
    let dns_stop = stopped.clone();
    let dns_ping = ping.clone();
    shared.supervisor.spawn("dns", move || dns::run(&hosts, &dns_stop, &dns_ping))?;
    start_scrub(arguments.scrub_period(), &scrubber)?;
    let inputs = InputChannels {
        stop: stopped.clone(),
        events: member_events,
        views: latest_view,
        results: io_results,
        messages: peer_messages,
        requests,
    };
    let driver = NodeDriver::new(node, shared.clone(), inputs, outputs);
    shared.supervisor.spawn("node", move || driver.run())?;
    let service = Arc::new(NodeService {
        shared: shared.clone(),
        ping: ping.clone(),
        messages,
        driver_requests,
        blobs,
        uploads: ActiveUploads::default(),
        scrubber,
        models: LocalModels(arguments.models.clone()),
    });
    let own = service.clone();
    shared.supervisor.spawn("bandwidth", move || bandwidth::run(&own, &stopped))?;
    connections::start(bound.listener, &shared, service.clone())?;
    Ok(Daemon {
        handle: Arc::new(move |request| service.handle(request)),
        addr: bound.addr,
        shared,
        exit_reasons,
        ping_waker: ping.waker,
        stop: Some(stop),
    })
}

/// Gives the data directory `path` a new identity, because the live node at `holder` has its
/// current one.
///
/// # Errors
///
/// Fails if the directory is in use, or its identity cannot be read or written.
pub fn replace_identity(path: &Path, name: &NodeId, holder: SocketAddr) -> Result<(), StartError> {
    let new_storage = StorageId(u128::from_le_bytes(random_bytes()?));
    Ok(crate::disk::replace_identity(path, name, holder, new_storage)?)
}

/// Locks the first of [`NodeArguments::candidates`] that is not in use, and records it in
/// `arguments`. The file lock ensures that nodes starting concurrently get different directories.
///
/// # Errors
///
/// Fails if all candidates are in use, or the first free one cannot be opened.
pub fn open_directory(
    arguments: &mut NodeArguments,
    bound: &BoundSockets,
) -> Result<DataDirectory, StartError> {
    let new_storage = StorageId(u128::from_le_bytes(random_bytes()?));
    let has_fixed_name = arguments.name.is_some();
    let mut attempts = arguments
        .candidates()
        .into_iter()
        .map(|(name, path)| DataDirectory::open(&path, &name, has_fixed_name, new_storage));
    let mut opened = attempts.next().expect("there is at least one candidate");
    while matches!(opened, Err(DiskError::InUse(_)))
        && let Some(next) = attempts.next()
    {
        opened = next;
    }
    let mut directory = opened?;
    arguments.data_dir = Some(directory.path().into());
    directory.set_address(bound.addr);
    // If the disk is full, the `disk` thread retries once there is space.
    if let Err(error) = directory.save()
        && !error.is_full()
    {
        return Err(error.into());
    }
    let path = directory.path().display();
    let name = &directory.identity().node;
    log::info!("node {name}: recovering the log and blobs from {path}");
    Ok(directory)
}

fn new_node(
    shared: &Shared,
    recovered: PersistentState,
    local_blobs: Vec<BlobId>,
    (seed, parallel_images): (u64, u16),
    join: bool,
) -> Node {
    let name = &shared.me.node;
    let entries = recovered.entries.len();
    let blobs = local_blobs.len();
    log::info!("node {name}: {entries} log entries, {blobs} blobs, seed {seed:#x}");
    let now = shared.clock.now();
    let start = StartupState {
        me: shared.me.clone(),
        wall_time: shared.clock.wall(),
        recovered,
        local_blobs,
        seed,
        snapshot_bytes: SNAPSHOT_BYTES,
        parallelism: parallel_images,
    };
    let mut node = Node::new(start, now);
    if join {
        // Nobody waits for the reply: a refusal is logged, and `list_self` shows progress.
        let token = RequestToken(0);
        let request = NodeRequest::Join { is_new: false }.into();
        node.handle(now, NodeEvent::Request { token, request });
        // Clients see this status until membership reports what the join is waiting for.
        node.handle(now, NodeEvent::JoinDelayed(JoinStatus::Started));
    }
    node
}

/// Starts the `scrub` thread, unless scrubbing is disabled.
fn start_scrub(period: Option<Duration>, scrubber: &Scrubber) -> Result<(), StartError> {
    if let Some(period) = period {
        let [first_shard] = random_bytes()?;
        let thread_scrubber = scrubber.clone();
        let supervisor = &scrubber.shared.supervisor;
        supervisor.spawn("scrub", move || thread_scrubber.run(period, first_shard))?;
    }
    Ok(())
}

fn start_log(
    journal: Journal,
    blobs: &Arc<BlobStore>,
    shared: &Arc<Shared>,
    results: &Sender<NodeEvent>,
) -> Result<Sender<LogWrite>, String> {
    let (log, writes) = bounded(writers::WRITES_MAX);
    let blobs = blobs.clone();
    let thread_shared = shared.clone();
    let results = results.clone();
    shared
        .supervisor
        .spawn("log", move || writers::run_log(journal, writes, &blobs, &thread_shared, results))?;
    Ok(log)
}

fn start_disk(
    directory: DataDirectory,
    blobs: &Arc<BlobStore>,
    shared: &Arc<Shared>,
    results: &Sender<NodeEvent>,
    ping: &PingHandle,
) -> Result<Sender<DiskCommand>, String> {
    let (disk, commands) = bounded(writers::COMMANDS_MAX);
    let blobs = blobs.clone();
    let results = results.clone();
    let ping = ping.clone();
    let thread_shared = shared.clone();
    shared.supervisor.spawn("disk", move || {
        writers::run_disk(directory, blobs, commands, &thread_shared, results, ping)
    })?;
    Ok(disk)
}

/// Starts a pool of `fetch-N` threads, numbered from `first_index`. `duty_cycle` is the percentage
/// of time that they may work while this node runs inference.
fn start_fetchers(
    first_index: usize,
    duty_cycle: u32,
    blobs: &Arc<BlobStore>,
    shared: &Arc<Shared>,
    results: &Sender<NodeEvent>,
) -> Result<Sender<Vec<LocatedBlob>>, String> {
    let (fetch, requests) = bounded(fetch::REQUESTS_MAX);
    for index in first_index..first_index + fetch::POOL_THREADS {
        let requests = requests.clone();
        let blobs = blobs.clone();
        let thread_shared = shared.clone();
        let results = results.clone();
        shared.supervisor.spawn(&format!("fetch-{index}"), move || {
            fetch::run(requests, blobs, thread_shared, duty_cycle, results)
        })?;
    }
    Ok(fetch)
}

/// Starts the global Rayon pool, on which `preprocess` decodes images and `infer` runs models. Its
/// threads never receive tasks directly.
fn start_compute_pool(count: usize) {
    let pool = rayon::ThreadPoolBuilder::new().num_threads(count);
    let pool = pool.thread_name(|index| format!("compute-{index}"));
    // Fails only in tests, where another node in this process may have built the pool already.
    let _ = pool.start_handler(|_| Priority::Compute.apply()).build_global();
}

fn start_load(
    loader: Box<dyn BackendLoader>,
    models: &ModelCache,
    scrubber: &Scrubber,
    results: &Sender<NodeEvent>,
) -> Result<Sender<LoadCommand>, String> {
    let (load, commands) = bounded(load::COMMANDS_MAX);
    let thread = LoadThread {
        reader: ReplicaReader::new(scrubber),
        loader,
        models: models.clone(),
        results: results.clone(),
    };
    let supervisor = &scrubber.shared.supervisor;
    supervisor.spawn("load", move || thread.run(commands))?;
    Ok(load)
}

/// Starts the `preprocess` and `infer` threads.
fn start_inference(
    models: ModelCache,
    scrubber: &Scrubber,
    results: &Sender<NodeEvent>,
) -> Result<Sender<(Assignment, Time)>, String> {
    let (preprocess, assignments) = bounded(1);
    let (infer, tasks) = bounded(1);
    let shared = &scrubber.shared;
    let thread = PreprocessThread {
        reader: ReplicaReader::new(scrubber),
        shared: shared.clone(),
        results: results.clone(),
        infer,
        models: models.clone(),
        prefetcher: Prefetcher::default(),
    };
    let supervisor = &shared.supervisor;
    supervisor.spawn("preprocess", move || thread.run(assignments))?;
    let thread_shared = shared.clone();
    let results = results.clone();
    supervisor.spawn("infer", move || infer::run(tasks, results, &models, &thread_shared))?;
    Ok(preprocess)
}

/// Starts the `ping` and `dial-N` threads.
fn start_ping(
    driver: MembershipDriver,
    socket: UdpSocket,
    (ping, commands): (&PingHandle, Receiver<PingCommand>),
    stop: &Receiver<()>,
    shared: &Arc<Shared>,
) -> Result<(), StartError> {
    let (exchanges, exchange_queue) = bounded(dial::EXCHANGES_MAX);
    for index in 0..dial::DIAL_THREADS {
        let exchanges = exchange_queue.clone();
        let ping = ping.clone();
        let keyring = shared.keyring.clone();
        shared
            .supervisor
            .spawn(&format!("dial-{index}"), move || dial::run(exchanges, ping, &keyring))?;
    }
    let thread = PingThread {
        handler: driver,
        sessions: DatagramSessions::new(shared.keyring.clone(), random_bytes()?),
        socket,
        waker: ping.waker.clone(),
        commands,
        exchanges,
        stop: stop.clone(),
        shared: shared.clone(),
    };
    Ok(shared.supervisor.spawn("ping", move || thread.run())?)
}
