//! Node startup: opens the data directory, and wires up the state machines, channels and threads.
//!
//! The crate's documentation lists the threads.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::Path;
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, bounded};
use dlc_endpoint::Endpoints;
use dlc_membership::Membership;
use dlc_messages::client::NodeRequest;
use dlc_messages::membership::JoinStatus;
use dlc_model::backend::BackendLoader;
use dlc_model::weights::WeightsCache;
use dlc_node::Node;
use dlc_node::io::{NodeEvent, RequestToken, StartupState};
use dlc_raft::LogWrite;
use dlc_storage::{Shares, Writable};
use dlc_transport::BoundSockets;
use dlc_transport::secure::{DatagramSessions, Keyring};
use dlc_types::{BlobId, LocatedBlob, NodeId, Rng, ServerId, StorageId, Time};

use crate::config::{Grants, HostPort, NodeArguments, ResolvedHosts};
use crate::disk::{BlobStore, DataDirectory, DiskError, Journal, Users};
use crate::keys::start_key_reloader;
use crate::membership::driver::{MembershipChannels, MembershipDriver};
use crate::membership::ping::PingThread;
use crate::net::bandwidth::BandwidthMonitor;
use crate::net::{address, connections, dial, dns};
use crate::node_driver;
use crate::node_driver::{InputChannels, InputSenders, NodeDriver, OutputChannels};
use crate::node_service::NodeService;
use crate::parts::job_files::{JobFileCommand, JobFileThread};
use crate::parts::{InspectionThreads, PartThreads, WriterThreads};
use crate::ping_handle::{PingCommand, PingHandle};
use crate::process::{Daemon, StartError};
use crate::shared::Shared;
use crate::storage::incoming::ActiveUploads;
use crate::storage::reader::ReplicaReader;
use crate::storage::scrub::Scrubber;
use crate::storage::writers::DiskCommand;
use crate::storage::{fetch, writers};
use crate::system::{SystemError, random_bytes};
use crate::thumbnails::Thumbnails;
use crate::worker::in_place::InPlaceReader;
use crate::worker::infer;
use crate::worker::load::{LoadCommand, LoadThread, ModelCache};
use crate::worker::local_models::LocalModels;
use crate::worker::preprocess::{AssignedTask, PreprocessThread};
use crate::worker::sources::{self, JobSources, SourceCommand, SourcesThread};
use dlc_os::priority::Priority;

/// Log size, in bytes, that triggers compaction into a snapshot. Every node also keeps the log in
/// memory, where small entries take several times their encoded size.
const SNAPSHOT_BYTES: usize = 4 << 20;

/// Returns the address that the node advertises at startup. Its IP address is 0.0.0.0 if the
/// machine is offline.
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
    Grants { shares, writable, servers }: Grants,
) -> Result<Daemon, StartError> {
    let addr = initial_address(arguments, &bound);
    let (journal, recovered) = Journal::open(directory.path())?;
    let (blobs, local_blobs) = BlobStore::open(directory.path())?;
    let identity = directory.identity().clone();
    let me = ServerId { node: identity.node.clone(), storage: identity.storage };
    let (shared, exit_reasons) = Shared::new(me, addr, identity.cluster, keyring);
    shared.history.restore(&directory.history());
    let seed = u64::from_le_bytes(random_bytes()?);
    if arguments.low_priority {
        Priority::yield_to_other_programs();
    }
    if let Some(count) = arguments.threads {
        dlc_os::compute_threads::set_count(count);
    }
    dlc_predictor::decoder::start_threads();
    let unchecked_blobs = local_blobs.clone();
    let clock = shared.clock;
    let state = StartupState {
        me: shared.me.clone(),
        wall_time: clock.wall(),
        recovered,
        local_blobs,
        seed,
        snapshot_bytes: SNAPSHOT_BYTES,
        parallelism: loader.parallelism(),
        is_unconfined: dlc_sandbox::is_off(),
        shares: shares.paths(),
        writable: writable.paths(),
    };
    let node = new_node(arguments, state, clock.now());
    // The inverted seed gives membership different random numbers than the node state machine.
    let membership = Membership::new(identity, addr, !seed, clock.now(), clock.wall());

    let (ping, ping_commands) = PingHandle::new()?;
    let (stop, stopped) = bounded(0);
    let (to_node, inputs) = node_driver::input_channels(stopped.clone());
    let endpoints = Endpoints::start(servers)
        .map_err(|cause| SystemError::Thread { name: "endpoint".into(), cause })?;
    let wiring = Wiring {
        arguments,
        endpoints,
        writable,
        shares: shares.clone(),
        shared,
        blobs: Arc::new(blobs),
        ping,
        to_node,
        stop: stopped,
    };
    let outputs = wiring.start_executors(journal, directory, loader, JobSources::new(shares))?;
    let driver = wiring.membership_driver(membership, bound.listen, &inputs, &outputs);
    wiring.start_ping(driver, bound.socket, ping_commands)?;
    start_key_reloader(&wiring.shared, arguments.token_files(), wiring.stop.clone())?;
    wiring.start_dns()?;
    wiring.start_scrub(unchecked_blobs)?;
    let driver = NodeDriver::new(node, wiring.shared.clone(), inputs, outputs);
    wiring.shared.supervisor.spawn_fallible("node", move || driver.run())?;
    let service = wiring.start_service(bound.listener)?;
    Ok(Daemon {
        handle: Arc::new(move |request| service.handle(request)),
        addr: bound.addr,
        shared: wiring.shared,
        exit_reasons,
        ping: wiring.ping,
        introducer: None,
        stop: Some(stop),
    })
}

/// Gives the data directory `path` a new node name and id, because the live node at `holder` has
/// the same name or runs on a copy of the directory.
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
    let name_source = arguments.name_source();
    let users = if arguments.temporary { Users::OneCommand } else { Users::Any };
    let mut attempts = arguments
        .candidates()
        .into_iter()
        .map(|(name, path)| DataDirectory::open(&path, &name, name_source, new_storage, users));
    let mut opened = attempts.next().expect("there is at least one candidate");
    while matches!(opened, Err(DiskError::InUse(_)))
        && let Some(next) = attempts.next()
    {
        opened = next;
    }
    let mut directory = opened?;
    arguments.data_dir = Some(directory.path().into());
    directory.set_worker(arguments.worker)?;
    directory.set_address(bound.addr);
    // If the disk is full, the `disk` thread retries once there is space.
    if let Err(error) = directory.save()
        && !error.is_full()
    {
        return Err(error.into());
    }
    let path = directory.path().display();
    let name = &directory.identity().node;
    log::log!(arguments.start_log_level(), "node {name}: recovering the log and blobs from {path}");
    // A temporary node and a worker keep no replicas that must last.
    let keeps_replicas = !arguments.temporary && !arguments.worker && !arguments.after_leave;
    if keeps_replicas && std::fs::File::open(directory.path()).is_ok_and(dlc_storage::is_on_nfs) {
        log::warn!(
            "the data directory {path} is on NFS. Replicas on one server are not independent, and \
             are lost together: choose a local disk with --data-dir"
        );
    }
    Ok(directory)
}

fn new_node(arguments: &NodeArguments, state: StartupState, now: Time) -> Node {
    let name = &state.me.node;
    let entries = state.recovered.entries.len();
    let blobs = state.local_blobs.len();
    let level = arguments.start_log_level();
    log::log!(level, "node {name}: {entries} log entries, {blobs} blobs, seed {:#x}", state.seed);
    let mut node = Node::new(state, now);
    if arguments.joins_at_start() {
        // Nobody waits for the reply: a refusal is logged, and `list_self` shows progress.
        let token = RequestToken(0);
        let request = NodeRequest::Join { is_new: false }.into();
        node.handle(now, NodeEvent::Request { token, request });
        // Clients see this status until membership reports what the join is waiting for.
        node.handle(now, NodeEvent::JoinDelayed(JoinStatus::Started));
    }
    node
}

/// The handles that a node's threads are started with. Each thread gets its own clones.
struct Wiring<'a> {
    arguments: &'a NodeArguments,
    endpoints: Endpoints,
    writable: Writable,
    shares: Shares,
    shared: Arc<Shared>,
    blobs: Arc<BlobStore>,
    ping: PingHandle,
    to_node: InputSenders,
    /// The shutdown signal: this channel closes when the threads must exit.
    stop: Receiver<()>,
}

impl Wiring<'_> {
    /// Starts the threads that execute the outputs of the node state machine.
    fn start_executors(
        &self,
        journal: Journal,
        directory: DataDirectory,
        loader: Box<dyn BackendLoader>,
        sources: JobSources,
    ) -> Result<OutputChannels, SystemError> {
        let models = ModelCache::default();
        let downloads = WeightsCache::new(Some(directory.path().join("model-cache")));
        Ok(OutputChannels {
            job_files: self.start_job_files()?,
            log: self.start_log(journal)?,
            disk: self.start_disk(directory)?,
            fetch: self.start_fetchers(0, self.arguments.repair_share)?,
            // Clients wait for new files, so this pool may work 100 % of the time.
            fetch_new: self.start_fetchers(fetch::POOL_THREADS, 100)?,
            load: self.start_load(loader, models.clone(), downloads)?,
            sources: self.start_sources(sources.clone())?,
            parts: PartThreads::new(
                self.writable.clone(),
                self.scrubber(),
                self.to_node.results.clone(),
            ),
            writers: WriterThreads::new(
                self.writable.clone(),
                self.scrubber(),
                self.to_node.results.clone(),
                self.arguments.temporary,
            ),
            inspections: InspectionThreads::new(
                self.writable.clone(),
                self.to_node.results.clone(),
            ),
            preprocess: self.start_inference(models, sources)?,
            endpoints: self.endpoints.clone(),
            ping: self.ping.clone(),
            results: self.to_node.results.clone(),
        })
    }

    fn start_job_files(&self) -> Result<Sender<JobFileCommand>, SystemError> {
        let (sender, commands) = bounded(1);
        let thread = JobFileThread::new(&self.scrubber(), self.to_node.results.clone());
        self.shared.supervisor.spawn("job-files", move || thread.run(commands))?;
        Ok(sender)
    }

    fn start_log(&self, journal: Journal) -> Result<Sender<LogWrite>, SystemError> {
        let (sender, writes) = bounded(writers::WRITES_MAX);
        let blobs = self.blobs.clone();
        let shared = self.shared.clone();
        let results = self.to_node.results.clone();
        self.shared.supervisor.spawn_fallible("log", move || {
            Ok(writers::run_log(journal, writes, &blobs, &shared, results)?)
        })?;
        Ok(sender)
    }

    fn start_disk(&self, directory: DataDirectory) -> Result<Sender<DiskCommand>, SystemError> {
        let (sender, commands) = bounded(writers::COMMANDS_MAX);
        let blobs = self.blobs.clone();
        let shared = self.shared.clone();
        let results = self.to_node.results.clone();
        let ping = self.ping.clone();
        self.shared.supervisor.spawn_fallible("disk", move || {
            Ok(writers::run_disk(directory, blobs, commands, &shared, results, ping)?)
        })?;
        Ok(sender)
    }

    /// Starts a pool of `fetch-N` threads, numbered from `first_index`. `duty_cycle` is the
    /// percentage of time that they may work while this node runs inference.
    fn start_fetchers(
        &self,
        first_index: usize,
        duty_cycle: u32,
    ) -> Result<Sender<Vec<LocatedBlob>>, SystemError> {
        let (sender, requests) = bounded(fetch::REQUESTS_MAX);
        for index in first_index..first_index + fetch::POOL_THREADS {
            let requests = requests.clone();
            let blobs = self.blobs.clone();
            let shared = self.shared.clone();
            let results = self.to_node.results.clone();
            let models = LocalModels(self.arguments.models.clone());
            let run = move || fetch::run(requests, blobs, &models, shared, duty_cycle, results);
            self.shared.supervisor.spawn(&format!("fetch-{index}"), run)?;
        }
        Ok(sender)
    }

    fn start_load(
        &self,
        loader: Box<dyn BackendLoader>,
        models: ModelCache,
        downloads: WeightsCache,
    ) -> Result<Sender<LoadCommand>, SystemError> {
        let (sender, commands) = bounded(1);
        let thread = LoadThread {
            clock: self.shared.clock,
            reader: ReplicaReader::new(&self.scrubber()),
            downloads,
            is_temporary: self.arguments.temporary,
            loader,
            endpoints: self.endpoints.clone(),
            models,
            results: self.to_node.results.clone(),
        };
        self.shared.supervisor.spawn("load", move || thread.run(commands))?;
        Ok(sender)
    }

    fn start_sources(&self, sources: JobSources) -> Result<Sender<SourceCommand>, SystemError> {
        let (sender, commands) = bounded(sources::COMMANDS_MAX);
        let thread = SourcesThread {
            sources,
            results: self.to_node.results.clone(),
            scrubber: self.scrubber(),
        };
        self.shared.supervisor.spawn("sources", move || thread.run(commands))?;
        Ok(sender)
    }

    /// Starts the `preprocess` and `infer` threads.
    fn start_inference(
        &self,
        models: ModelCache,
        sources: JobSources,
    ) -> Result<Sender<AssignedTask>, SystemError> {
        let (sender, assigned) = bounded(1);
        let (infer, decoded) = bounded(1);
        let shared = self.shared.clone();
        let results = self.to_node.results.clone();
        let reader = ReplicaReader::new(&self.scrubber());
        let in_place = InPlaceReader::new(sources);
        let thread =
            PreprocessThread::new(reader, in_place, models.clone(), infer, results.clone());
        let supervisor = &self.shared.supervisor;
        supervisor.spawn("preprocess", move || thread.run(assigned))?;
        supervisor.spawn("infer", move || infer::run(decoded, results, &models, &shared))?;
        Ok(sender)
    }

    /// Connects the membership state machine to the `node` and `disk` threads.
    fn membership_driver(
        &self,
        mut membership: Membership,
        listen: SocketAddr,
        inputs: &InputChannels,
        outputs: &OutputChannels,
    ) -> MembershipDriver {
        let resolved = ResolvedHosts::resolve_with(self.arguments, HostPort::literal);
        membership.set_introducers(resolved.introducers.clone(), resolved.has_first_introducer);
        if self.arguments.host_introducer.is_some() {
            membership.set_bootstrap_quorum(self.arguments.introducer.len());
        }
        let channels = MembershipChannels {
            events: self.to_node.events.clone(),
            views: self.to_node.views.clone(),
            unread_views: inputs.views.clone(),
            disk: outputs.disk.clone(),
        };
        let shared = self.shared.clone();
        let name_source = self.arguments.name_source();
        MembershipDriver::new(membership, shared, channels, listen, resolved, name_source)
    }

    /// Starts the `ping` and `dial-N` threads.
    fn start_ping(
        &self,
        driver: MembershipDriver,
        socket: UdpSocket,
        commands: Receiver<PingCommand>,
    ) -> Result<(), SystemError> {
        let shared = &self.shared;
        let (exchanges, exchange_queue) = bounded(dial::EXCHANGES_MAX);
        for index in 0..dial::DIAL_THREADS {
            let exchanges = exchange_queue.clone();
            let ping = self.ping.clone();
            let keyring = shared.keyring.clone();
            let run = move || dial::run(exchanges, ping, &keyring);
            shared.supervisor.spawn(&format!("dial-{index}"), run)?;
        }
        let thread = PingThread {
            handler: driver,
            sessions: DatagramSessions::new(shared.keyring.clone(), random_bytes()?),
            socket,
            waker: self.ping.waker.clone(),
            commands,
            exchanges,
            stop: self.stop.clone(),
            shared: shared.clone(),
        };
        shared.supervisor.spawn_fallible("ping", move || thread.run())
    }

    fn start_dns(&self) -> Result<(), SystemError> {
        let arguments = self.arguments.clone();
        let stop = self.stop.clone();
        let ping = self.ping.clone();
        self.shared.supervisor.spawn("dns", move || dns::run(&arguments, &stop, &ping))
    }

    /// Starts the `scrub` thread, which verifies the local replicas. If scrubbing is disabled, it
    /// only checks the metadata of the replicas that were `listed` at startup.
    fn start_scrub(&self, listed: Vec<BlobId>) -> Result<(), SystemError> {
        let period = self.arguments.scrub_period();
        // Begin at a random subdirectory of the blob store, so that a node that restarts often
        // still covers them all.
        let [first_shard] = random_bytes()?;
        let scrubber = self.scrubber();
        self.shared.supervisor.spawn_temporary("scrub", move || {
            Priority::Background.apply();
            scrubber.check_trailers(listed);
            if let Some(period) = period {
                scrubber.run(period, first_shard);
            }
        })
    }

    /// Starts the `bandwidth` thread, and begins to serve connections.
    fn start_service(&self, listener: TcpListener) -> Result<Arc<NodeService>, SystemError> {
        let uploads = Arc::new(ActiveUploads::default());
        let monitor = BandwidthMonitor {
            shared: self.shared.clone(),
            blobs: self.blobs.clone(),
            uploads: uploads.clone(),
            messages: self.to_node.messages.clone(),
            driver_requests: self.to_node.requests.clone(),
        };
        let stop = self.stop.clone();
        let rng = Rng::new(u64::from_le_bytes(random_bytes()?));
        self.shared.supervisor.spawn("bandwidth", move || monitor.run(rng, &stop))?;
        let service = Arc::new(NodeService {
            shared: self.shared.clone(),
            ping: self.ping.clone(),
            messages: self.to_node.messages.clone(),
            driver_requests: self.to_node.requests.clone(),
            blobs: self.blobs.clone(),
            uploads,
            is_temporary: self.arguments.temporary,
            scrubber: self.scrubber(),
            models: LocalModels(self.arguments.models.clone()),
            writable: self.writable.clone(),
            thumbnails: Thumbnails::new(self.shares.clone()),
        });
        connections::start(listener, &self.shared, service.clone())?;
        Ok(service)
    }

    fn scrubber(&self) -> Scrubber {
        Scrubber {
            blobs: self.blobs.clone(),
            shared: self.shared.clone(),
            driver_requests: self.to_node.requests.clone(),
        }
    }
}
