//! The `part` threads, with which workers store the rows that they hold.

use std::time::Duration;

use dlc_messages::results::LoggedPart;
use dlc_messages::scheduler::held::{PartFailure, PartOrder, PartReport, PartTarget};
use dlc_node::io::NodeEvent;
use dlc_tables::Staging;
use dlc_tables::part::encode_part;
use dlc_types::part_format::PartKind;
use dlc_types::row::Row;

use super::storage::PlainEncoder;
use crate::event_loop::Sim;
use crate::network::HostId;

struct StagingThread {
    order: PartOrder,
    rows: Vec<Row>,
    staging: Staging,
}

fn report(order: &PartOrder, result: Result<LoggedPart, PartFailure>) -> NodeEvent {
    NodeEvent::PartWritten(PartReport { job: order.job, id: order.id, result: Some(result) }.into())
}

impl Sim {
    pub fn write_part(&mut self, id: HostId, order: PartOrder, rows: Vec<Row>) {
        self.trace.host_event(self.now, id, "part", || format!("{order:?}"));
        let content =
            encode_part(&PlainEncoder, &order.format, &rows).expect("any row can be encoded");
        match order.target.clone() {
            PartTarget::Sdfs(placement) => {
                self.count("parts that workers upload");
                self.upload_job_file(id, order.name.clone(), placement, content, move |file| {
                    report(&order, Ok(order.record(&rows, file, PartKind::Stored)))
                });
            }
            PartTarget::Destination(area) => {
                self.count("parts that workers stage");
                let staging = Staging::new(order.id, order.name.clone(), area, content);
                self.schedule_staging(id, StagingThread { order, rows, staging });
            }
        }
        self.parts.last_worker = id;
        self.pass_crash_point();
    }

    fn schedule_staging(&mut self, id: HostId, thread: StagingThread) {
        let latency =
            self.streams.devices.duration_between(Duration::ZERO, Duration::from_millis(20));
        self.after_in_process(latency, self.boot_id(id), move |sim| sim.step_staging(id, thread));
    }

    fn step_staging(&mut self, id: HostId, mut thread: StagingThread) {
        self.plan_mishap();
        let step = thread.staging.step(self.parts.storage_of(id));
        if let Some(change) = self.parts.storage.take_change() {
            self.trace.host_event(self.now, id, "part", || change);
        }
        let StagingThread { order, rows, .. } = &thread;
        let result = match step {
            Ok(None) => None,
            Ok(Some((file, kind))) => Some(Ok(order.record(rows, file, kind))),
            Err(cause) => Some(Err(PartFailure::Destination(cause.to_string()))),
        };
        match result {
            None => self.schedule_staging(id, thread),
            Some(result) => {
                let event = report(order, result);
                let delay = self.channel_delay();
                self.after_in_process(delay, self.boot_id(id), move |sim| {
                    sim.handle_node(id, event)
                });
            }
        }
        self.maybe_pause(id, "pauses of a worker that stages");
        self.parts.last_worker = id;
        self.pass_crash_point();
    }
}
