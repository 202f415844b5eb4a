//! Rare states that the commands of a script cannot reach.

use std::time::Duration;

use dlc_messages::scheduler::JobControl;
use dlc_messages::scheduler::held::PartFailure;
use dlc_types::failure::LoadFailure;
use dlc_types::job::{JobSpec, SinkSpec};
use dlc_types::model::OutputKind;
use dlc_types::parts::{Landmark, PartsSpec};
use dlc_types::source::listing::{ListedFile, ListedPage};
use dlc_types::{JobId, Term, Time};
use test_fixtures::{inputs, model, node};

use super::cluster::{Cluster, table_job};
use super::dataset::Dataset;
use super::machine::{Disk, DiskKind, Settings};
use super::{Jobs, Scheduler, shards_of, spec};
use crate::leader::apply_verdicts;

/// After this time, a job without progress names the cause.
const STALLED: Duration = Duration::from_secs(21);

#[test]
fn a_node_without_the_endpoint_is_blamed_only_if_no_node_has_it() {
    let mut cluster = Cluster::new(0);
    let nodes = [node("a"), node("b")];
    for name in &nodes {
        cluster.boot(name, Settings::default());
        cluster.announce_leader(name);
    }
    let mut spec = spec("lenet");
    spec.output.kind = OutputKind::Answer;
    let job = cluster.submit(spec, inputs(2).into());
    let mut problems = Vec::new();
    for name in &nodes {
        let failure = Err(LoadFailure::NoEndpoint("there is no endpoint".into()));
        let worker = &mut cluster.machine(name).worker;
        worker.models.handle_loaded(Time(0), model("lenet").key(), failure);
        worker.report_now();
        cluster.settle();
        problems.push(cluster.info(job).problem);
        assert!(cluster.scheduler().late_nodes(cluster.now).is_empty());
    }
    assert_eq!(problems, [None, Some("on a, there is no endpoint".into())]);
}

#[test]
fn a_stalled_job_says_what_its_downloads_wait_for() {
    let mut cluster = Cluster::with_nodes(1, &Settings::default());
    cluster.dataset = Dataset { has_lists: true, has_urls: true, ..Dataset::new(1, 1, 2) };
    let job = cluster.submit(spec("lenet"), cluster.dataset.inputs());
    cluster.run_for(STALLED);
    let problem = cluster.info(job).problem.expect("the job is stalled");
    assert!(problem.ends_with("n0 waits for a silent host"), "{problem}");
}

#[test]
fn nodes_that_see_another_bucket_are_told_to_check_its_address() {
    let settings = Settings { disk: Disk::new(DiskKind::Local), ..Settings::default() };
    let mut cluster = Cluster::with_nodes(1, &settings);
    cluster.machine(&node("n0")).worker.writable = vec!["s3://out".into()];
    cluster.dataset = Dataset::new(0, 1, 2);
    let landmark = Some(Landmark::Marker { directory: "s3://out".into() });
    let parts = PartsSpec { root: "s3://out/table".into(), landmark, ..PartsSpec::default() };
    let spec = JobSpec { sink: SinkSpec::Parts(parts.into()), ..table_job(None, None) };
    let job = cluster.submit(spec, cluster.dataset.inputs());
    cluster.run_for(STALLED);
    let problem = cluster.info(job).problem.expect("the job has failed");
    assert!(problem.contains("AWS_ENDPOINT_URL"), "{problem}");
}

/// The next run would otherwise wait for the table lease to expire.
#[test]
fn a_stopping_node_stays_while_a_cancelled_job_holds_its_table() {
    for is_cancelled in [false, true] {
        let mut cluster = Cluster::with_nodes(2, &Settings::default());
        cluster.dataset = Dataset::new(0, 1, 2);
        let job = cluster.submit(table_job(None, None), cluster.dataset.inputs());
        cluster.open_table(job);
        let control = if is_cancelled { JobControl::Cancel } else { JobControl::Pause };
        cluster.jobs.control(job, control).unwrap();
        cluster.machine(&node("n1")).worker.is_draining = true;
        cluster.run_for(Duration::from_secs(2));
        assert_eq!(cluster.drained.is_empty(), is_cancelled);
    }
}

#[test]
fn a_part_of_a_job_that_has_ended_changes_nothing() {
    let jobs = Jobs::default();
    let mut scheduler = Scheduler::new(Term(1), Time(0));
    let failure = Err(PartFailure::Encoding("a row is corrupt".into()));
    scheduler.handle_part(Time(0), &jobs, JobId(0), &node("a"), failure);
    assert!(scheduler.poll_output(Time(0), &jobs, &|_| Vec::new()).is_none());
}

#[test]
fn a_rerun_keeps_the_inputs_and_shards_that_have_no_identity() {
    let files = vec![ListedFile::new("a".into(), Err("broken".into()))];
    let mut page = ListedPage { files, findings: shards_of(&[1]), ..ListedPage::default() };
    apply_verdicts(JobId(0), 0, &[], &mut page);
    assert_eq!((page.files.len(), page.findings.shards.len()), (1, 1));
}
