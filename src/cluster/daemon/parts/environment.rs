//! Provides the I/O of [`dlc_tables::Writer`]: access to the destination, reads from SDFS, and
//! Parquet encoding and decoding.

use dlc_os::process_id;
use dlc_storage::Writable;
use dlc_tables::part::PART_BYTES_MAX;
use dlc_tables::{Cause, Encoder, Environment, Storage, Task};
use dlc_types::LocatedBlob;
use dlc_types::job::OutputSpec;
use dlc_types::row::Row;
use parking_lot::Mutex;

use super::decoder;
use super::encoder::PartEncoder;
use crate::storage::reader::ReplicaReader;

pub(super) struct NodeEnvironment {
    /// The directories and buckets that this node may write to (`--writable`).
    pub(super) writable: Writable,
    /// The path or S3 address of the job's destination.
    pub(super) root: String,
    pub(super) storage: Box<dyn Storage + Send>,
    pub(super) reader: Mutex<ReplicaReader>,
    pub(super) encoder: PartEncoder,
    /// Whether the node belongs to one command. In a cluster, another node would continue its job.
    pub(super) is_temporary: bool,
}

impl Environment for NodeEnvironment {
    fn storage(&self) -> &dyn Storage {
        &*self.storage
    }

    /// Reads the manifests of any tables in the directories above the destination.
    fn read_outer_manifests(&self) -> Vec<(String, Vec<u8>)> {
        self.writable.read_outer_manifests(&self.root)
    }

    fn encoder(&self) -> &dyn Encoder {
        &self.encoder
    }

    fn read_stored(&self, file: &LocatedBlob) -> Option<Vec<u8>> {
        let content = self.reader.lock().read(file, PART_BYTES_MAX);
        content.inspect_err(|error| log::debug!("cannot read {}: {error}", file.blob.name)).ok()
    }

    fn decode(&self, output: &OutputSpec, file: &[u8]) -> Result<Vec<Row>, Cause> {
        Ok(decoder::decode(output, file)?)
    }

    fn own_process(&self) -> Option<String> {
        process_id::own().filter(|_| self.is_temporary)
    }

    fn has_ended(&self, process: &str) -> bool {
        process_id::has_ended(process)
    }

    fn run_concurrently(&self, tasks: Vec<Task<'_>>) {
        let helper_count = tasks.len().saturating_sub(1);
        let tasks = Mutex::new(tasks);
        let take_task = || tasks.lock().pop();
        let work = || {
            while let Some(task) = take_task() {
                task();
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..helper_count {
                // If no thread can be started, the other threads take more of the tasks.
                let _ =
                    std::thread::Builder::new().name("table-io".into()).spawn_scoped(scope, work);
            }
            work();
        });
    }
}
