//! Reads the [parts](dlc_types::parts) of a job with `--out DIR/`, through the nodes that may
//! write to its destination.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::OnceLock;

use dlc_messages::client::{ConnectionRequest, PublishedModel, ReadRequest, Refusal, Reply};
use dlc_model::postprocess;
use dlc_rows::decode_parquet;
use dlc_tables::part::{DamagedPart, PART_BYTES_MAX, decode_part, read_model_record};
use dlc_types::JobId;
use dlc_types::job::OutputSpec;
use dlc_types::model::{HubCommit, ModelRecord, ModelSlot};
use dlc_types::parts::{PartFile, PartsSummary};
use dlc_types::row::Row;

use super::POLL_PERIOD_MIN;
use super::request::JobRequest;
use crate::error::{ErrorKind, OperationError};
use crate::{Client, ClientError, ask, registry};

/// Maximum number of nodes to try when looking up the Hugging Face commits of the models that
/// computed an existing table.
const ASKED_NODES_MAX: usize = 3;

/// Decodes the Parquet file of a part of a job with this output, or says why it cannot.
pub type PartDecoder = fn(&OutputSpec, &[u8]) -> Result<Vec<Row>, String>;

static TABLE_DECODER: OnceLock<PartDecoder> = OnceLock::new();

/// Makes all clients in this process use `decoder` for the parts of tables.
///
/// Whoever can write to a table can forge a part that exhausts the decoder's memory. A node has
/// clients for its web server and its console, so it passes a decoder that runs in a sandbox.
pub fn decode_tables_with(decoder: PartDecoder) {
    assert!(TABLE_DECODER.set(decoder).is_ok(), "a process chooses its decoder once");
}

/// Returns the addresses of the members that may write to the destination `root`.
///
/// # Errors
/// No member may write there, or the request fails.
pub fn find_writers(client: &mut Client, root: &str) -> Result<Vec<SocketAddr>, ClientError> {
    loop {
        match client.request(ReadRequest::Writers(root.into()))? {
            Reply::Writers(addresses) => return Ok(addresses),
            // A new coordinator waits for its members to report where they may write, but only for
            // a few seconds.
            Reply::Pending => std::thread::sleep(POLL_PERIOD_MIN),
            _ => return Err(client.unexpected()),
        }
    }
}

/// Finds the models of `request`, and returns one model, stored in the cluster, that combines them
/// all. If `out` is an existing table, a name on Hugging Face means the commit with which that
/// table was computed.
///
/// # Errors
/// As for [`registry::find_for`], or the models cannot be combined.
pub fn find_model(
    client: &mut Client,
    request: &JobRequest,
) -> Result<PublishedModel, ClientError> {
    let models = request.rows.models(&request.model);
    let mut commits = Vec::new();
    if let Some(root) = request.table_with_fixed_model()
        // Only a name such as OWNER/NAME can have a commit.
        && models.iter().any(|name| name.contains('/'))
    {
        commits = recorded_commits(client, root)?;
    }
    let found = models.find(&request.rows.output, |name, slot, request| {
        let recorded = commits.iter().find(|(recorded_slot, _)| recorded_slot == slot);
        registry::find_pinned(client, name, request, recorded.map(|(_, commit)| commit))
    });
    found?.publish(client)
}

/// Returns the commits of the Hugging Face models with which the table at `root` was computed.
fn recorded_commits(
    client: &mut Client,
    root: &str,
) -> Result<Vec<(ModelSlot, HubCommit)>, ClientError> {
    for addr in find_writers(client, root)?.into_iter().take(ASKED_NODES_MAX) {
        let mut node = Client::new(addr, client.keyring().clone());
        let reply = node.request(ConnectionRequest::TableCommits(root.into()));
        if let Ok(Reply::TableCommits(commits)) = reply {
            return Ok(commits);
        }
    }
    // If no node can read the table, go on without commits: the job will report the problem, or
    // create the table.
    Ok(Vec::new())
}

/// A reader of the parts in a job's destination.
pub(super) struct Parts {
    job: JobId,
    root: String,
    /// The nodes that can read the table's directory. The first node is used until it fails.
    nodes: VecDeque<Client>,
    /// The parts that have not been read yet, oldest first.
    pub(super) files: VecDeque<PartFile>,
    pub(super) models: PartModels,
}

/// The models that have computed the parts that were read so far.
pub(super) enum PartModels {
    Unread,
    /// All files have one model. The record is from the file that was read last.
    One(ModelRecord),
    MixedOrUnknown,
}

impl PartModels {
    fn add(&mut self, record: Option<ModelRecord>) {
        *self = match (&*self, record) {
            (PartModels::Unread, Some(record)) => PartModels::One(record),
            (PartModels::One(earlier), Some(record)) if earlier.is_same_model(&record) => {
                PartModels::One(record)
            }
            _ => PartModels::MixedOrUnknown,
        };
    }
}

impl Parts {
    /// Lists the parts of the table in `root`. For an ended job, fails unless the files still match
    /// `table`, the summary that the job has recorded.
    pub(super) fn list(
        client: &mut Client,
        job: JobId,
        root: &str,
        table: Option<&PartsSummary>,
    ) -> Result<Parts, ClientError> {
        let addresses = find_writers(client, root)?;
        let connect = |addr| Client::new(addr, client.keyring().clone());
        let nodes = addresses.into_iter().map(connect).collect();
        let mut parts = Parts {
            job,
            root: root.into(),
            nodes,
            files: VecDeque::new(),
            models: PartModels::Unread,
        };
        let files = parts.ask_any(|node| {
            let files =
                ask!(node.request(ConnectionRequest::ListParts(root.into())), Reply::Parts)?;
            if table.is_some_and(|table| table.fingerprint != PartFile::fingerprint(&files)) {
                return Err(PartError::Replaced { job, root: root.into() }.into());
            }
            Ok(files)
        })?;
        Ok(Parts { files: files.into(), ..parts })
    }

    /// Downloads and decodes one part of the table.
    pub(super) fn read(
        &mut self,
        part: PartFile,
        output: &OutputSpec,
    ) -> Result<Vec<Row>, ClientError> {
        let job = self.job;
        let root = self.root.clone();
        let content = self.ask_any(|node| download(node, &root, part))?;
        if content.len() as u64 != part.bytes {
            return Err(PartError::Replaced { job, root }.into());
        }
        // `decode` reports a damaged index.
        self.models.add(read_model_record(&content).unwrap_or_default());
        let path = format!("{root}/{}", part.name);
        let Some(decoder) = TABLE_DECODER.get() else { return decode(&path, content, output) };
        let rows = decode_part(content, output, |columns, file| {
            decoder(columns, &file).map_err(PartFault::Undecodable)
        });
        rows.map_err(|fault| PartError::Unreadable { path, fault }.into())
    }

    /// Runs `action` on each node in turn until it succeeds. A node may be down, or may see a
    /// different directory at the same path.
    fn ask_any<T>(
        &mut self,
        mut action: impl FnMut(&mut Client) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let mut result = Err(Refusal::NotWritable(self.root.clone()).into());
        for _ in 0..self.nodes.len() {
            result = action(&mut self.nodes[0]);
            if result.is_ok() {
                break;
            }
            self.nodes.rotate_left(1);
        }
        result
    }
}

/// Decodes in this process the part at `path`, which is in a destination or in SDFS, and belongs to
/// a job with this
/// `output`.
pub(super) fn decode(
    path: &str,
    content: Vec<u8>,
    output: &OutputSpec,
) -> Result<Vec<Row>, ClientError> {
    let rows = decode_part(content, output, |columns, file| {
        let rows = decode_parquet(&postprocess::schema(columns), file);
        rows.map_err(|error| PartFault::Undecodable(error.to_string()))
    });
    rows.map_err(|fault| PartError::Unreadable { path: path.into(), fault }.into())
}

/// Reads a part of the table up to its listed size, or less if it has shrunk.
fn download(node: &mut Client, root: &str, part: PartFile) -> Result<Vec<u8>, ClientError> {
    let mut content = Vec::new();
    while (content.len() as u64) < part.bytes.min(PART_BYTES_MAX) {
        let offset = content.len() as u64;
        let request = ConnectionRequest::ReadPart { root: root.into(), name: part.name, offset };
        let chunk = ask!(node.request(request), Reply::Bytes)?;
        if chunk.is_empty() {
            break;
        }
        content.extend(chunk);
    }
    Ok(content)
}

/// Why the parts with a job's rows cannot be read.
#[derive(Debug, thiserror::Error)]
enum PartError {
    /// The destination no longer has the parts that it had when the job ended.
    #[error(
        "a later run has replaced the rows of job {job} in {root}, or someone has changed its parts: \
         ask for the rows of the latest job, or read the parts directly"
    )]
    Replaced {
        /// The job.
        job: JobId,
        /// The job's destination.
        root: String,
    },
    /// A part is damaged or cannot be decoded.
    #[error("{path} {fault}: delete it, and run the job again")]
    Unreadable {
        /// The path, the address or the SDFS name of the file.
        path: String,
        /// What is wrong with the file.
        fault: PartFault,
    },
}

/// What is wrong with a part. Each message completes a sentence that starts with the file's path.
#[derive(Debug, thiserror::Error)]
enum PartFault {
    /// The part is not as it was written.
    #[error("is damaged, because {0}")]
    Damaged(#[from] DamagedPart),
    /// The part is intact, but does not decode as a table with the job's columns.
    #[error("cannot be decoded ({0})")]
    Undecodable(String),
}

impl OperationError for PartError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Conflict
    }
}
