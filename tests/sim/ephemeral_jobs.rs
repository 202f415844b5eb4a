//! The client side of `classify`: uploads images as the inputs of an ephemeral job, polls for the
//! rows, and releases the job.
//!
//! Some clients crash midway. `convergence` checks that their jobs are cleaned up.

use std::time::Duration;

use dlc_protocol::client::{ReadRequest, Refusal, Reply, Request};
use dlc_protocol::scheduler::{JobCommand, ModelKey, OutputKind};
use dlc_protocol::types::{FileName, JobId, ModelName, WallTime};

use crate::clients::{FileContent, model_digest};
use crate::event_loop::Sim;
use crate::network::HostId;
use crate::node_io::expected_outcome;

/// How often a client polls for rows.
const POLL_INTERVAL: Duration = Duration::from_millis(400);

struct Client {
    job: JobId,
    files: Vec<FileContent>,
    /// Number of polls until the client crashes.
    polls_left: u64,
}

impl Sim {
    /// Classifies `count` images. The client crashes after `polls_left` polls.
    pub fn classify(&mut self, host: HostId, count: u64, polls_left: u64) {
        self.count_started("classify");
        self.clients.ephemeral_jobs += 1;
        let name = |index| FileName::for_job_input(&format!("{index}.png")).expect("valid name");
        let files: Vec<FileContent> =
            (0..count).map(|n| self.generate_content(name(n), 100)).collect();
        let submit = JobCommand::SubmitEphemeral {
            inputs: Vec::new(),
            batch: 0,
            at: WallTime(0),
            model: ModelKey {
                name: ModelName::new("lenet").expect("valid name"),
                digest: model_digest("lenet"),
            },
            output_kind: OutputKind::Ranking,
            title: "photographs".into(),
            group: None,
        };
        let uploaded = files.clone();
        let done = Box::new(move |sim: &mut Sim, _: &[_], result| {
            if let Ok(Reply::Submitted(job)) = result {
                let files = uploaded;
                sim.poll_rows(Client { job, files, polls_left });
            }
        });
        self.upload(host, files, submit.into(), done);
    }

    fn poll_rows(&mut self, mut client: Client) {
        if client.polls_left == 0 {
            return self.count("clients crashed before their job ended");
        }
        client.polls_left -= 1;
        let Some(host) = self.random_member() else {
            return self.after(POLL_INTERVAL, |sim| sim.poll_rows(client));
        };
        let job = client.job;
        let from = 0;
        let count = client.files.len() as u32;
        let request = ReadRequest::Rows { job, from, count };
        self.send_request(host, request, move |sim, reply| match reply {
            Some(Reply::Rows(rows)) if rows.len() == client.files.len() => {
                for (row, file) in rows.iter().zip(&client.files) {
                    let expected = expected_outcome(file.digest);
                    let is_error = row.outcome.label().is_err();
                    if row.file != file.name || (row.outcome != expected && !is_error) {
                        return sim.report_violation(
                            "P7",
                            format!("job {job} has {row:?}, not {expected:?}"),
                        );
                    }
                }
                sim.release_job(job);
            }
            // The job's lease has expired.
            Some(Reply::Refused(Refusal::UnknownJob(_))) => {}
            _ => sim.after(POLL_INTERVAL, |sim| sim.poll_rows(client)),
        });
    }

    /// Releases the job once the client has all rows. Retries until that is answered.
    fn release_job(&mut self, job: JobId) {
        let retry = move |sim: &mut Sim| sim.after(POLL_INTERVAL, move |sim| sim.release_job(job));
        let Some(host) = self.random_member() else {
            return retry(self);
        };
        let request = Request::Change(self.next_request_id(), JobCommand::Release(job).into());
        self.send_request(host, request, move |sim, reply| match reply {
            Some(Reply::Done | Reply::Refused(Refusal::UnknownJob(_))) => {
                sim.count_succeeded("classify");
            }
            _ => retry(sim),
        });
    }
}
