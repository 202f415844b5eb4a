//! Decides whether a job may write to its destination, and acquires the [table
//! lease](crate::table::table_lease). A destination that is refused is not changed.

use std::collections::BTreeSet;

use dlc_types::Time;
use dlc_types::model::{HubCommit, ModelSlot};
use dlc_types::parts::{MissingParts, PartFile};

use crate::environment::{Environment, Storage, StorageError};
use crate::error::WriteError;
use crate::orders::WriterOrders;
use crate::settings::Settings;
use crate::storage::contents::{Contents, IfForeign, Lister};
use crate::table::manifest::{Manifest, VERSION};
use crate::table::table_lease::{TABLE_LEASE_TIME, TableLease, TableLeaseRecord};

/// The state of a writer until it has acquired the table lease.
#[derive(Default)]
pub(crate) struct Admission {
    /// The table lease of another run, and when it was first seen.
    watched: Option<(TableLeaseRecord, Time)>,
    /// The epoch and the content of the lease file to create in the next step.
    decided: Option<(u32, TableLeaseRecord)>,
    /// The listing of the destination, while it is in progress.
    lister: Option<Lister>,
    /// The complete listing, if a later access has failed and is to be repeated.
    listed: Option<Contents>,
}

/// The result of one [`Admission::step`].
pub(crate) enum Decision {
    /// The table lease is neither acquired nor refused yet. Call `Admission::step` again.
    Undecided,
    /// The job with this id, which belongs to another run, holds a table lease that has not expired
    /// yet.
    Wait(u64),
    Acquired(Box<TableLease>),
}

impl Admission {
    /// Checks that the job may write to the destination, or creates the table lease if the previous
    /// step has passed those checks.
    pub(crate) fn step(
        &mut self,
        now: Time,
        orders: &WriterOrders,
        environment: &dyn Environment,
    ) -> Result<Decision, WriteError> {
        let storage = environment.storage();
        if let Some((epoch, record)) = self.decided.clone() {
            let acquired = TableLease::acquire(storage, epoch, record)?;
            self.decided = None;
            return match acquired {
                Some(lease) => Ok(Decision::Acquired(Box::new(lease))),
                // Another writer was faster. The next step examines that writer's table lease.
                None => Ok(Decision::Undecided),
            };
        }
        let Some(contents) = self.list(orders, environment)? else {
            return Ok(Decision::Undecided);
        };
        let decision = self.decide(now, orders, environment, &contents);
        if decision.is_err() {
            self.listed = Some(contents);
        }
        decision
    }

    /// Continues to list the destination, and returns its contents once they are complete.
    fn list(
        &mut self,
        orders: &WriterOrders,
        environment: &dyn Environment,
    ) -> Result<Option<Contents>, WriteError> {
        if self.listed.is_some() {
            return Ok(self.listed.take());
        }
        let lister = match &mut self.lister {
            Some(lister) => lister,
            None => self.lister.insert(begin_listing(orders, environment)?),
        };
        let contents = match lister.step(environment.storage()) {
            Err(StorageError::Missing) if orders.first_epoch.is_some() => {
                return Err(WriteError::LeaseMissing);
            }
            result => result?,
        };
        if contents.is_some() {
            self.lister = None;
        }
        Ok(contents)
    }

    /// Checks that the job may write to a destination with these `contents`, and chooses its table
    /// lease.
    fn decide(
        &mut self,
        now: Time,
        orders: &WriterOrders,
        environment: &dyn Environment,
        contents: &Contents,
    ) -> Result<Decision, WriteError> {
        let storage = environment.storage();
        let manifest = if contents.has_manifest { Manifest::read(storage)? } else { None };
        // The version comes first, because the files of a later release may look foreign.
        if let Some(manifest) = &manifest
            && manifest.version > VERSION
        {
            return Err(WriteError::UnknownVersion { found: manifest.version, supported: VERSION });
        }
        // `first_epoch` is `None` until the Raft log records that the job has opened the table, so
        // the next check applies only to a job that has not started. A mistyped `--out` must not
        // put parts among someone else's files.
        if orders.first_epoch.is_none()
            && let Some(name) = &contents.foreign
        {
            return Err(WriteError::Foreign(name.clone()));
        }
        let latest = TableLeaseRecord::read_latest(storage, &contents.leases)?;
        let mut record = new_record(orders, contents.next_epoch());
        match latest {
            Some(latest) if latest.run == record.run => record = take_over(latest, orders)?,
            // This node sees an old copy of the table, as after a restart without its mount.
            Some(latest) if orders.first_epoch.is_some_and(|epoch| latest.first_epoch < epoch) => {
                return Err(WriteError::LeaseMissing);
            }
            // The job has held the table lease before. Another run may have changed the table
            // since, so the Raft log's record of which inputs have rows there no longer holds.
            Some(_) if orders.first_epoch.is_some() => return Err(WriteError::TakenOver),
            None if orders.first_epoch.is_some() => return Err(WriteError::LeaseMissing),
            latest => {
                if contents.has_manifest && manifest.is_none() {
                    return Err(WriteError::ForeignManifest);
                }
                if let Some(settings) = recorded_settings(storage, contents)? {
                    record.settings = settings.clone().continued(orders)?;
                    record.earlier_settings = Some(settings);
                } else if let Some(settings) = manifest.and_then(|manifest| manifest.settings)
                    && let Ok(settings) = settings.continued(orders)
                {
                    // All parts are missing. The user may begin anew with other settings, but may
                    // also restore those parts later.
                    record.settings = settings;
                }
                check_tags(&contents.parts, &record.settings)?;
                if let Some(unfinished) = latest.as_ref().filter(|latest| !latest.has_completed()) {
                    record.missing_parts = unfinished.missing_parts.clone();
                }
                // This comes last, so that a job does not wait for the table lease only to be
                // refused.
                if let Some(held) = latest.filter(|latest| !latest.is_released)
                    && !held.process.as_ref().is_some_and(|holder| environment.has_ended(holder))
                    && !self.poll_expiry(now, &held)?
                {
                    return Ok(Decision::Wait(held.job));
                }
            }
        }
        record.process = environment.own_process();
        self.decided = Some((contents.next_epoch(), record));
        Ok(Decision::Undecided)
    }

    /// Returns whether another run's table lease has stayed unchanged for [`TABLE_LEASE_TIME`] on
    /// this node's clock. Starts the timer at the first call, and fails if the lease is certainly
    /// in use.
    fn poll_expiry(&mut self, now: Time, held: &TableLeaseRecord) -> Result<bool, WriteError> {
        let (first, since) = self.watched.get_or_insert_with(|| (held.clone(), now));
        if first != held {
            if held.is_confirmed {
                return Err(WriteError::Busy(held.job));
            }
            // The writer of a job that has ended may wake from a pause and still renew a table
            // lease that the Raft log has not confirmed. It soon stops, so restart the timer
            // instead of failing.
            *first = held.clone();
            *since = now;
        }
        Ok(*since + TABLE_LEASE_TIME <= now)
    }
}

/// Begins to list the destination, and first creates it if the job has not started.
fn begin_listing(
    orders: &WriterOrders,
    environment: &dyn Environment,
) -> Result<Lister, WriteError> {
    if orders.first_epoch.is_some() {
        // A stray file must not fail a running job. Nor is a missing destination created again:
        // this node may only lack the mount.
        return Ok(Lister::new("", IfForeign::Continue));
    }
    check_ancestors(environment)?;
    environment.storage().prepare()?;
    Ok(Lister::new("", IfForeign::Stop))
}

/// Fails if the destination is inside the directory of another table.
fn check_ancestors(environment: &dyn Environment) -> Result<(), WriteError> {
    for (path, manifest) in environment.read_outer_manifests() {
        if Manifest::parse(&manifest).is_some() {
            return Err(WriteError::Nested(path));
        }
    }
    Ok(())
}

fn new_record(orders: &WriterOrders, epoch: u32) -> TableLeaseRecord {
    TableLeaseRecord {
        run: orders.parts.run.to_string(),
        job: orders.job.0,
        generation: orders.generation,
        first_epoch: epoch,
        renewals: 0,
        process: None,
        is_confirmed: false,
        is_released: false,
        table: None,
        summary: None,
        path_rows: Vec::new(),
        missing_parts: MissingParts::default(),
        pending_deletions: BTreeSet::new(),
        settings: Settings::new(orders),
        earlier_settings: None,
    }
}

/// Returns the content of the lease file with which this node takes over the table from the
/// `previous` holder in the same job. The Raft log has deposed that holder, so there is no need to
/// wait for its table lease to expire.
fn take_over(
    previous: TableLeaseRecord,
    orders: &WriterOrders,
) -> Result<TableLeaseRecord, WriteError> {
    // This node's log is behind: the table lease belongs to this writer's own successor.
    if previous.generation > orders.generation {
        return Err(WriteError::Deposed);
    }
    if orders.first_epoch.is_some_and(|epoch| epoch != previous.first_epoch) {
        return Err(WriteError::TakenOver);
    }
    Ok(TableLeaseRecord {
        generation: orders.generation,
        renewals: previous.renewals.wrapping_add(1),
        // `table` holds the final totals once the run has ended. The table lease then stays
        // released, and this writer only reports the end again.
        is_released: previous.table.is_some(),
        ..previous
    })
}

/// Returns the model, options and dataset that a table's rows were computed with, if it has rows.
fn recorded_settings(
    storage: &dyn Storage,
    contents: &Contents,
) -> Result<Option<Settings>, StorageError> {
    // A run that has failed before its first part must not bind the next run to its mistake.
    if contents.parts.is_empty() {
        return Ok(None);
    }
    Ok(match TableLeaseRecord::read_latest(storage, &contents.leases)? {
        Some(lease) => Some(lease.settings),
        // The table was copied without its table lease, or someone has deleted the lease.
        None if contents.has_manifest => {
            Manifest::read(storage)?.and_then(|manifest| manifest.settings)
        }
        None => None,
    })
}

/// Returns the Hugging Face commits of the models with which a table was computed. May block.
///
/// # Errors
/// The destination is missing, or its storage fails.
pub fn recorded_commits(
    storage: &dyn Storage,
) -> Result<Vec<(ModelSlot, HubCommit)>, StorageError> {
    let contents = Contents::list(storage, "", IfForeign::Stop)?;
    let Some(Settings { recipe, .. }) = recorded_settings(storage, &contents)? else {
        return Ok(Vec::new());
    };
    let mut commits = Vec::new();
    commits.extend(recipe.commit.map(|commit| (ModelSlot::First, commit)));
    commits.extend(recipe.each_box_commit.map(|commit| (ModelSlot::EachBox, commit)));
    for (column, commit) in recipe.also_commits {
        commits.push((ModelSlot::Also(column), commit));
    }
    Ok(commits)
}

/// Fails if one of `parts` belongs to a table with other settings.
pub(crate) fn check_tags(parts: &[PartFile], settings: &Settings) -> Result<(), WriteError> {
    let tag = settings.tag();
    match parts.iter().find(|part| part.name.tag != tag) {
        Some(part) => Err(WriteError::UnknownPart(part.name)),
        None => Ok(()),
    }
}
