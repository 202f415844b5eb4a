//! Ends a run: removes the replaced rows, writes the manifest, and releases the lease.

use std::collections::VecDeque;

use dlc_protocol::failpoints::{self, Failpoint};
use dlc_protocol::listing::ByteRange;
use dlc_protocol::parts::{DestinationFile, IdentityKind, PartFile};
use dlc_protocol::results::Row;

use crate::contents::list_parts;
use crate::environment::Environment;
use crate::error::WriteError;
use crate::manifest;
use crate::orders::{Goal, RunCounts, WriterOrders};
use crate::part::PartIndex;
use crate::session::Destination;
use crate::table::{Part, find_current};

pub(crate) struct Closing {
    goal: Goal,
    /// For each part that is not examined yet, oldest first, which of its rows stay.
    remaining: VecDeque<Vec<bool>>,
    /// What every part must declare.
    embedding_length: Option<u32>,
}

impl Closing {
    pub(crate) fn new(Destination { lease, table, .. }: &Destination, goal: Goal) -> Closing {
        let mut staying = find_current(&table.parts);
        let earlier = &table.parts[..table.count_before(lease.record.first_epoch)];
        for (part, staying) in earlier.iter().zip(&mut staying) {
            for (row, stays) in part.index.rows.iter().zip(staying) {
                // A completed listing has met every fault that still exists.
                *stays &= row.identity.kind != IdentityKind::Fault || goal == Goal::Abandon;
                *stays |= failpoints::is_active(Failpoint::StaleRowKept);
            }
        }
        Closing { goal, remaining: staying.into(), embedding_length: table.lengths().common() }
    }

    /// Queues the change of one part, or else the end of the run.
    pub(crate) fn step(
        &mut self,
        destination: &mut Destination,
        orders: &WriterOrders,
        environment: &mut dyn Environment,
    ) -> Result<(), WriteError> {
        let at = destination.table.parts.len() - self.remaining.len();
        let Some(staying) = self.remaining.pop_front() else {
            if let Goal::Complete(counts) = self.goal {
                check_parts(destination, counts, environment)?;
                let manifest = manifest::complete(orders, &destination.table, counts);
                destination.lease.publish(DestinationFile::Manifest, manifest);
            }
            destination.lease.release(Some(destination.table.summary()));
            return Ok(());
        };
        let part = &destination.table.parts[at];
        let file = part.file;
        if !staying.contains(&true) {
            destination.withdraw_manifest(orders);
            destination.lease.delete(DestinationFile::Part(file.name));
            destination.table.parts.remove(at);
        } else if staying.contains(&false) || part.index.declared_length != self.embedding_length {
            let mut rows = read_rows(environment, orders, file)?;
            let mut staying = staying.into_iter();
            rows.retain(|_| staying.next() == Some(true));
            let length = self.embedding_length;
            destination.table.parts[at] =
                destination.publish_part(orders, environment, file.name, &rows, length)?;
        }
        Ok(())
    }
}

/// Fails if someone has deleted or overwritten a part during the run. The listing shows what this
/// writer has lost, and the counts what its predecessors have.
fn check_parts(
    Destination { lease, table, .. }: &Destination,
    counts: RunCounts,
    environment: &dyn Environment,
) -> Result<(), WriteError> {
    let rows = |parts: &[Part]| parts.iter().map(|part| part.rows() as u64).sum::<u64>();
    let (earlier, own) = table.parts.split_at(table.count_before(lease.record.first_epoch));
    let stored = list_parts(environment.storage())?;
    let is_intact = table.parts.iter().map(|part| part.file).eq(stored)
        && rows(own) >= counts.computed
        && rows(earlier) >= counts.unchanged;
    if is_intact { Ok(()) } else { Err(WriteError::PartsChanged) }
}

fn read_rows(
    environment: &mut dyn Environment,
    orders: &WriterOrders,
    PartFile { name, bytes }: PartFile,
) -> Result<Vec<Row>, WriteError> {
    let range = ByteRange { offset: 0, length: bytes };
    let file = environment.storage().read(DestinationFile::Part(name), range)?;
    let damaged = |cause| WriteError::Damaged(name, cause);
    let index = PartIndex::of_file(&file).map_err(damaged)?;
    let rows = environment.decode(&orders.spec.output, &file);
    index.complete(rows.map_err(|cause| WriteError::Decode(name, cause))?).map_err(damaged)
}
