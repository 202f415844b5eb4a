//! The inspections of the destination, and scenarios in which a node lacks the shared mount. Such a
//! node must never become the writer, and must leave nothing on its own disk. If only the other
//! nodes could tell that it is wrong, the job is refused.

use std::time::Duration;

use dlc_node::io::NodeEvent;
use dlc_tables::{Site, Storage as _, newest_table_lease};
use dlc_types::JobId;
use dlc_types::job::{JobSpec, SinkSpec};
use dlc_types::parts::{
    DestinationFile, Inspection, InspectionRequest, Landmark, MarkerId, PlacedMarker, Sight,
};

use super::outages::failure_of;
use super::storage::MemoryStorage;
use super::{Night, Parts, ROOT};
use crate::event_loop::Sim;
use crate::faults::Fault;
use crate::network::HostId;
use crate::workload::Operation;

impl Parts {
    /// Returns what node `id` sees at the destination.
    pub(super) fn storage_of(&self, id: HostId) -> &MemoryStorage {
        self.own_disks.get(&id).unwrap_or(&self.storage)
    }
}

impl Sim {
    /// Adds a landmark to `spec`. The clients of three consecutive nights can write, can record
    /// nothing, and can only read. No client stays to remove its marker.
    pub(super) fn record_landmark(&mut self, night: Night, mut spec: JobSpec) -> JobSpec {
        let SinkSpec::Parts(parts) = &mut spec.sink else { unreachable!("a night has a table") };
        let storage = &self.parts.storage;
        parts.landmark = match night.number % 3 {
            0 => {
                storage.files.write().insert(MarkerId::CLIENT.file(parts.run), Vec::new());
                Some(Landmark::Marker { directory: ROOT.into() })
            }
            1 => None,
            // Under random faults, a whole earlier job may still come between this client's look
            // and the start of its job, which is then rightly refused.
            _ if self.parts.own_disks.is_empty() => None,
            _ => newest_table_lease(storage).ok().flatten().map(Landmark::TableLease),
        };
        spec
    }

    pub(super) fn check_shared_mount(&mut self, id: HostId) {
        if self.parts.own_disks.contains_key(&id) {
            self.report_violation("P20", format!("node-{id} writes the table to its own disk"));
        }
    }

    pub fn inspect(&mut self, id: HostId, request: InspectionRequest) {
        self.count("inspections of a destination");
        let latency =
            self.streams.devices.duration_between(Duration::ZERO, Duration::from_millis(20));
        self.after_in_process(latency, self.boot_id(id), move |sim| {
            sim.plan_mishap();
            let storage = sim.parts.storage_of(id);
            let find_client_marker = |_: &str| {
                let marker = MarkerId::CLIENT.file(request.run);
                let is_visible = storage.files.read().contains_key(&marker);
                Ok(if is_visible { Sight::Same } else { Sight::Different })
            };
            let site =
                Site { storage, is_destination: true, find_client_marker: &find_client_marker };
            let result = site.inspect(&request);
            storage.take_change();
            sim.trace.host_event(sim.now, id, "inspect", || format!("{result:?}"));
            let inspection = Inspection { directory: ROOT.into(), result }.into();
            sim.handle_node(id, NodeEvent::Inspected { job: request.job, inspection });
        });
    }

    pub fn remove_markers(&mut self, id: HostId, markers: Vec<PlacedMarker>) {
        let storage = self.parts.storage_of(id);
        for marker in markers {
            // A marker that stays does no harm.
            let _ = storage.delete(marker.file);
        }
        storage.take_change();
    }
}

/// Of these five nodes, node-1 may not write.
const NODES: usize = 5;
const WRITING_NODES: [HostId; 4] = [0, 2, 3, 4];
/// When each of the three nights is submitted.
const NIGHTS: [Duration; 3] =
    [Duration::from_secs(10), Duration::from_secs(28), Duration::from_secs(46)];

/// Returns a cluster without random faults, in which the node `stray` has a disk of its own.
fn cluster_with_own_disk(stray: HostId) -> Sim {
    let mut sim = Sim::with_plan(0, std::env::var_os("SHOW").is_some(), |plan| {
        plan.node_count = NODES;
        plan.worker_count = 0;
        plan.start_times = vec![Duration::ZERO; NODES];
        plan.service_time = Duration::from_millis(100);
        plan.disk_latency_factor = 1;
        plan.faults.clear();
        let nights = (0..).zip(NIGHTS);
        plan.operations =
            nights.map(|(number, at)| (at, Operation::Night(Night::new(0, number)))).collect();
    });
    sim.parts.own_disks.insert(stray, MemoryStorage::default());
    sim.parts.crash_point = Some(super::crash_points::NEVER);
    sim.schedule_plan();
    sim
}

fn copy_table(sim: &mut Sim, stray: HostId) {
    let files = sim.parts.storage.files.read().clone();
    *sim.parts.own_disks[&stray].files.write() = files;
}

/// Crashes the writer as soon as a running job has opened its table.
fn crash_writer(sim: &mut Sim) {
    let is_open = sim.parts.threads.values().any(|thread| thread.orders.first_epoch.is_some());
    if !is_open {
        return sim.after(Duration::from_millis(20), crash_writer);
    }
    sim.count("crashes of the writer");
    sim.inject(Fault::Crash(sim.parts.last_writer, Duration::from_secs(7)));
}

fn has_marker(storage: &MemoryStorage) -> bool {
    storage.files.read().keys().any(|file| matches!(file, DestinationFile::Marker { .. }))
}

/// Runs all nights. The `refused` nights must fail and name `stray`, and the others must complete.
fn complete(mut sim: Sim, stray: HostId, refused: &[u64]) -> Sim {
    sim.run();
    if let Some(violation) = &sim.violation {
        panic!("node-{stray} lacks the mount: {violation}");
    }
    assert_eq!(sim.parts.history.completed_count(), NIGHTS.len() - refused.len(), "node-{stray}");
    for night in refused {
        let failure = failure_of(&sim, JobId(*night)).expect("the job has failed");
        let sides = [format!("visible on node-{stray} is"), format!("missing on node-{stray}.")];
        assert!(sides.iter().any(|side| failure.contains(side)), "node-{stray}: {failure}");
    }
    assert!(!has_marker(&sim.parts.storage) && !has_marker(&sim.parts.own_disks[&stray]));
    sim
}

#[test]
fn a_node_without_the_mount_neither_opens_nor_takes_over_the_table() {
    for stray in WRITING_NODES {
        let mut sim = cluster_with_own_disk(stray);
        for at in [NIGHTS[0], NIGHTS[2]] {
            sim.after(at, crash_writer);
        }
        // The client of the second night records no landmark.
        let sim = complete(sim, stray, &[1]);
        assert_eq!(sim.counter("crashes of the writer"), 2);
        assert!(sim.parts.own_disks[&stray].files.read().is_empty());
    }
}

#[test]
fn a_copy_of_the_table_on_a_node_s_own_disk_is_not_continued() {
    for stray in WRITING_NODES {
        let mut sim = cluster_with_own_disk(stray);
        for at in &NIGHTS[1..] {
            sim.after(*at - Duration::from_secs(1), move |sim| copy_table(sim, stray));
        }
        // The copy has the table lease that the client of the third night records.
        complete(sim, stray, &[1, 2]);
    }
}
