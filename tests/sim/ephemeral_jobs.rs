//! The client side of `classify`: uploads images as the inputs of an ephemeral job, polls for the
//! rows, and releases the job.
//!
//! Some clients crash midway. `convergence` checks that their jobs are cleaned up.

use std::time::Duration;

use dlc_protocol::client::{ReadRequest, Refusal, Reply, Request};
use dlc_protocol::scheduler::{JobCommand, Wanted};
use dlc_protocol::types::{FileName, JobId, WallTime};

use crate::clients::{Content, model_digest};
use crate::cluster::Sim;
use crate::devices::classify;
use crate::network::HostId;

/// How often a client polls for rows.
const POLL_PERIOD: Duration = Duration::from_millis(400);

struct Client {
    job: JobId,
    files: Vec<Content>,
    /// Number of polls until the client crashes.
    life: u64,
}

impl Sim {
    /// Classifies `count` images. The client crashes after `polls_left` polls.
    pub fn classify(&mut self, host: HostId, count: u64, life: u64) {
        self.begin("classify");
        self.clients.attended += 1;
        let name = |number| FileName::of_input(&format!("{number}.png")).expect("valid name");
        let files: Vec<Content> = (0..count).map(|n| self.content(name(n), 100)).collect();
        let attend = JobCommand::Attend {
            inputs: Vec::new(),
            batch: 0,
            at: WallTime(0),
            model: ("lenet".into(), model_digest("lenet")),
            wanted: Wanted::Ranking,
            title: "photographs".into(),
        };
        let uploaded = files.clone();
        let done = Box::new(move |sim: &mut Sim, _: &[_], result| {
            if let Ok(Reply::Submitted(job)) = result {
                let files = uploaded;
                sim.ask_for_rows(Client { job, files, life });
            }
        });
        self.upload(host, files, attend.into(), done);
    }

    fn ask_for_rows(&mut self, mut client: Client) {
        if client.life == 0 {
            return self.count("clients crashed before their job ended");
        }
        client.life -= 1;
        let Some(host) = self.some_member() else {
            return self.after(POLL_PERIOD, |sim| sim.ask_for_rows(client));
        };
        let (job, from) = (client.job, 0);
        let count = client.files.len() as u32;
        let request = ReadRequest::Rows { job, from, count };
        self.ask(host, request, move |sim, reply| match reply {
            Some(Reply::Rows(rows)) if rows.len() == client.files.len() => {
                for (row, file) in rows.iter().zip(&client.files) {
                    let right = classify(file.digest);
                    let gave_up = row.outcome.label().is_err();
                    if row.file != file.name || (row.outcome != right && !gave_up) {
                        return sim.violate("P7", format!("job {job} has {row:?}, not {right:?}"));
                    }
                }
                sim.end_attended(job);
            }
            // The job's lease has expired.
            Some(Reply::Refused(Refusal::UnknownJob(_))) => {}
            _ => sim.after(POLL_PERIOD, |sim| sim.ask_for_rows(client)),
        });
    }

    /// Releases the job once the client has all rows. Retries until that is answered.
    fn end_attended(&mut self, job: JobId) {
        let again = move |sim: &mut Sim| sim.after(POLL_PERIOD, move |sim| sim.end_attended(job));
        let Some(host) = self.some_member() else {
            return again(self);
        };
        let request = Request::Change(self.request_id(), JobCommand::Finish(job).into());
        self.ask(host, request, move |sim, reply| match reply {
            Some(Reply::Done | Reply::Refused(Refusal::UnknownJob(_))) => {
                sim.succeed("classify");
            }
            _ => again(sim),
        });
    }
}
