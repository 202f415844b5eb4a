//! The runtime of a node or an introducer: the threads, sockets, disks and clocks that drive the
//! state machines.
//!
//! The protocols are sans-I/O state machines (`dlc_node`, `dlc_membership`) that make all
//! decisions. The threads in this crate feed them events from the clock, the network and the disk,
//! and execute their outputs. Each state machine is owned by one thread, so none needs a lock.
//!
//! # Threads
//!
//! | thread | role | module |
//! |---|---|---|
//! | main | waits for a signal or a thread failure, then stops all threads | `process` |
//! | `ping` | owns the UDP socket and the membership state machine | `membership` |
//! | `dial-N` | sends membership requests over TCP | `net::dial` |
//! | `node` | owns the node state machine: Raft, SDFS, jobs, coordinator | `node_driver` |
//! | `log` | appends to the write-ahead log and syncs it | `storage::writers` |
//! | `disk` | saves identity and history, removes blobs, monitors space | `storage::writers` |
//! | `connections` | accepts TCP connections, holds them until they speak, enforces their limits | `net::connections` |
//! | `connection-N` | authenticates and serves one connection | `node_service` |
//! | `forward`, `sync` | forward an upload to other nodes, and sync it locally | `node_service` |
//! | `peer-N` | sends this node's messages to one member | `net::peers` |
//! | `fetch-N` | fetches replicas from other nodes | `storage::fetch` |
//! | `bandwidth` | detects whether this machine is behind a slow link | `net::bandwidth` |
//! | `job-files` | stores jobs' pages, summaries and rows from the Raft log in SDFS, and reads pages | `parts::job_files` |
//! | `dns` | re-resolves the configured host names | `net::dns` |
//! | `keys` | reloads the cluster key file, for key rotation | `keys` |
//! | `scrub` | checks the local replicas after the start, then periodically | `storage::scrub` |
//! | `load` | loads and unloads models | `worker::load` |
//! | `fetch` | in the wheel, one for each library or model that is being downloaded | `dlc_os::fetch` |
//! | `part` | one for each part that this node is encoding and storing | `parts::part_threads` |
//! | `writer` | one for each writer on this node | `parts::writer_threads` |
//! | `inspect` | up to 256: each looks at a job's destination. Others remove the markers afterwards | `parts::inspection_threads` |
//! | `sources` | checks and lists the directories of jobs | `worker::sources` |
//! | `share` | access one location of `--share`, and may hang. The limit is 1 per core (at least 16) for a directory, and 8 per core (at least 64) for a bucket | `dlc_storage::IoThreads` |
//! | `download`, `resolve` | up to 512: each makes one request for a URL, or looks up its host | `dlc_storage::Downloader` |
//! | `preprocess` | reads and decodes the images of a task | `worker::preprocess` |
//! | `infer` | drives the runners of the models, one task at a time, with up to three threads per runner | `worker::infer` |
//! | `endpoint`, `call` | one for each endpoint, which starts one for each request in flight | [`dlc_endpoint`] |
//! | `compute-N` | decodes for `preprocess`, one thread per core. A subprocess that runs a model has its own threads of this name | `start` |
//! | `decode-watchdog` | replaces a `compute-N` whose decoder does not finish | `start` |
//! | `sandbox` | one per subprocess, which the kernel kills when this thread ends | [`dlc_sandbox`] |
//! | `http`, `http-client` | serve browsers and scripts | `dlc_http` |
//! | `console` | runs the commands typed at the node's prompt | `dlc_cli` |
//!
//! `load` and `infer` also wait for the runners. `compute-N` waits for the subprocesses that decode
//! HEIC, or that decode all images if an image may have crashed another node. A subprocess that
//! makes no progress for 10 s is killed.
//!
//! An introducer runs only `ping`, `keys`, `connections` and `connection-N`. An introducer inside a
//! node's process has its own set of these threads, and also the thread `introducer`, which passes
//! their failures on to the node.
//!
//! # Layers
//!
//! No module imports from a layer above its own, and there are no cycles within a layer.
//!
//! 1. `start` wires the threads together.
//! 2. `node_driver`, `node_service` and `membership` drive the state machines.
//! 3. `net` and `worker` execute their outputs, and `thumbnails` serves galleries. `process` and `keys`
//!    manage the process.
//! 4. `storage` holds the threads that access the data directory.
//! 5. `shared` is the state that all threads share. `ping_handle` and `driver_request` are the
//!    messages to the `ping` and `node` threads.
//! 6. `disk`, `supervisor`, `config` and the other small modules import none of the above.
//!
//! # Channels
//!
//! Every channel between threads is bounded, by its capacity or by the work in flight.
//!
//! | from | to | carries | capacity | when full |
//! |---|---|---|---|---|
//! | `ping` | `node` | join and leave progress | 16 | `ping` queues locally |
//! | `ping` | `node` | the latest list of members | 1 | the new list replaces the old one |
//! | `ping` | `dial-N` | TCP requests | 64 | the request fails as timed out |
//! | `ping`, `node` | `disk` | disk commands | 64 | the sender queues locally |
//! | `node` | `job-files` | files to store or read | 1 | `node` queues locally |
//! | `node`, `disk`, `dial-N`, `peer-N`, `connection-N`, `dns` | `ping` | ping commands | 256 | `node` queues locally, `peer-N` drops, the others block |
//! | `connection-N`, `bandwidth` | `node` | peer messages, slow-link events | 256 | the sender blocks |
//! | `connection-N`, `bandwidth`, `scrub`, `compute-N`, `load` | `node` | driver requests | 256 | after 1 s a client gets `Busy`, and a lost-replica report is dropped, except in the check after the start |
//! | `node`, `ping` | `connection-N` | the reply to a request | 1 | never full |
//! | `forward`, `sync` | `connection-N` | upload acknowledgements | 9 | never full |
//! | `node` | `peer-N` | messages | 256 | dropped; the state machine retransmits as needed |
//! | `node` | `log` | log writes | 4 | never full: Raft has at most two in flight |
//! | `node` | `fetch-N` | blobs to fetch | 64 | reported as failed; the state machine retries |
//! | `node` | `load` | models to load or unload | 1 | `node` queues locally |
//! | `node` | `preprocess` | tasks | 1 | never full: one task runs at a time |
//! | `node` | `writer` | instructions for the table | 1 | the newer ones replace them |
//! | `node` | `sources` | directories to check, pages to list | 64 | `node` queues locally |
//! | `share`, `compute-N` | `preprocess` | files read in place | 2 per `share` thread | `preprocess` starts no further read |
//! | `preprocess` | `infer` | tasks | 1 | never full |
//! | `preprocess` | `infer` | the decoded images of a task (`dlc_predictor::Feed`) | 48 MiB or more | `preprocess` starts no further read |
//! | `log`, `disk`, `fetch-N`, `job-files`, `part`, `writer`, `inspect`, `sources`, `share`, `load`, `preprocess`, `infer`, `peer-N` | `node` | results | 64 | the sender blocks |
//! | any | main | the exit reason | 1 | dropped: the first reason wins |
//!
//! # Deadlock freedom
//!
//! `node` and `ping` never block on a full channel. All other threads block only on these two,
//! except that `preprocess` also waits for `infer`, and for the compute threads.
//! `forward` waits for other nodes, but only for those further down the upload's replication chain.
//! `preprocess` and `sources` wait for `share` threads only while those make progress.
//!
//! # Shutdown
//!
//! A node first stores its held rows (`dlc_node::held_rows`). A node that is the only voter also
//! hands over its vote (`dlc_node::shutdown`). The node then tells the members that it is stopping.
//! Connections end next, while `node` still answers their requests. Then `node` and `ping` exit,
//! which closes the channels that the remaining threads block on.

mod audit;
mod channels;
mod clock;
pub mod config;
mod counters;
mod disk;
mod driver_request;
mod history;
mod keys;
mod machine;
mod membership;
mod net;
mod node_driver;
mod node_service;
mod parts;
mod ping_handle;
mod process;
mod shared;
mod start;
mod storage;
mod supervisor;
mod system;
mod thumbnails;
mod wake;
mod worker;

pub use self::disk::{DataDirectory, DiskError, IdentityError, Journal, LogDamage, last_address};
pub use self::machine::{MachineError, check_machine};
pub use self::membership::introducer::start_introducer;
pub use self::net::address::external_ip;
pub use self::parts::{DecodeFailure, decode_part, run_if_sandboxed};
pub use self::process::{Daemon, StartError, StopHandle, stop_on_signals};
pub use self::start::{initial_address, open_directory, replace_identity, start};
pub use self::supervisor::{ExitReason, ThreadError, ThreadFailure};
pub use self::system::SystemError;

#[cfg(test)]
mod tests;
