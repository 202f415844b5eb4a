//! Node startup: opens the data directory, and wires up the state machines, channels and threads.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use dlc_membership::Membership;
use dlc_model::backend::NetworkLoader;
use dlc_node::Node;
use dlc_node::io::{NodeEvent, RequestToken, Start};
use dlc_protocol::client::NodeRequest;
use dlc_protocol::scheduler::Assignment;
use dlc_protocol::sdfs::Located;
use dlc_protocol::types::{BlobId, NodeId, Server, StorageId, Time};
use dlc_raft::{LogWrite, Recovered};
use dlc_transport::secure::{Keyring, Sessions};
use dlc_transport::{Bound, Dialer};

use crate::config::{Host, NamedAddresses, NodeArguments};
use crate::membership::driver::MembershipDriver;
use crate::membership::ping::{PingCommand, PingHandle, PingThread};
use crate::net::{address, bandwidth, connections, dial, dns};
use crate::node_driver::{Devices, Inputs, NodeDriver};
use crate::node_service::NodeService;
use crate::storage::disk::{Blobs, DataDirectory, DiskError, Journal};
use crate::storage::incoming::Uploads;
use crate::storage::reader::Reader;
use crate::storage::scrub::CopyChecker;
use crate::storage::writers::DiskCommand;
use crate::storage::{fetch, result_files, writers};
use crate::worker::load::{LoadCommand, LoadThread, Networks};
use crate::worker::local_models::LocalModels;
use crate::worker::prefetch::Prefetcher;
use crate::worker::preprocess::PrepareThread;
use crate::worker::priority::Priority;
use crate::worker::{infer, load};
use crate::{Running, Shared, StartError, node_driver, random, start_keys};

/// Log size, in bytes, that triggers compaction into a snapshot. A restarting node replays this
/// much in well under a second.
const SNAPSHOT_BYTES: usize = 16 << 20;

/// The address that the node advertises at startup. Its IP address is unspecified if the machine
/// is offline.
pub fn own_address(arguments: &NodeArguments, bound: &Bound) -> SocketAddr {
    let named = NamedAddresses::find(arguments, Host::literal);
    let unknown = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), bound.listen.port());
    address::observe(bound.listen, &named, None).unwrap_or(unknown)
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
    bound: Bound,
    loader: Box<dyn NetworkLoader>,
) -> Result<Running, StartError> {
    let named = NamedAddresses::find(arguments, Host::literal);
    let addr = own_address(arguments, &bound);
    let (journal, recovered) = Journal::open(directory.path())?;
    let (blobs, held) = Blobs::open(directory.path())?;
    let identity = directory.identity().clone();
    let me = Server { node: identity.node.clone(), storage: identity.storage };
    let (shared, endings) = Shared::new(me, addr, identity.cluster, keyring);
    shared.history.restore(&directory.history());
    let seed = u64::from_le_bytes(random()?);
    // Must precede any use of Rayon, which would create a default pool with one thread per core.
    start_lanes(arguments.lanes());
    let images = loader.images_at_once();
    let node = new_node(&shared, recovered, held, (seed, images), arguments.joins_at_start());
    let (now, wall) = (shared.clock.now(), shared.clock.wall());
    let mut membership = Membership::new(identity, addr, !seed, now, wall);
    membership.set_introducers(named.introducers.clone(), named.has_first);

    let (ping, ping_commands) = PingHandle::new()?;
    let (stop, stopped) = bounded(0);
    let (events, member_events) = bounded(node_driver::EVENTS_MAX);
    let (views, newest_view) = bounded(1);
    let (results, device_results) = bounded(node_driver::RESULTS_MAX);
    let (messages, peer_messages) = bounded(node_driver::MESSAGES_MAX);
    let (core_requests, requests) = bounded(node_driver::REQUESTS_MAX);
    let blobs = Arc::new(blobs);
    let copies = CopyChecker {
        blobs: blobs.clone(),
        shared: shared.clone(),
        core_requests: core_requests.clone(),
    };
    let networks = Networks::default();
    let ((finished, orders), pushed) = (bounded(1), results.clone());
    let dialer = Dialer::new(shared.keyring.clone(), Some(bound.addr));
    shared.supervisor.spawn("results", move || result_files::run(orders, &dialer, pushed))?;
    let devices = Devices {
        result_files: finished,
        log: start_log(journal, &blobs, &shared, &results)?,
        disk: start_disk(directory, &blobs, &shared, &results, &ping)?,
        fetch: start_fetchers(0, arguments.repair_share, &blobs, &shared, &results)?,
        fetch_new: start_fetchers(fetch::FETCHERS, 100, &blobs, &shared, &results)?,
        load: start_load(loader, &networks, &copies, &results)?,
        prepare: start_inference(networks, &copies, &results)?,
        ping: ping.clone(),
        results,
    };
    let (views, disk) = ((views, newest_view.clone()), devices.disk.clone());
    let own = (bound.listen, named);
    let has_fixed_name = arguments.name.is_some();
    let driver =
        MembershipDriver::new(membership, shared.clone(), events, views, disk, own, has_fixed_name);
    start_ping(driver, bound.socket, (&ping, ping_commands), &stopped, &shared)?;
    start_keys(&shared, Some(arguments.token_file()), stopped.clone())?;
    let (hosts, stop_names, names_ping) = (arguments.clone(), stopped.clone(), ping.clone());
    shared.supervisor.spawn("dns", move || dns::run(&hosts, &stop_names, &names_ping))?;
    start_scrub(arguments.scrub_period(), &copies)?;
    let inputs = Inputs {
        stop: stopped.clone(),
        events: member_events,
        views: newest_view,
        results: device_results,
        messages: peer_messages,
        requests,
    };
    let driver = NodeDriver::new(node, shared.clone(), inputs, devices);
    shared.supervisor.spawn("node", move || driver.run())?;
    let service = Arc::new(NodeService {
        shared: shared.clone(),
        ping: ping.clone(),
        messages,
        core_requests,
        blobs,
        uploads: Uploads::default(),
        copies,
        models: LocalModels(arguments.models.clone()),
    });
    let own = service.clone();
    shared.supervisor.spawn("bandwidth", move || bandwidth::run(&own, &stopped))?;
    connections::start(bound.listener, &shared, service.clone())?;
    Ok(Running {
        handle: Arc::new(move |request| service.handle(request)),
        addr: bound.addr,
        shared,
        endings,
        ping: ping.waker,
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
    let fresh = StorageId(u128::from_le_bytes(random()?));
    Ok(crate::storage::disk::replace_identity(path, name, holder, fresh)?)
}

/// Locks the first of [`NodeArguments::candidates`] that is not in use, and records it in
/// `arguments`. The file lock ensures that nodes starting concurrently get different directories.
///
/// # Errors
///
/// Fails if all candidates are in use, or the first free one cannot be opened.
pub fn open_directory(
    arguments: &mut NodeArguments,
    bound: &Bound,
) -> Result<DataDirectory, StartError> {
    let new_storage = StorageId(u128::from_le_bytes(random()?));
    let is_chosen = arguments.name.is_some();
    let mut attempts = arguments
        .candidates()
        .into_iter()
        .map(|(name, path)| DataDirectory::open(&path, &name, is_chosen, new_storage));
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
    recovered: Recovered,
    held: Vec<BlobId>,
    (seed, images): (u64, u16),
    join: bool,
) -> Node {
    let (name, entries, blobs) = (&shared.me.node, recovered.entries.len(), held.len());
    log::info!("node {name}: {entries} log entries, {blobs} blobs, seed {seed:#x}");
    let now = shared.clock.now();
    let start = Start {
        me: shared.me.clone(),
        wall: shared.clock.wall(),
        recovered,
        held,
        seed,
        snapshot_bytes: SNAPSHOT_BYTES,
        images,
    };
    let mut node = Node::new(start, now);
    if join {
        // Nobody waits for the reply: a refusal is logged, and `list_self` shows progress.
        let (token, request) = (RequestToken(0), NodeRequest::Join { is_new: false }.into());
        node.handle(now, NodeEvent::Request { token, request });
        // Clients see this status until membership reports what the join is waiting for.
        node.handle(now, NodeEvent::JoinWaits("it is joining".into()));
    }
    node
}

/// Starts the `scrub` thread, unless scrubbing is disabled.
fn start_scrub(period: Option<Duration>, copies: &CopyChecker) -> Result<(), StartError> {
    if let Some(period) = period {
        let ([first], own) = (random()?, copies.clone());
        let supervisor = &copies.shared.supervisor;
        supervisor.spawn("scrub", move || own.scrub(period, first))?;
    }
    Ok(())
}

fn start_log(
    journal: Journal,
    blobs: &Arc<Blobs>,
    shared: &Arc<Shared>,
    results: &Sender<NodeEvent>,
) -> Result<Sender<LogWrite>, String> {
    let (log, writes) = bounded(writers::WRITES_MAX);
    let (blobs, own, results) = (blobs.clone(), shared.clone(), results.clone());
    shared
        .supervisor
        .spawn("log", move || writers::run_log(journal, writes, &blobs, &own, results))?;
    Ok(log)
}

fn start_disk(
    directory: DataDirectory,
    blobs: &Arc<Blobs>,
    shared: &Arc<Shared>,
    results: &Sender<NodeEvent>,
    ping: &PingHandle,
) -> Result<Sender<DiskCommand>, String> {
    let (disk, commands) = bounded(writers::COMMANDS_MAX);
    let (blobs, results, ping) = (blobs.clone(), results.clone(), ping.clone());
    let own = shared.clone();
    shared.supervisor.spawn("disk", move || {
        writers::run_disk(directory, blobs, commands, &own, results, ping)
    })?;
    Ok(disk)
}

/// Starts a pool of `fetch-N` threads, numbered from `first_index`. `duty_cycle` is the percentage
/// of time that they may work while this node runs inference.
fn start_fetchers(
    first: usize,
    share: u32,
    blobs: &Arc<Blobs>,
    shared: &Arc<Shared>,
    results: &Sender<NodeEvent>,
) -> Result<Sender<Vec<Located>>, String> {
    let (fetch, orders) = bounded(fetch::ORDERS_MAX);
    for number in first..first + fetch::FETCHERS {
        let (orders, blobs) = (orders.clone(), blobs.clone());
        let (own, results) = (shared.clone(), results.clone());
        shared.supervisor.spawn(&format!("fetch-{number}"), move || {
            fetch::run(orders, blobs, own, share, results)
        })?;
    }
    Ok(fetch)
}

/// Starts the global Rayon pool, on which `preprocess` decodes images and `infer` runs models. Its
/// threads never receive tasks directly.
fn start_lanes(count: usize) {
    let lanes = rayon::ThreadPoolBuilder::new().num_threads(count);
    let lanes = lanes.thread_name(|number| format!("compute-{number}"));
    // Fails only in tests, where another node in this process may have built the pool already.
    let _ = lanes.start_handler(|_| Priority::Computing.apply()).build_global();
}

fn start_load(
    loader: Box<dyn NetworkLoader>,
    networks: &Networks,
    copies: &CopyChecker,
    results: &Sender<NodeEvent>,
) -> Result<Sender<LoadCommand>, String> {
    let (load, commands) = bounded(load::COMMANDS_MAX);
    let thread = LoadThread {
        reader: Reader::new(copies),
        loader,
        networks: networks.clone(),
        results: results.clone(),
    };
    let supervisor = &copies.shared.supervisor;
    supervisor.spawn("load", move || thread.run(commands))?;
    Ok(load)
}

/// Starts the `preprocess` and `infer` threads.
fn start_inference(
    networks: Networks,
    copies: &CopyChecker,
    results: &Sender<NodeEvent>,
) -> Result<Sender<(Assignment, Time)>, String> {
    let (prepare, assignments) = bounded(1);
    let (infer, tasks) = bounded(1);
    let shared = &copies.shared;
    let thread = PrepareThread {
        reader: Reader::new(copies),
        shared: shared.clone(),
        results: results.clone(),
        infer,
        networks: networks.clone(),
        prefetcher: Prefetcher::default(),
    };
    let supervisor = &shared.supervisor;
    supervisor.spawn("preprocess", move || thread.run(assignments))?;
    let (own, results) = (shared.clone(), results.clone());
    supervisor.spawn("infer", move || infer::run(tasks, results, &networks, &own))?;
    Ok(prepare)
}

/// Starts the `ping` and `dial-N` threads.
fn start_ping(
    core: MembershipDriver,
    socket: UdpSocket,
    (ping, commands): (&PingHandle, Receiver<PingCommand>),
    stop: &Receiver<()>,
    shared: &Arc<Shared>,
) -> Result<(), StartError> {
    let (exchanges, dialled) = bounded(dial::EXCHANGES_MAX);
    for number in 0..dial::DIALLERS {
        let (exchanges, ping) = (dialled.clone(), ping.clone());
        let keyring = shared.keyring.clone();
        shared
            .supervisor
            .spawn(&format!("dial-{number}"), move || dial::run(exchanges, ping, &keyring))?;
    }
    let thread = PingThread {
        core,
        sessions: Sessions::new(shared.keyring.clone(), random()?),
        socket,
        waker: ping.waker.clone(),
        commands,
        exchanges,
        stop: stop.clone(),
        shared: shared.clone(),
    };
    Ok(shared.supervisor.spawn("ping", move || thread.run())?)
}
