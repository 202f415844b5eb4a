//! The client side of `classify`: stages images for an ephemeral job, takes the rows, and releases
//! the job. Like the real client, it starts a new job if the cluster loses the old one.
//!
//! Some clients crash midway. `convergence` checks that their jobs are cleaned up, and that all
//! other clients finish.

use std::collections::BTreeMap;
use std::time::Duration;

use dlc_protocol::client::{Refusal, Reply, Request};
use dlc_protocol::job::{JobSpec, OutputSpec};
use dlc_protocol::scheduler::JobCommand;
use dlc_protocol::staging::{Delivery, Exchange, ImageEncoding, RowCursor, StagedImage};
use dlc_protocol::types::JobId;

use crate::clients::model_key;
use crate::event_loop::Sim;
use crate::network::HostId;

/// How often a client exchanges images for rows.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// A client stages its images in about this many exchanges.
const EXCHANGES: usize = 6;

struct Client {
    host: HostId,
    /// The images without a row, by their index in the current job.
    pending: BTreeMap<u32, StagedImage>,
    images_per_exchange: usize,
    staged: u32,
    cursor: RowCursor,
    /// Number of exchanges until the client crashes.
    polls_left: u64,
}

impl Sim {
    /// Classifies `count` images. The client crashes after `polls_left` exchanges.
    pub fn classify(&mut self, host: HostId, count: u64, polls_left: u64) {
        self.count_started("classify");
        self.clients.ephemeral_jobs += 1;
        self.clients.classifying += 1;
        let rng = &mut self.streams.workload;
        let image =
            |index| (index, StagedImage::new(ImageEncoding::File, &rng.next_u64().to_le_bytes()));
        let pending = (0..count as u32).map(image).collect();
        self.submit_ephemeral(Client {
            host,
            pending,
            images_per_exchange: (count as usize).div_ceil(EXCHANGES),
            staged: 0,
            cursor: RowCursor::default(),
            polls_left,
        });
    }

    /// Starts a job for the client's images that have no row.
    fn submit_ephemeral(&mut self, mut client: Client) {
        client.pending = (0..).zip(client.pending.into_values()).collect();
        client.staged = 0;
        client.cursor = RowCursor::default();
        let spec = JobSpec::ephemeral(model_key("lenet"), "photographs", OutputSpec::default());
        let submit = JobCommand::from(spec);
        let request = Request::Change(self.next_request_id(), submit.into());
        self.send_request(client.host, request, move |sim, reply| match reply {
            Some(Reply::Submitted(job)) => sim.exchange_images(client, job),
            _ => {
                client.host = sim.random_member().unwrap_or(client.host);
                sim.after(POLL_INTERVAL, |sim| sim.submit_ephemeral(client))
            }
        });
    }

    fn exchange_images(&mut self, mut client: Client, job: JobId) {
        if client.polls_left == 0 {
            self.clients.classifying -= 1;
            return self.count("clients crashed before their job ended");
        }
        client.polls_left -= 1;
        self.check_done_rows_arrived(&client, job);
        let next = client.pending.range(client.staged..).take(client.images_per_exchange);
        let images: Vec<StagedImage> = next.map(|(_, image)| image.clone()).collect();
        let count = images.len() as u32;
        let request = Exchange { job, staged: client.staged, images, cursor: client.cursor };
        self.send_request(client.host, request, move |sim, reply| {
            match reply {
                Some(Reply::Delivery(delivery)) => {
                    client.staged += count;
                    sim.take_rows(&mut client, job, delivery);
                    if client.pending.is_empty() {
                        sim.clients.classifying -= 1;
                        sim.count_succeeded("classify");
                        return sim.release_job(job);
                    }
                }
                Some(Reply::Refused(Refusal::UnknownJob(_) | Refusal::InputsLost(_))) => {
                    sim.count("ephemeral jobs restarted");
                    sim.release_job(job);
                    return sim.submit_ephemeral(client);
                }
                _ => client.host = sim.random_member().unwrap_or(client.host),
            }
            sim.after(POLL_INTERVAL, move |sim| sim.exchange_images(client, job));
        });
    }

    /// P7: each row is the right one for its image.
    fn take_rows(&mut self, client: &mut Client, job: JobId, delivery: Delivery) {
        if client.cursor != RowCursor::default() && client.cursor.term != delivery.cursor.term {
            self.count("takeovers during an ephemeral job");
        }
        client.cursor = delivery.cursor;
        for (index, outcome) in delivery.rows {
            let Some(image) = client.pending.remove(&index) else {
                self.count("rows delivered again");
                continue;
            };
            client.staged = client.staged.max(index + 1);
            let expected = self.poison.expected_row(image.digest);
            if outcome != expected {
                let message =
                    format!("input {index} of job {job} has {outcome:?}, not {expected:?}");
                self.report_violation("P7", message);
            }
        }
    }

    /// P7: the log never says that a row is done which the client lacks, because nothing would
    /// compute it again.
    fn check_done_rows_arrived(&mut self, client: &Client, job: JobId) {
        let state = self.leader().and_then(|id| Some(self.hosts[id].process()?.node.state()));
        let record = state.and_then(|state| state.jobs.job(job));
        let lost =
            record.and_then(|record| client.pending.keys().find(|index| record.has_row(**index)));
        if let Some(index) = lost {
            let message = format!("input {index} of job {job} is done, but its client has no row");
            self.report_violation("P7", message);
        }
    }

    /// Releases a job. Retries until that is answered.
    fn release_job(&mut self, job: JobId) {
        let retry = move |sim: &mut Sim| sim.after(POLL_INTERVAL, move |sim| sim.release_job(job));
        let Some(host) = self.random_member() else {
            return retry(self);
        };
        let request = Request::Change(self.next_request_id(), JobCommand::Release(job).into());
        self.send_request(host, request, move |sim, reply| match reply {
            Some(Reply::Done | Reply::Refused(Refusal::UnknownJob(_))) => {}
            _ => retry(sim),
        });
    }
}
