//! `infer` on local images: uploads a temporary dataset, and submits a job over it.
//!
//! Clients are slow, and die at any step. `convergence` checks that nothing of an upload remains,
//! and `job_results` that a job has kept its inputs for as long as it needed them.

use std::rc::{Rc, Weak};
use std::time::Duration;

use dlc_messages::client::UploadRequest;
use dlc_messages::datasets::{
    DatasetCommand, DatasetEntry, DatasetUpload, RENEWAL_INTERVAL, TEMPORARY_TTL,
};
use dlc_types::job::{JobSpec, SourceSpec};
use dlc_types::{FileName, FileRole};
use test_checkers::Failure;

use crate::clients::model_key;
use crate::event_loop::Sim;
use crate::network::HostId;
use crate::workload::{Operation, Plan};

/// A step of a client after it has begun its dataset.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Step {
    Put,
    Append,
    Commit,
    Submit,
}

pub const STEPS: [Step; 4] = [Step::Put, Step::Append, Step::Commit, Step::Submit];

/// How one client behaves. A job needs nothing from its client, so every client ends after
/// `Submit`.
#[derive(Clone, Debug)]
pub struct LocalInference {
    pub files: u64,
    /// The time before each step.
    pub pause: Duration,
    pub dies_before: Option<Step>,
}

struct Client {
    plan: LocalInference,
    /// The upload in progress. The client stops renewing the temporary dataset when this is
    /// dropped.
    upload: Rc<DatasetUpload>,
    files: Vec<DatasetEntry>,
}

impl Sim {
    pub fn infer_local(&mut self, plan: LocalInference) {
        let id = self.next_request_id();
        let upload = DatasetUpload { name: FileName::for_temporary_dataset(id.client as u64), id };
        let client = Client { plan, upload: Rc::new(upload.clone()), files: Vec::new() };
        self.keep_renewing(Rc::downgrade(&client.upload));
        let begin = DatasetCommand::Begin { upload, is_prefixed: true, origin: None };
        self.send_step(begin, |sim| sim.pause_before(client, Step::Put));
    }

    fn keep_renewing(&mut self, upload: Weak<DatasetUpload>) {
        self.after(RENEWAL_INTERVAL, move |sim| {
            let Some(alive) = upload.upgrade() else { return };
            if let Some(host) = sim.random_member() {
                sim.send_request(host, UploadRequest::Renew(alive.name.clone()), |_, _| ());
            }
            sim.keep_renewing(upload);
        });
    }

    fn pause_before(&mut self, client: Client, step: Step) {
        if client.plan.dies_before == Some(step) {
            return self.count("temporary datasets abandoned");
        }
        self.after(client.plan.pause, move |sim| sim.run_client_step(client, step));
    }

    fn run_client_step(&mut self, client: Client, step: Step) {
        let Some(host) = self.random_member() else { return };
        let upload = DatasetUpload::clone(&client.upload);
        match step {
            Step::Put => self.put_local_files(host, client),
            Step::Append => {
                let append =
                    DatasetCommand::Append { upload, offset: 0, files: client.files.clone() };
                self.send_step(append, |sim| sim.pause_before(client, Step::Commit));
            }
            Step::Commit => {
                let total = client.files.len();
                let skipped = Default::default();
                let commit = DatasetCommand::Commit { upload, total, labelled_files: 0, skipped };
                self.send_step(commit, |sim| sim.pause_before(client, Step::Submit));
            }
            Step::Submit => {
                let source = SourceSpec::Temporary(upload.name);
                self.submit_job(
                    host,
                    JobSpec { source, ..JobSpec::new(model_key("lenet"), "/local") },
                );
            }
        }
    }

    fn put_local_files(&mut self, host: HostId, mut client: Client) {
        let mut files = Vec::new();
        for number in 0..client.plan.files {
            let name = FileName::new(&format!("{}/{number}.png", client.upload.name)).unwrap();
            self.clients.histories.begin_delete(self.now, &name);
            files.push(self.generate_content(name, 200));
        }
        self.put(
            host,
            files,
            Box::new(move |sim, receipts| {
                let Some(receipts) = receipts else { return };
                let entry = |blob| DatasetEntry { blob, truth: None, original: None };
                client.files.extend(receipts.iter().map(|receipt| entry(receipt.blob.id)));
                sim.pause_before(client, Step::Append);
            }),
        );
    }

    /// Finds a temporary dataset that has not expired, or a file or tombstone that such a dataset
    /// left.
    pub fn find_temporary_leftover(&self, leader: HostId) -> Option<Failure> {
        let state = self.hosts[leader].process()?.node.state();
        let names = self.clients.histories.iter().map(|(name, _)| name);
        let mut known = names
            .filter(|name| state.catalog.has_been_put(name))
            .chain(state.catalog.records().map(|record| &record.blob.name))
            .chain(state.datasets.temporary());
        let name = known.find(|name| name.role() == FileRole::Temporary)?;
        Some(Failure::new("bounds", format!("{name} has not expired")))
    }
}

#[test]
fn only_the_uploads_of_dead_clients_expire_before_their_jobs() {
    let slow = LocalInference { files: 5, pause: TEMPORARY_TTL / 2, dies_before: None };
    let dead =
        STEPS.map(|step| LocalInference { pause: Duration::ZERO, dies_before: Some(step), ..slow });
    let mut sim = Sim::with_plan(0, std::env::var_os("SHOW").is_some(), |plan: &mut Plan| {
        let start = |client| (Duration::from_secs(12), Operation::InferLocal(client));
        plan.operations = dead.into_iter().chain([slow]).map(start).collect();
        plan.faults.clear();
    });
    sim.schedule_plan();
    sim.run();
    if let Some(violation) = &sim.violation {
        panic!("{violation}");
    }
    assert_eq!(sim.counter("temporary datasets abandoned"), 4);
    assert_eq!(sim.clients.jobs.len(), 1);
}
