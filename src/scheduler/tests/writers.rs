//! The choice and the replacement of a job's writer. Each node has a *disk*, a letter: nodes with
//! the same letter see the same files at the destination. The user's disk is `S`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dlc_protocol::job::{JobSpec, SinkSpec};
use dlc_protocol::parts::{
    AccessFault, InspectionReply, InspectionRequest, Landmark, MarkerId, Observation, Opened,
    PartsSpec, SettingsTag, Sight, TableLeaseStamp, WriterActivity, WriterEvent, WriterStatus,
};
use dlc_protocol::scheduler::{JobCommand, JobControl, WorkerStatus};
use dlc_protocol::types::JobId;
use test_fixtures::{inputs, model};

use super::leader::Leader;
use super::{node_id, spec, start};
use crate::SchedulerOutput;
use crate::jobs::{Job, Jobs, Writing};

const JOB: JobId = JobId(0);
const SHARED: char = 'S';
/// A mount that hangs.
const HUNG: char = '-';
/// A storage that answers with a transient error.
const DOWN: char = '!';
/// A disk with a copy of the table that was made while the job ran.
const COPY: char = 'C';
const STEP_MILLIS: u64 = 10;

struct Cluster {
    leader: Leader,
    disks: BTreeMap<char, char>,
    spot_nodes: BTreeSet<char>,
    markers: BTreeMap<char, BTreeSet<MarkerId>>,
    inspection_count: usize,
}

fn marker() -> Option<Landmark> {
    Some(Landmark::Marker { directory: "/out".into() })
}

fn stalled(is_throttled: bool) -> WriterActivity {
    WriterActivity::Stalled { reason: "waits for the storage".into(), is_throttled }
}

impl Cluster {
    /// Submits a job to the nodes `a`, `b` and so on, which have these `disks`. A lowercase disk
    /// belongs to a spot worker.
    fn new(disks: &str, landmark: Option<Landmark>) -> Cluster {
        let mut jobs = Jobs::default();
        jobs.publish(model("lenet"));
        let parts = PartsSpec { root: "/out/table".into(), landmark, ..PartsSpec::default() };
        let spec = JobSpec { sink: SinkSpec::Parts(parts.into()), ..spec("lenet") };
        start(&mut jobs, spec, inputs(10).into());
        let nodes = || ('a'..).zip(disks.chars());
        let names = String::from_iter(nodes().map(|(name, _)| name));
        let mut cluster = Cluster {
            leader: Leader::elected(jobs, &names),
            disks: nodes().map(|(name, disk)| (name, disk.to_ascii_uppercase())).collect(),
            spot_nodes: nodes()
                .filter(|(_, disk)| disk.is_lowercase())
                .map(|(name, _)| name)
                .collect(),
            markers: BTreeMap::new(),
            inspection_count: 0,
        };
        names.chars().for_each(|name| cluster.report(name, None));
        cluster
    }

    /// Returns a cluster whose job has opened its table on the shared disk, with the writer `a`.
    fn opened(disks: &str) -> Cluster {
        let mut cluster = Cluster::new(disks, marker());
        let opened = Opened {
            first_epoch: 1,
            tag: SettingsTag(0),
            earlier_columns: None,
            unchanged_files: Arc::default(),
            retained_files: Vec::new(),
            claimed: Vec::new(),
            earlier_format: None,
            root_index: 0,
            replaced: Vec::new(),
        };
        cluster.leader.file_outputs.clear();
        cluster.leader.jobs.apply_writer_event(JOB, 0, &WriterEvent::Assigned(node_id('a')));
        cluster.leader.jobs.apply_writer_event(JOB, 1, &WriterEvent::Opened(opened));
        cluster.report('a', Some(WriterActivity::Working));
        cluster
    }

    fn job(&self) -> &Job {
        self.leader.jobs.job(JOB).expect("the job exists")
    }

    fn writing(&self) -> &Writing {
        self.job().writing.as_ref().expect("the job has a table")
    }

    fn writer(&self) -> Option<char> {
        self.disks.keys().copied().find(|name| self.writing().writer == Some(node_id(*name)))
    }

    fn problem(&self) -> String {
        let uptime = self.leader.jobs.uptime;
        self.leader.scheduler.info(self.job(), self.leader.now, uptime).problem.unwrap_or_default()
    }

    /// Reports a node without a model, so that it gets no tasks. With an `activity`, the node is
    /// the writer.
    fn report(&mut self, name: char, activity: Option<WriterActivity>) {
        let generation = self.writing().generation;
        let writer = activity.map(|activity| {
            (
                JOB,
                WriterStatus { generation, activity, staging_epoch: Some(1), ..Default::default() },
            )
        });
        let status = WorkerStatus {
            writable: vec!["/out".into()],
            is_spot: self.spot_nodes.contains(&name),
            writers: writer.into_iter().collect(),
            models: BTreeMap::new(),
            ..self.leader.status(0)
        };
        self.leader.report(name, status, None);
    }

    fn observe(&mut self, disk: char, request: &InspectionRequest) -> Observation {
        let has_lease = request.first_epoch.is_some() && matches!(disk, SHARED | COPY);
        let sight = match (request.first_epoch, &request.landmark) {
            (None, None) => Sight::Unknown,
            _ if disk == SHARED || has_lease => Sight::Same,
            _ => Sight::Different,
        };
        let renewals = if disk == SHARED { 9 } else { 8 };
        let lease =
            has_lease.then(|| TableLeaseStamp { run: request.run.to_string(), epoch: 1, renewals });
        let markers = self.markers.entry(disk).or_default();
        markers.extend(request.marker.filter(|_| sight != Sight::Different));
        Observation { sight, lease, markers: markers.clone(), write_fault: None }
    }

    fn answer(&mut self, name: char, request: &InspectionRequest) {
        self.inspection_count += 1;
        let result = match self.disks[&name] {
            HUNG => return,
            DOWN => Err(AccessFault { reason: "gets status 500".into(), is_denied: false }),
            disk => Ok(self.observe(disk, request)),
        };
        let reply =
            InspectionReply { job: JOB, asked_at: request.asked_at, result, has_seen_start: false };
        self.leader.scheduler.handle_inspected(&node_id(name), reply);
    }

    /// Lets the nodes answer, and the log apply the commands, for this time.
    fn run(&mut self, millis: u64) -> &mut Cluster {
        for _ in 0..millis / STEP_MILLIS {
            for output in std::mem::take(&mut self.leader.file_outputs) {
                match output {
                    SchedulerOutput::Inspect(to, request) => {
                        let name = self.disks.keys().find(|name| node_id(**name) == to);
                        self.answer(*name.expect("the node exists"), &request);
                    }
                    SchedulerOutput::Log(JobCommand::Writer { job, generation, event }) => {
                        self.leader.jobs.apply_writer_event(job, generation, &event);
                    }
                    SchedulerOutput::Log(JobCommand::Fail { job, reason }) => {
                        self.leader.jobs.fail(job, reason)
                    }
                    _ => {}
                }
            }
            self.leader.drain();
            self.leader.wait(STEP_MILLIS);
        }
        self
    }
}

#[test]
fn only_a_node_that_sees_the_marker_writes_and_it_starts_at_once() {
    for (disks, writer) in [("SXY", 'a'), ("XSY", 'b'), ("XXS", 'c')] {
        let mut cluster = Cluster::new(disks, marker());
        assert_eq!(cluster.run(20).writer(), Some(writer));
        assert!(cluster.markers.values().all(BTreeSet::is_empty), "no vote is needed");
    }
}

#[test]
fn a_job_fails_if_no_node_sees_the_marker_but_waits_for_a_late_cache() {
    let mut cluster = Cluster::new("XY", marker());
    assert!(!cluster.run(9_000).job().cancelled);
    assert!(cluster.run(2_000).writing().is_closed && cluster.writer().is_none());
    assert!(cluster.problem().contains("(a, b) sees the same /out/table"), "{}", cluster.problem());

    let mut cluster = Cluster::new("XY", marker());
    cluster.run(8_000).disks.insert('b', SHARED);
    assert_eq!(cluster.run(1_100).writer(), Some('b'));
}

#[test]
fn a_job_shows_how_many_parts_its_writer_has_yet_to_read() {
    let mut cluster = Cluster::new("S", None);
    cluster.run(100);
    let writer = WriterStatus { generation: 1, parts_left: 60_000, ..WriterStatus::default() };
    let status = WorkerStatus {
        writable: vec!["/out".into()],
        writers: [(JOB, writer)].into(),
        ..cluster.leader.status(0)
    };
    cluster.leader.report('a', status, None);
    let problem = cluster.leader.scheduler.explain_slow_writer(cluster.job()).expect("a reason");
    assert!(
        problem.ends_with("is reading /out/table, and has up to 60000 parts left"),
        "{problem}"
    );
}

#[test]
fn a_hung_mount_delays_a_job_briefly_and_never_fails_it() {
    for (disks, writer) in [("-S", 'b'), ("S-", 'a')] {
        assert_eq!(Cluster::new(disks, marker()).run(2_500).writer(), Some(writer));
    }
    let mut cluster = Cluster::new("-X", marker());
    assert!(!cluster.run(30_000).job().cancelled);
    assert!(cluster.problem().contains("does not respond on a"), "{}", cluster.problem());
}

#[test]
fn without_a_landmark_most_nodes_must_see_the_writer_s_files() {
    for disks in ["XSS", "SXS", "SSX"] {
        let mut cluster = Cluster::new(disks, None);
        let writer = cluster.run(100).writer().expect("two nodes agree");
        assert_eq!(cluster.disks[&writer], SHARED);
    }
    let mut cluster = Cluster::new("XY", None);
    assert!(cluster.run(11_000).problem().contains("do not see each other's files"));
    assert!(cluster.writing().is_closed);
    assert_eq!(Cluster::new("--X", None).run(30_000).writer(), None);
    assert_eq!(Cluster::new("!S", None).run(11_000).writer(), Some('b'));

    let mut alone = Cluster::new("S", None);
    assert_eq!((alone.run(10).writer(), alone.inspection_count), (Some('a'), 0));
}

#[test]
fn a_spot_worker_writes_only_if_no_ordinary_node_may() {
    for (disks, writer) in [("Sss", 'a'), ("sSs", 'b'), ("ssS", 'c'), ("Xsx", 'b')] {
        assert_eq!(Cluster::new(disks, marker()).run(2_500).writer(), Some(writer));
    }
}

#[test]
fn a_takeover_does_not_move_the_table() {
    for (disks, writer) in [("SXS", 'c'), ("SSX", 'b'), ("SCS", 'c'), ("SSC", 'b')] {
        let mut cluster = Cluster::opened(disks);
        cluster.leader.set_members("bc", true);
        assert_eq!(cluster.run(2_500).writer(), Some(writer), "{disks}");
    }
    let mut cluster = Cluster::opened("SX");
    cluster.leader.set_members("b", true);
    assert_eq!(cluster.run(30_000).writing().generation, 1);
    assert!(!cluster.job().cancelled && cluster.problem().contains("sees the job's lease"));
}

#[test]
fn a_stalled_writer_stays_through_an_outage_for_everybody() {
    for disk in [DOWN, HUNG, 'X'] {
        let mut cluster = Cluster::opened(&format!("S{disk}"));
        cluster.report('a', Some(stalled(false)));
        assert_eq!(cluster.problem(), "a waits for the storage");
        assert!(cluster.leader.scheduler.staging_area(cluster.job(), &node_id('b')).is_some());
        // The other node notices the end of the outage before the writer does.
        cluster.run(100_000).disks.insert('b', SHARED);
        cluster.run(4_000).report('a', Some(WriterActivity::Working));
        assert_eq!(cluster.run(20_000).writing().generation, 1);
    }
}

#[test]
fn evidence_against_a_stalled_writer_expires() {
    let mut cluster = Cluster::opened("SS");
    cluster.report('a', Some(stalled(false)));
    cluster.run(2_000).disks.insert('b', HUNG);
    assert_eq!(cluster.run(30_000).writer(), Some('a'));
}

#[test]
fn a_writer_that_stalls_alone_is_replaced_with_growing_patience() {
    let mut cluster = Cluster::opened("SS");
    for (writer, successor, millis) in [('a', 'b', 5_000), ('b', 'a', 9_000), ('a', 'b', 19_000)] {
        cluster.report(writer, Some(WriterActivity::Working));
        cluster.report(writer, Some(stalled(false)));
        assert_eq!(cluster.run(millis).writer(), Some(writer));
        assert_eq!(cluster.run(2_000).writer(), Some(successor));
    }
}

#[test]
fn a_throttled_writer_gets_a_minute_without_further_requests() {
    let mut cluster = Cluster::opened("SS");
    cluster.report('a', Some(stalled(true)));
    assert_eq!(cluster.run(50_000).inspection_count, 0);
    assert_eq!(cluster.run(9_000).writer(), Some('a'));
    assert_eq!(cluster.run(2_000).writer(), Some('b'));
}

#[test]
fn a_cancelled_job_waits_for_a_short_stall_but_ends_in_a_long_stall() {
    let mut cluster = Cluster::opened("S");
    cluster.leader.jobs.control(JOB, JobControl::Cancel).expect("the job is running");
    for _ in 0..3 {
        cluster.report('a', Some(stalled(false)));
        assert!(!cluster.run(10_000).writing().is_closed);
        cluster.report('a', Some(WriterActivity::Working));
    }
    cluster.report('a', Some(stalled(true)));
    assert!(cluster.run(16_000).writing().is_closed);
}
