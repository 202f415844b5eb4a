//! Decides whether a job may write to its destination, and acquires the lease. A destination that is
//! refused is not changed.

use dlc_protocol::model::HubCommit;
use dlc_protocol::parts::{DestinationFile, PartFile};
use dlc_protocol::types::Time;

use crate::contents::{Contents, IfForeign};
use crate::environment::{Environment, Storage, StorageError};
use crate::error::WriteError;
use crate::lease::{LEASE_TIME, Lease, LeaseRecord, Removals};
use crate::manifest::{Manifest, VERSION};
use crate::orders::WriterOrders;
use crate::settings::Settings;

/// A writer without a lease.
#[derive(Default)]
pub(crate) struct Admission {
    /// The lease of another run, and when it was first seen.
    watched: Option<(LeaseRecord, Time)>,
    /// The lease to create in the next step.
    decided: Option<(u32, LeaseRecord)>,
}

/// The result of one step.
pub(crate) enum Decision {
    /// Step again.
    Undecided,
    /// The lease of this job has not expired yet.
    Wait(u64),
    Acquired(Box<Lease>),
}

impl Admission {
    pub(crate) fn step(
        &mut self,
        now: Time,
        orders: &WriterOrders,
        environment: &dyn Environment,
    ) -> Result<Decision, WriteError> {
        let storage = environment.storage();
        if let Some((epoch, record)) = self.decided.take() {
            let lease = Lease::acquire(storage, epoch, record)?;
            return Ok(lease.map_or(Decision::Undecided, |lease| Decision::Acquired(lease.into())));
        }
        if orders.first_epoch.is_none() {
            check_ancestors(environment)?;
            storage.prepare()?;
        }
        let if_foreign = orders.first_epoch.map_or(IfForeign::Stop, |_| IfForeign::Continue);
        let contents = Contents::list(storage, "", if_foreign)?;
        let manifest =
            contents.has_manifest.then(|| Manifest::read(storage)).transpose()?.flatten();
        if let Some(manifest) = manifest.as_ref().filter(|manifest| manifest.version > VERSION) {
            return Err(WriteError::UnknownVersion(manifest.version));
        }
        if let Some(name) = contents.foreign.clone().filter(|_| if_foreign == IfForeign::Stop) {
            return Err(WriteError::Foreign(name));
        }
        let latest = LeaseRecord::read_latest(storage, &contents.leases)?;
        let mut record = new_record(orders, contents.next_epoch());
        match latest {
            Some(latest) if latest.run == record.run => record = succeed(latest, orders)?,
            Some(_) if orders.first_epoch.is_some() => return Err(WriteError::TakenOver),
            None if orders.first_epoch.is_some() => return Err(WriteError::LeaseMissing),
            latest => {
                if contents.has_manifest && manifest.is_none() {
                    return Err(WriteError::Foreign(DestinationFile::Manifest.to_string()));
                }
                if let Some(settings) = recorded_settings(storage, &contents)? {
                    record.settings = settings.continued(&orders.spec, &orders.parts)?;
                }
                check_tags(&contents.parts, &record.settings)?;
                if let Some(held) = latest.filter(|latest| !latest.is_released)
                    && !self.has_expired(now, &held)?
                {
                    return Ok(Decision::Wait(held.job));
                }
            }
        }
        self.decided = Some((contents.next_epoch(), record));
        Ok(Decision::Undecided)
    }

    /// Uses only this node's clock. Fails if the lease is certainly in use.
    fn has_expired(&mut self, now: Time, held: &LeaseRecord) -> Result<bool, WriteError> {
        let (first, since) = self.watched.get_or_insert_with(|| (held.clone(), now));
        if first != held {
            if held.is_confirmed {
                return Err(WriteError::Busy(held.job));
            }
            *first = held.clone();
            *since = now;
        }
        Ok(*since + LEASE_TIME <= now)
    }
}

/// Fails if the destination is inside another one.
fn check_ancestors(environment: &dyn Environment) -> Result<(), WriteError> {
    let mut outer = environment.read_outer_manifests().into_iter();
    let table = outer.find(|(_, manifest)| Manifest::parse(manifest).is_some());
    table.map_or(Ok(()), |(path, _)| Err(WriteError::Nested(path)))
}

fn new_record(orders: &WriterOrders, epoch: u32) -> LeaseRecord {
    LeaseRecord {
        run: orders.parts.run.to_string(),
        job: orders.job.0,
        generation: orders.generation,
        first_epoch: epoch,
        renewals: 0,
        is_confirmed: false,
        is_released: false,
        table: None,
        removed: Removals::default(),
        summary: None,
        settings: Settings::new(&orders.spec, &orders.parts),
    }
}

/// Continues the lease of the job's previous writer. The log has deposed it, so nothing must expire.
fn succeed(previous: LeaseRecord, orders: &WriterOrders) -> Result<LeaseRecord, WriteError> {
    if previous.generation > orders.generation {
        return Err(WriteError::Deposed);
    }
    if orders.first_epoch.is_some_and(|epoch| epoch != previous.first_epoch) {
        return Err(WriteError::TakenOver);
    }
    Ok(LeaseRecord {
        generation: orders.generation,
        renewals: previous.renewals.wrapping_add(1),
        is_released: previous.table.is_some(),
        ..previous
    })
}

/// Returns the settings of the rows in a destination, if it has any.
fn recorded_settings(
    storage: &dyn Storage,
    contents: &Contents,
) -> Result<Option<Settings>, StorageError> {
    if contents.parts.is_empty() {
        return Ok(None);
    }
    Ok(match LeaseRecord::read_latest(storage, &contents.leases)? {
        Some(lease) => Some(lease.settings),
        None if contents.has_manifest => {
            Manifest::read(storage)?.and_then(|manifest| manifest.settings)
        }
        None => None,
    })
}

/// Returns the commit of the hub model with which a table was computed. May block.
///
/// # Errors
/// The destination is missing, or its storage fails.
pub fn recorded_commit(storage: &dyn Storage) -> Result<Option<HubCommit>, StorageError> {
    let contents = Contents::list(storage, "", IfForeign::Stop)?;
    Ok(recorded_settings(storage, &contents)?.and_then(|settings| settings.recipe.commit))
}

/// Fails if one of `parts` belongs to a table with other settings.
pub(crate) fn check_tags(parts: &[PartFile], settings: &Settings) -> Result<(), WriteError> {
    let tag = settings.tag();
    let other = parts.iter().find(|part| part.name.tag != tag);
    other.map_or(Ok(()), |part| Err(WriteError::UnknownPart(part.name)))
}
