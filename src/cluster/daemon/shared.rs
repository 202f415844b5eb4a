//! The state that all threads of a process share.

mod connections;
mod handshakes;
mod inference_activity;
mod unfinished;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use crossbeam_channel::Receiver;
use dlc_messages::WireError;
use dlc_messages::client::DashboardAddress;
use dlc_os::small_lru::SmallLru;
use dlc_transport::secure::Keyring;
use dlc_types::{ClusterId, Digest, ServerId};
use parking_lot::RwLock;

use self::connections::Connections;
pub(crate) use self::connections::{ConnectionId, Pool, PoolFull};
pub(crate) use self::handshakes::PendingHandshakes;
use self::inference_activity::InferenceActivity;
pub(crate) use self::unfinished::{Resumption, UnfinishedImages};
use crate::clock::Clock;
use crate::counters::Counters;
use crate::history::History;
use crate::supervisor::{ExitReason, ThreadSupervisor};

const CACHED_LABEL_LISTS: usize = 16;

/// State shared by all threads of a process.
pub(crate) struct Shared {
    pub(crate) clock: Clock,
    pub(crate) supervisor: ThreadSupervisor,
    pub(crate) counters: Counters,
    pub(crate) history: History,
    pub(crate) inference: InferenceActivity,
    /// The images that still had tiles or crops left when their task ended.
    pub(crate) unfinished: UnfinishedImages,
    pub(crate) connections: Connections,
    /// The class names of recently used models, by the digest of their manifest or label file. A
    /// value is `None` until that file has been read.
    pub(crate) labels: SmallLru<Digest, Option<Arc<[String]>>, CACHED_LABEL_LISTS>,
    /// This node's name, and the random id of its data directory. Unused by an introducer.
    pub(crate) me: ServerId,
    /// The address that this process advertises to others.
    pub(crate) advertised_addr: RwLock<SocketAddr>,
    /// The id of this node's cluster, or `None` until the node has joined.
    pub(crate) cluster: RwLock<Option<ClusterId>>,
    pub(crate) keyring: Keyring,
    pub(crate) dashboard: OnceLock<DashboardAddress>,
}

impl Shared {
    /// Creates the shared state, and the channel that receives the exit reason.
    pub(crate) fn new(
        me: ServerId,
        advertised_addr: SocketAddr,
        cluster: Option<ClusterId>,
        keyring: Keyring,
    ) -> (Arc<Shared>, Receiver<ExitReason>) {
        let clock = Clock::start();
        let (supervisor, exit_reasons) = ThreadSupervisor::new(clock);
        let shared = Shared {
            clock,
            supervisor,
            counters: Counters::default(),
            history: History::default(),
            inference: InferenceActivity::default(),
            unfinished: UnfinishedImages::default(),
            connections: Connections::new(),
            labels: SmallLru::default(),
            me,
            advertised_addr: RwLock::new(advertised_addr),
            cluster: RwLock::new(cluster),
            keyring,
            dashboard: OnceLock::new(),
        };
        (Arc::new(shared), exit_reasons)
    }

    pub(crate) fn fail_if_stopping(&self) -> Result<(), WireError> {
        if self.supervisor.is_stopping() {
            Err(std::io::Error::other("this node is shutting down").into())
        } else {
            Ok(())
        }
    }
}
