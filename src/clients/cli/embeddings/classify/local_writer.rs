//! Drives a table's [`Writer`] in this process, for rows that no node computes.
//!
//! This takes the place of the coordinator and its log. If the process ends early, the table is as
//! a killed job leaves it, and the next run continues it.

use std::sync::Arc;
use std::time::Instant;

use dlc_client::ErrorKind;
use dlc_model::postprocess;
use dlc_os::process_id;
use dlc_os::terminal::notice;
use dlc_rows::{TableWriter, Value};
use dlc_storage::Writable;
use dlc_tables::{
    Cause, Completion, EarlierRows, Encoder, Environment, Goal, PendingPart, Storage, TableLayout,
    Task, Writer, WriterOrders, WriterReport,
};
use dlc_types::encoding::stored::Stored as _;
use dlc_types::job::{JobSpec, OutputSpec};
use dlc_types::part_format::{PartKind, is_full};
use dlc_types::parts::{
    Identity, InputState, NamedIdentity, PartsSummary, SourceColumns, Verdict, WriterActivity,
};
use dlc_types::row::Row;
use dlc_types::source::kept;
use dlc_types::source::selection::Format;
use dlc_types::{Blob, BlobId, Digest, FileName, JobId, LocatedBlob, Term, Time};

use crate::CommandError;
use crate::error::Failure;

/// A table whose lease this process holds.
pub(super) struct LocalWriter {
    driver: Driver,
    earlier: Arc<EarlierRows>,
    first_epoch: u32,
    completion: Completion,
    /// The number of inputs that were looked up.
    inputs: u32,
    parts: u32,
    /// The rows of the next part, and their size.
    rows: Vec<Row>,
    row_bytes: u64,
}

impl LocalWriter {
    /// Opens the table of the job `spec`, whose model has these `labels`.
    pub(super) fn open(spec: &JobSpec, labels: &[String]) -> Result<LocalWriter, CommandError> {
        let mut driver = Driver::new(spec, labels)?;
        let (opened, earlier) =
            driver.run_until(|report| report.status.opened.zip(report.earlier))?;
        driver.orders.first_epoch = Some(opened.first_epoch);
        if let Some(columns) = opened.earlier_columns {
            let widened = kept::widen(&columns.kept, &driver.orders.columns.kept);
            let refusal =
                |conflict| format!("cannot keep a column of {}: {conflict}", spec.dataset);
            driver.orders.columns.kept =
                widened.map_err(|conflict| WriterError(refusal(conflict)))?;
        }
        Ok(LocalWriter {
            driver,
            earlier,
            first_epoch: opened.first_epoch,
            completion: Completion::default(),
            inputs: 0,
            parts: 0,
            rows: Vec::new(),
            row_bytes: 0,
        })
    }

    pub(super) fn root(&self) -> &str {
        &self.driver.orders.parts.root
    }

    /// Records how large the kept `values` of a row are, which later readers of its part must know.
    pub(super) fn measure_kept(&mut self, values: &[Value]) {
        for (column, value) in self.driver.orders.columns.kept.iter_mut().zip(values) {
            column.extent = column.extent.merge(value.extent());
        }
    }

    /// Returns how each of `inputs` compares with its earlier row, and the identity of its row.
    pub(super) fn look_up(&mut self, inputs: Vec<NamedIdentity>) -> Vec<(InputState, Identity)> {
        let verdicts = self.earlier.lookup(&inputs, &self.completion.claimed);
        let mut found = Vec::with_capacity(inputs.len());
        for (input, Verdict { state, claimed, .. }) in inputs.into_iter().zip(verdicts) {
            let mut serial = Identity::new_serial(self.first_epoch, self.inputs);
            self.inputs += 1;
            if !claimed.is_empty() {
                serial = claimed.start;
                self.completion.claimed.insert(claimed);
            }
            self.completion.unchanged += u64::from(state == InputState::Unchanged);
            found.push((state, input.identity.with_serial(serial)));
        }
        found
    }

    /// Adds `rows`, which have the identities from [`LocalWriter::look_up`]. Also renews the lease.
    pub(super) fn add(&mut self, rows: Vec<Row>) -> Result<(), CommandError> {
        self.completion.rows += rows.len() as u64;
        self.row_bytes += rows.iter().map(|row| row.bytes() as u64).sum::<u64>();
        self.rows.extend(rows);
        if is_full(self.rows.len() as u64, self.row_bytes) {
            return self.write_part();
        }
        self.driver.step().map(drop)
    }

    /// Completes the table, and returns its totals.
    pub(super) fn close(mut self) -> Result<PartsSummary, CommandError> {
        if !self.rows.is_empty() {
            self.write_part()?;
        }
        self.driver.orders.goal = Goal::Complete(self.completion);
        self.driver.run_until(|report| match report.status.activity {
            WriterActivity::Closed(table) => table,
            _ => None,
        })
    }

    fn write_part(&mut self) -> Result<(), CommandError> {
        let content = std::mem::take(&mut self.rows).to_stored();
        self.row_bytes = 0;
        let id = BlobId { term: Term(0), counter: self.parts.into() };
        let name = FileName::for_job_results(self.driver.orders.job);
        let blob = Blob { id, name, bytes: content.len() as u64, digest: Digest::of(&content) };
        let file = LocatedBlob { blob, holders: Vec::new() };
        // The writer encodes a part of this kind itself.
        let part = PendingPart { file, kind: PartKind::Settled, sequence: self.parts };
        self.parts += 1;
        self.driver.environment.pending = content;
        self.driver.orders.pending = vec![part];
        self.driver.run_until(|report| report.status.written.contains(&id).then_some(()))?;
        self.driver.orders.pending.clear();
        Ok(())
    }
}

/// A writer with its orders and its clock.
struct Driver {
    writer: Writer,
    orders: WriterOrders,
    environment: LocalEnvironment,
    started: Instant,
    /// Why the writer has last waited, as the user was told.
    delay: String,
}

impl Driver {
    fn new(spec: &JobSpec, labels: &[String]) -> Result<Driver, WriterError> {
        let parts = spec.parts().expect("the job writes a directory").clone();
        let root = parts.root.clone();
        let failed = |cause: Cause| WriterError(format!("cannot write to {root}: {cause}"));
        let writable =
            Writable::new(&[root.as_str().into()], &[]).map_err(|error| failed(error.into()))?;
        let storage = writable.destination(&root).map_err(|error| failed(error.into()))?;
        let orders = WriterOrders {
            job: JobId(0),
            generation: 1,
            spec: spec.clone(),
            parts,
            format: Format::Parquet,
            columns: SourceColumns { input: None, kept: spec.output.kept.clone() },
            first_epoch: None,
            pending: Vec::new(),
            labels: None,
            node_count: 1,
            goal: Goal::Collect,
        };
        let labels = labels.into();
        Ok(Driver {
            writer: Writer::new(orders.clone()),
            orders,
            environment: LocalEnvironment { writable, root, storage, labels, pending: Vec::new() },
            started: Instant::now(),
            delay: String::new(),
        })
    }

    fn now(&self) -> Time {
        Time(0) + self.started.elapsed()
    }

    /// Makes one step. Returns the writer's report if it has one, and the time of the next step.
    fn step(&mut self) -> Result<(Option<WriterReport>, Time), CommandError> {
        self.writer.handle_orders(self.orders.clone());
        let due = self.writer.step(self.now(), &self.environment);
        let report = self.writer.poll_report(self.now());
        match report.as_ref().map(|report| &report.status.activity) {
            // No other node could do better.
            Some(
                WriterActivity::Refused(reason)
                | WriterActivity::Denied(reason)
                | WriterActivity::Failing(reason),
            ) => return Err(WriterError(reason.clone()).into()),
            Some(WriterActivity::Waiting(reason) | WriterActivity::Stalled { reason, .. })
                if *reason != self.delay =>
            {
                notice(&format!("waiting: {reason}"));
                self.delay.clone_from(reason);
            }
            _ => {}
        }
        Ok((report, due))
    }

    /// Makes steps until `extract` finds something in a report.
    fn run_until<T>(
        &mut self,
        extract: impl Fn(WriterReport) -> Option<T>,
    ) -> Result<T, CommandError> {
        loop {
            let (report, due) = self.step()?;
            if let Some(found) = report.and_then(&extract) {
                return Ok(found);
            }
            std::thread::sleep(due.since(self.now()));
        }
    }
}

struct LocalEnvironment {
    writable: Writable,
    root: String,
    storage: Box<dyn Storage + Send>,
    /// The model's classes, which each part records.
    labels: Vec<String>,
    /// The rows of the part that is being added.
    pending: Vec<u8>,
}

impl Encoder for LocalEnvironment {
    fn embedding_length(&self, _: &OutputSpec, _: &Row) -> Option<u32> {
        None
    }

    fn encode(&self, layout: TableLayout, preamble: &[u8], rows: &[Row]) -> Result<Vec<u8>, Cause> {
        let schema = postprocess::schema(layout.output);
        let mut table = TableWriter::with_preamble(Vec::new(), schema, layout.model, preamble);
        table.record_labels(&self.labels);
        table.record_model(layout.model_record);
        rows.iter().try_for_each(|row| table.write_row(row))?;
        Ok(table.finish()?)
    }
}

impl Environment for LocalEnvironment {
    fn encoder(&self) -> &dyn Encoder {
        self
    }

    fn storage(&self) -> &dyn Storage {
        &*self.storage
    }

    fn read_outer_manifests(&self) -> Vec<(String, Vec<u8>)> {
        self.writable.read_outer_manifests(&self.root)
    }

    fn read_stored(&self, _: &LocatedBlob) -> Option<Vec<u8>> {
        Some(self.pending.clone())
    }

    fn decode(&self, output: &OutputSpec, file: &[u8]) -> Result<Vec<Row>, Cause> {
        Ok(dlc_rows::decode_parquet(&postprocess::schema(output), file.into())?)
    }

    fn own_process(&self) -> Option<String> {
        process_id::own()
    }

    fn has_ended(&self, process: &str) -> bool {
        process_id::has_ended(process)
    }

    fn run_concurrently(&self, tasks: Vec<Task<'_>>) {
        std::thread::scope(|scope| {
            for task in tasks {
                scope.spawn(task);
            }
        });
    }
}

/// The table refuses the run, or cannot be written. The writer's message names the remedy.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct WriterError(String);

impl Failure for WriterError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Conflict
    }
}
