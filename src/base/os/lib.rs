//! Helpers that know nothing about the cluster: files, memory, signals and the terminal.

pub mod atomic_file;
pub mod cache;
pub mod compute_threads;
pub mod dirs;
pub mod fetch;
pub mod file_lock;
pub mod links;
pub mod memory;
pub mod parent;
pub mod priority;
pub mod process;
pub mod process_id;
pub mod processor;
pub mod progress;
pub mod secrets;
pub mod signals;
pub mod small_lru;
pub mod terminal;
pub mod text;
pub mod thread_usage;
pub mod units;
mod users;
