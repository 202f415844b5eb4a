//! The Distributed Learning Cluster: a ring failure detector, a replicated and versioned file
//! system (SDFS), and a coordinator with hot standbys that hands out inference tasks, one per node
//! at a time.
//!
//! # How data flow
//!
//! 1. A person types a command into [`console`], or a browser sends a request to [`http`].
//! 2. Both use [`client`], which speaks with one node, and moves the bytes of files.
//! 3. [`wire`] encodes and encrypts what travels between processes, in the words of [`types`].
//! 4. On the node, [`threads`] read the sockets and the clock, and pass what arrives to [`node`].
//! 5. [`node`] answers, or forwards the request to the leader, where [`coordinator`] runs.
//! 6. Four cores decide: [`membership`] who is alive, [`consensus`] in which order changes happen,
//!    [`store`] where files are, and [`schedule`] who computes what.
//! 7. Each change enters the log, and every member applies it to its own state.
//! 8. [`threads`] carry out what the cores want: send a message, write to [`disk`], or run a task.
//! 9. In a task, [`models`] decodes images and `networks` computes them. The rows return through the log.
//!
//! # Glossary
//!
//! | word | meaning |
//! |---|---|
//! | node | One process of the cluster, known by its name. |
//! | member | A node that has joined the cluster. It is live until it leaves or is removed. |
//! | server | A node together with its data directory: a node that returns with an empty disk is a new server. |
//! | condition | What a member says about itself: whether its disk is full or hangs, and whether it is about to leave. Every member's view shows it. |
//! | introducer | A separate process that knows where members are. A new node asks it, and then a member, which admits the node. |
//! | ring | The live members, ordered by the hashes of their names. |
//! | successor | One of the three members that follow a member on the ring. Each member pings its successors every second. |
//! | suspicion | The state of a member that stopped answering one of its monitors: it is removed if a second monitor agrees, or if it does not refute the suspicion in time. |
//! | incarnation | A counter that tells old news of a node from new: it rises with each start, each refuted suspicion, and each change of the node's condition. |
//! | log | The list of commands that all members apply in the same order, replicated with Raft. |
//! | voter | A server whose vote and disk count for a majority of the log; the other members only receive it. |
//! | coordinator | The leader of the log, which hands out tasks, places files and orders repairs. |
//! | standby | A voter that is not the coordinator, and can take over at any time. |
//! | term | A period of the log with at most one coordinator, numbered in rising order. |
//! | version | The result of one `put` of a file, numbered 0, 1, 2 … |
//! | blob | The bytes of one version, under an id that is never used again. |
//! | catalog | The list of all files, their versions, and the servers that have copies; every member has it. |
//! | replica | A copy of a blob that the catalog lists. |
//! | unlisted copy | A copy on a node's disk that the catalog does not list for this node. The node deletes it once the coordinator permits that; `fsck` calls it orphaned. |
//! | repair | Copying blobs until each has min(4, live members) replicas again. |
//! | job | One network applied to all files of a data set. |
//! | attended job | A job of `classify` or `train NAME FOLDER`. Its client waits for the rows. It has inputs of its own, and is forgotten when the client ends it or is gone. |
//! | input | One file that a job classifies. `job_stats` calls this a query. |
//! | model | A manifest and weights, published under a name. Loaded on a node, it is a network. |
//! | task | The inputs of a job that a node classifies in one go. |
//! | batch | The largest number of inputs in one task of a job. |
//! | worker | The part of a node that accepts tasks, one at a time. |
//! | lane | A thread that decodes images and runs networks for the worker. There is one for each processor core. |
//! | speculative execution | A free node repeats the task of a slow one, and the first result counts. |
//! | view | The live members, as one node sees them. |
//! | core | A state machine without I/O: `membership`, `consensus`, `store` and `schedule`. `node` combines the last three. |
//! | driver | The code that feeds a core and carries out its outputs: `threads`, `client::transfer`, or `tests/sim`. |
//! | P1 to P16 | The promises about behaviour under failures, listed in `src/node/README.md`. |
//!
//! # Map
//!
//! | module | what it is | promises kept there |
//! |---|---|---|
//! | [`types`] | types that all modules share: ids, time, versions, views | |
//! | [`wire`] | the wire format, encryption, and who may talk | P12 |
//! | [`membership`] | core: who is a member, where, and alive; the ring, suspicion, the introducer | P1, P2, P15, P16 |
//! | [`consensus`] | core: the replicated log, its leader, its voters | P3, P4, P10, P11, P13 |
//! | [`store`] | core: where files are; catalog, placement, repair, the client's side of a put | P3, P4, P5, P6 |
//! | [`schedule`] | core: what runs where; jobs, tasks, fairness, the worker | P7, P8, P9 |
//! | [`node`] | what every node does: its log, copies of files, worker and clients; the cores meet here | P10, P13 |
//! | [`coordinator`] | what only the leader does: scheduling, uploads, repair, result files, voters | P3, P5, P13 |
//! | [`disk`] | device: the log, the blobs and the identity on disk | P3, P6, P11 |
//! | [`models`] | device: manifests, images and data sets | |
//! | `networks` | a package of its own, because it needs libtorch and ONNX Runtime: inference and training | |
//! | `scaling` | a package of its own, because it must be compiled as one unit to be fast: scales images | |
//! | [`isolated`] | a separate process with limits, for networks and images of strangers | |
//! | [`memory`] | how much memory is free, also in a container | |
//! | [`config`] | command lines, and where the key file is | |
//! | [`terminal`], [`signals`] | logs and notices for people; Ctrl-C | |
//! | [`client`] | how a program uses a cluster: requests, files, networks and images | |
//! | [`console`] | the command language and its answers | |
//! | [`http`] | a node's dashboard and metrics, and the interface for browsers and scripts; a client too | P12 |
//! | [`threads`] | a node's threads, its listening sockets and its clocks | |
//! | [`planted`] | deliberate bugs, which prove that the simulator's checks work | |
//!
//! Each module imports only modules to its left: `types`, `wire`, the four cores, `node` with `coordinator`,
//! `threads`, `bin`. The cores never import one another. `disk`, `models`, `config` and `client` stand
//! beside them and import what they need. `console` and `http` stand on `client`, and do not import each other.
//! `src/node/README.md` lists the promises.
//!
//! # The path of a command
//!
//! `console::command` parses a line, and `console::run` carries it out. The console and `dlc` are clients
//! ([`client`]) of one node. There, `threads::node_service` passes a request to
//! `threads::node_driver`, which owns the node's core. What only the coordinator can answer, `node::gateway` forwards to it.
//!
//! # The path of a `put`
//!
//! 1. `console::files` runs the client's core, [`store::upload`], with [`client::transfer`] as its driver.
//! 2. `coordinator::commands` answers `PutBegin` with a blob id, up to four targets, and a spare one.
//! 3. [`wire::push`] sends the bytes to the first target. `threads::incoming` writes them there, and passes them on to the next one
//!    at the same time. If a target fails, those behind it get everything again, and the spare one too.
//! 4. The client sends `CatalogCommand::Put`, which names the targets that stored the file. The coordinator has missing copies made
//!    ([`store::planner`]), proposes the file to the log, and answers when the entry is applied and durable.
//! 5. The thread `log` writes the entry to [`disk`], and every member applies it in [`node::state`] to [`store::catalog`].
//!
//! # The path of a `get`
//!
//! 1. `console::files` has [`client::transfer`] ask where the file is, and `coordinator::queries` answers.
//! 2. [`wire::pull`] reads it from one of these nodes, where `threads::node_service` sends it from [`disk`]. Repairs take
//!    the same way, and so do networks and images that a node needs for a task and does not have.
//!
//! # The path of a task
//!
//! 1. `console::jobs` sends `JobCommand::Submit`. `coordinator::commands` proposes it to the log, and every member applies
//!    it in [`node::state`].
//! 2. Each node loads the networks of unfinished jobs: `schedule::networks` chooses the next one, and the thread `load`
//!    loads it.
//! 3. `schedule::dispatch` picks a free node with the job's network, and inputs. The coordinator sends an `Assignment`.
//! 4. On that node, [`schedule::worker`] accepts it. The thread `prepare` has the lanes decode the images, and
//!    the thread `infer` has them run the network.
//! 5. `schedule::results` collects the rows, and the coordinator proposes them as `JobCommand::Finished`.
//! 6. Once all rows are there, `coordinator::result_files` has `JOB.csv` pushed and committed like an upload.
//!
//! # The path of a failure
//!
//! 1. The connection of a dead process closes, or its pings stay unanswered. [`membership`] notices that in `detector`.
//!    In `suspicion`, it accuses the member and removes it.
//! 2. `threads::membership_driver` passes the new view to [`node::Node::handle_view`].
//! 3. If the coordinator is gone, [`consensus`] elects another one.
//! 4. On the coordinator, `Scheduler::handle_members` takes back the member's task for other nodes.
//! 5. [`store::planner`] orders new copies of the member's files, and `coordinator::voters` gives its vote to another
//!    member.
//!
//! # Cores
//!
//! A core is a state machine without sockets, files, clocks, threads, globals or hash order. Its
//! inputs, the time and a seed are arguments, and its outputs are values. All cores are used in the
//! same way: call `handle_*`, then `poll_output` until it returns `None`, then `poll_timeout`. A
//! core holds back every message that depends on a write until the write is on disk.
//!
//! The same cores run under [`threads`], and in the deterministic simulation in `tests/sim`, which is
//! thousands of times faster than real time.
//!
//! # Threads and channels
//!
//! See [`threads`]: it lists all threads and channels, and what happens when a channel is full.

pub mod client;
pub mod config;
pub mod consensus;
pub mod console;
pub mod coordinator;
pub mod disk;
pub mod http;
pub mod isolated;
pub mod membership;
pub mod memory;
pub mod models;
pub mod node;
pub mod planted;
pub mod schedule;
pub mod signals;
// A part of the unit tests, because only they contain the planted bugs.
#[cfg(test)]
#[path = "../tests/sim/mod.rs"]
mod simulation;
pub mod store;
pub mod terminal;
pub mod threads;
pub mod types;
pub mod wire;
