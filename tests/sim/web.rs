//! Lists that mix the shared files with URLs, of which some are dead, silent or unreachable.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_messages::scheduler::listing::{ListRequest, SharedFile};
use dlc_node::io::NodeEvent;
use dlc_scheduler::state::Job;
use dlc_types::downloads::{DownloadOrder, DownloadReport, DownloadState};
use dlc_types::input_result::{InputFailure, InputResult};
use dlc_types::outcome::Outcome;
use dlc_types::source::listing::{ListedPage, Locator};
use dlc_types::{Digest, JobId, Time};

use crate::event_loop::Sim;
use crate::faults::Fault;
use crate::network::HostId;
use crate::node_io::expected_outcome;
use crate::shares::{FILES, file_number};
use crate::workload::{Operation, Plan};

/// The dataset of lists, whose entries have the names of the shared files.
pub const LIST: &str = "/share/images/*.txt";
const LATENCY_MAX: Duration = Duration::from_secs(1);
/// How long a download from a silent server hangs. This is longer than the deadline of a task.
const SILENCE: Duration = Duration::from_secs(12);
const NO_ROUTE: &str = "no route";

#[derive(Clone, Copy, PartialEq, Eq)]
enum EntryKind {
    File,
    Live,
    Dead,
    Silent,
    Unreachable,
}

impl EntryKind {
    fn of(number: u32) -> EntryKind {
        match number % 20 {
            0 | 4 | 8 | 12 => EntryKind::File,
            1 => EntryKind::Silent,
            3 | 13 => EntryKind::Dead,
            9 => EntryKind::Unreachable,
            _ => EntryKind::Live,
        }
    }
}

pub struct Download {
    number: u32,
    settles_at: Time,
}

/// The downloads of one process, by job and input.
pub type Downloads = BTreeMap<(JobId, u32), Download>;

#[derive(Default)]
pub struct Web {
    /// The nodes without a route to any server.
    offline: BTreeSet<HostId>,
    /// How often the server has been asked for each entry.
    requests: BTreeMap<u32, u32>,
    /// When a task last had each entry.
    computed_at: BTreeMap<u32, Time>,
}

impl Web {
    fn reaches(&self, id: HostId, number: u32) -> bool {
        !self.offline.contains(&id) && EntryKind::of(number) != EntryKind::Unreachable
    }
}

fn url_number(url: &str) -> u32 {
    url.rsplit('/').next().and_then(|number| number.parse().ok()).expect("it was listed")
}

/// Returns the outcome or download error of the entry `number`, on a node that is not offline.
fn answer(number: u32) -> Result<Outcome, &'static str> {
    match EntryKind::of(number) {
        EntryKind::Dead => Err("not found"),
        EntryKind::Silent => Err("timed out"),
        EntryKind::Unreachable => Err(NO_ROUTE),
        EntryKind::File | EntryKind::Live => Ok(expected_outcome(Digest::of(&[number as u8]))),
    }
}

/// Returns whether the entry with this `number` is a URL, and `outcome` is its right row.
pub fn explains_row(job: &Job, number: u32, outcome: &Outcome) -> bool {
    let expected = answer(number).unwrap_or_else(|reason| Outcome::Error(reason.into()));
    job.spec.dataset == LIST && EntryKind::of(number) != EntryKind::File && *outcome == expected
}

/// Replaces some files of `page` with URLs, if `request` lists the dataset [`LIST`].
pub fn replace_with_urls(request: &ListRequest, page: &mut ListedPage) {
    if request.source.selection.glob.as_deref() != LIST.rsplit('/').next() {
        return;
    }
    page.has_images = false;
    for file in &mut page.files {
        let number = file_number(&file.key);
        if let Some(number) = number.filter(|number| EntryKind::of(*number) != EntryKind::File) {
            let url = format!("http://host-{}/{number}", number % 3);
            file.locator = Ok(Locator::Address(url.into()));
        }
    }
}

impl Sim {
    /// Models the downloader.
    pub fn follow_download_order(&mut self, id: HostId, order: DownloadOrder) {
        let job = order.job;
        let web = &mut self.shares.web;
        let downloads = &mut self.hosts[id].process_mut().expect("node is running").downloads;
        downloads.retain(|(other, index), _| *other != job || order.inputs.contains(index));
        for (index, url) in &order.urls {
            let number = url_number(url);
            if downloads.get(&(job, *index)).is_some_and(|known| known.number == number) {
                continue;
            }
            let is_reached = web.reaches(id, number);
            *web.requests.entry(number).or_default() += u32::from(is_reached);
            let duration = match EntryKind::of(number) {
                EntryKind::Silent if is_reached => SILENCE,
                _ => self.streams.devices.duration_between(Duration::ZERO, LATENCY_MAX),
            };
            downloads.insert((job, *index), Download { number, settles_at: self.now + duration });
        }
        let state = |index: &u32| match downloads.get(&(job, *index)) {
            None => DownloadState::Missing,
            Some(download) if self.now < download.settles_at => DownloadState::Pending,
            Some(download) if web.reaches(id, download.number) => DownloadState::Settled,
            Some(_) => DownloadState::Unreachable,
        };
        let states = order.inputs.iter().map(state).collect();
        let event = NodeEvent::Downloads(DownloadReport { job, states, delay: None });
        let delay = self.channel_delay();
        self.after_in_process(delay, self.boot_id(id), move |sim| sim.handle_node(id, event));
    }

    pub fn classify_download(&mut self, id: HostId, file: &SharedFile, url: &str) -> InputResult {
        assert!(!file.is_canary, "{url} is a canary");
        let number = url_number(url);
        let downloads = &self.hosts[id].process().expect("node is running").downloads;
        let download = downloads.get(&(file.job, file.index));
        if download.is_none_or(|known| known.number != number || self.now < known.settles_at) {
            self.count(EARLY_TASKS);
            return Err(InputFailure::Postponed("not downloaded".into()));
        }
        self.count("URLs in tasks");
        let web = &mut self.shares.web;
        web.computed_at.insert(number, self.now);
        let result = if web.reaches(id, number) { answer(number) } else { Err(NO_ROUTE) };
        result.map_err(|reason| InputFailure::Unreadable(reason.into()))?.into()
    }
}

const EARLY_TASKS: &str = "URLs in tasks before their download";
const START: Duration = Duration::from_secs(12);

/// Runs a job over the list, and checks every row. Nodes 0, 1 and 3 share the list.
fn run_job(seed: u64, offline: &[HostId], fault: Option<Fault>) -> Sim {
    let edit = |plan: &mut Plan| {
        plan.node_count = 4;
        plan.start_times = vec![Duration::ZERO; 4];
        plan.operations = vec![(START, Operation::Infer(LIST.into(), 4, 1))];
        plan.faults = Vec::from_iter(fault.clone().map(|fault| (START + SILENCE / 4, fault)));
        plan.disk_latency_factor = 1;
        plan.service_time = Duration::from_millis(10);
    };
    let mut sim = Sim::with_plan(seed, std::env::var_os("SHOW").is_some(), edit);
    sim.shares.web.offline.extend(offline);
    sim.schedule_plan();
    sim.run();
    assert!(sim.violation.is_none(), "seed {seed}: {}", sim.violation.unwrap());
    let mut processes = sim.hosts.iter().filter_map(|host| host.process());
    assert!(processes.all(|process| process.downloads.is_empty()), "downloads outlive their job");
    sim
}

#[test]
fn each_url_is_requested_once_and_waits_for_no_other_even_if_nodes_are_offline() {
    for (seed, offline) in [(0, &[][..]), (1, &[0]), (2, &[1, 3])] {
        let sim = run_job(seed, offline, None);
        let web = &sim.shares.web;
        assert_eq!(web.requests.values().max(), Some(&1), "seed {seed}");
        assert_eq!(sim.counter(EARLY_TASKS), 0, "seed {seed}");
        for number in (0..FILES).filter(|number| EntryKind::of(*number) == EntryKind::Live) {
            assert!(web.computed_at[&number] < Time(0) + START + SILENCE, "seed {seed}: {number}");
        }
    }
}

#[test]
fn a_crash_costs_a_url_at_most_one_more_request() {
    let long = Duration::from_secs(20);
    let faults = [
        Fault::CrashLeader(long),
        Fault::Crash(1, long),
        Fault::Crash(3, Duration::from_millis(10)),
    ];
    let most_requests = (0..).zip(faults).filter_map(|(seed, fault)| {
        run_job(seed, &[], Some(fault)).shares.web.requests.values().max().copied()
    });
    assert_eq!(most_requests.max(), Some(2));
}
