//! Serialization of [`Jobs`] for Raft snapshots. Shared input lists are stored only once.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use dlc_types::encoding::stored::converted;
use dlc_types::{JobId, ModelName};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::migrations::JobV4;
use super::{Inputs, Job, Jobs, ModelVersion, StoredInputs};

#[derive(Serialize, Deserialize)]
struct JobsSnapshot<'a> {
    uptime: Duration,
    models: Cow<'a, BTreeMap<ModelName, ModelVersion>>,
    removed_models: Cow<'a, [ModelName]>,
    lists: Vec<Arc<StoredInputs>>,
    jobs: Vec<JobSnapshot<'a>>,
    history: Cow<'a, VecDeque<JobId>>,
    next_id: u64,
    revision: u64,
}

#[derive(Serialize, Deserialize)]
struct JobSnapshot<'a> {
    #[serde(deserialize_with = "converted::<5, JobV4, _, _>")]
    job: Cow<'a, Job>,
    /// Index of the job's input list in `JobsSnapshot::lists`, if it is an unfinished job over SDFS
    /// files.
    list: Option<u32>,
}

impl Serialize for Jobs {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut lists: Vec<Arc<StoredInputs>> = Vec::new();
        let mut jobs = Vec::with_capacity(self.jobs.len());
        for job in self.jobs.values() {
            // Jobs that share a list also share the pins that keep its files in SDFS, so the
            // sharing must survive a snapshot.
            let mut list_index = None;
            if !job.has_ended()
                && let Some(list) = job.inputs.stored()
            {
                let position = lists.iter().position(|known| Arc::ptr_eq(known, list));
                list_index = Some(position.unwrap_or(lists.len()) as u32);
                if position.is_none() {
                    lists.push(Arc::clone(list));
                }
            }
            jobs.push(JobSnapshot { job: Cow::Borrowed(job), list: list_index });
        }
        let snapshot = JobsSnapshot {
            uptime: self.uptime,
            models: Cow::Borrowed(&self.models),
            removed_models: Cow::Borrowed(&self.removed_models),
            jobs,
            lists,
            history: Cow::Borrowed(&self.history),
            next_id: self.next_id,
            revision: self.revision,
        };
        snapshot.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Jobs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Jobs, D::Error> {
        let snapshot = JobsSnapshot::deserialize(deserializer)?;
        let mut jobs = Jobs {
            uptime: snapshot.uptime,
            models: snapshot.models.into_owned(),
            removed_models: snapshot.removed_models.into_owned(),
            history: snapshot.history.into_owned(),
            next_id: snapshot.next_id,
            revision: snapshot.revision,
            ..Jobs::default()
        };
        for JobSnapshot { job, list } in snapshot.jobs {
            let mut job = job.into_owned();
            if let Some(index) = list {
                let list = snapshot.lists.get(index as usize);
                // The total leaves out the files that need no row.
                let Some(list) = list.filter(|list| list.files.len() as u64 >= job.total) else {
                    let message = format!("the snapshot lacks the input list of job {}", job.id);
                    return Err(D::Error::custom(message));
                };
                job.inputs = Inputs::Stored(Arc::clone(list));
            }
            if !job.has_ended() {
                jobs.unfinished.insert(job.id);
            }
            jobs.jobs.insert(job.id, job);
        }
        Ok(jobs)
    }
}
