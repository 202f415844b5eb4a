//! Scripted operational scenarios: graceful shutdown, slow links, leaving over a slow link, and a
//! disk that silently corrupts data.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use dlc_node::io::NodeEvent;
use dlc_protocol::client::{NodeRequest, ReadRequest, Reply, Request};
use dlc_protocol::types::{Condition, DiskState, FileName, Time};

use crate::cluster::{Life, Sim};
use crate::faults::Fault;
use crate::host::Channel;
use crate::network::HostId;

/// How long a node takes to detect a change in its link speed.
const MEASURE_TIME: Duration = Duration::from_secs(2);
const LONG: Duration = Duration::from_secs(60);

impl Sim {
    /// Creates `nodes` nodes that start immediately, with fast disks and no faults or workload.
    pub fn without_events(nodes: usize) -> Sim {
        let mut seeds = (0..).map(|seed| Sim::new(seed, None, std::env::var_os("SHOW").is_some()));
        let mut sim = seeds.find(|sim| sim.nodes == nodes).expect("a seed has this cluster size");
        sim.plan.starts.fill(Duration::ZERO);
        sim.plan.faults.clear();
        sim.plan.operations.clear();
        sim.plan.disk_slowness = 1;
        sim
    }

    /// Models the `bandwidth` thread, which tells the node thread when the link slows down or recovers.
    pub fn check_link(&mut self, life: Life, was_slow: bool) {
        let is_slow = self.network.slow[life.0];
        if is_slow != was_slow {
            self.count("link speed changes");
            self.hop_to_node(life.0, Channel::LogToNode, NodeEvent::SlowLink(is_slow));
        }
        self.after_in(MEASURE_TIME, life, move |sim| sim.check_link(life, is_slow));
    }

    /// Sends SIGTERM, and restarts the node after `downtime`.
    pub fn shut_down(&mut self, id: HostId, span: Duration) {
        let life = self.life(id);
        let stop = move |sim: &mut Sim, reply: Option<Reply>| {
            if reply.is_some() && sim.life(id) == life && sim.hosts[id].is_running() {
                sim.count("graceful shutdowns");
                sim.exit(id);
                sim.after(span, move |sim| sim.start(id));
            }
        };
        if self.hosts[id].is_active() {
            self.submit(id, NodeRequest::PrepareStop.into(), Box::new(stop));
        }
    }

    /// The health that node `id` advertises.
    pub fn condition(&self, id: HostId) -> Condition {
        self.hosts[id].process().map(|it| it.membership.me().condition).unwrap_or_default()
    }
}

/// A cluster without random faults or workload, which a test drives step by step.
struct Day(Sim);

impl Day {
    fn with_nodes(nodes: usize) -> Day {
        let mut sim = Sim::without_events(nodes);
        sim.network.conditions.loss = 0;
        sim.schedule_plan();
        let mut day = Day(sim);
        day.wait(8);
        day
    }

    fn run(&mut self) {
        self.0.finished = false;
        self.0.run();
        if let Some(violation) = &self.0.violation {
            panic!("{violation}");
        }
    }

    fn wait(&mut self, seconds: u64) {
        self.0.after(Duration::from_secs(seconds), |sim| sim.finished = true);
        self.run();
    }

    /// Runs until the callback passed to `start` is invoked, and returns its argument.
    fn finish<T: 'static>(
        &mut self,
        begin: impl FnOnce(&mut Sim, Box<dyn FnOnce(&mut Sim, Option<T>)>),
    ) -> T {
        let result = Rc::new(RefCell::new(None));
        let shared = result.clone();
        begin(
            &mut self.0,
            Box::new(move |sim, value| (*shared.borrow_mut(), sim.finished) = (value, true)),
        );
        self.run();
        result.take().expect("the request is answered")
    }

    fn ask(&mut self, id: HostId, request: impl Into<Request>) -> Reply {
        self.finish(|sim, done| sim.ask(id, request, done))
    }

    /// Puts a file of the given size. Returns the latency and the hosts that store it.
    fn put(&mut self, id: HostId, name: &str, bytes: u64) -> (Duration, Vec<HostId>) {
        let (began, content) =
            (self.0.now, self.0.content(FileName::new(name).expect("valid name"), bytes));
        let files = self.finish(|sim, done| sim.put(id, vec![content], done));
        let holders = files[0].sources.iter().filter_map(|it| self.0.host_at(it.addr));
        (self.0.now.since(began), holders.collect())
    }

    /// The median latency of nine 1 MB puts.
    fn median_put(&mut self, id: HostId) -> Duration {
        let mut times =
            Vec::from_iter((0..9).map(|number| self.put(id, &format!("f{number}"), 1_000_000).0));
        times.sort();
        times[4]
    }

    /// The coordinator, and the node after it.
    fn leader_and_next(&self) -> (HostId, HostId) {
        let leader = self.0.leader().expect("a leader is elected");
        (leader, (leader + 1) % self.0.nodes)
    }

    fn under(&mut self, id: HostId) -> dlc_protocol::client::UnderReplicated {
        match self.ask(id, ReadRequest::UnderReplicated) {
            Reply::UnderReplicated(under) => under,
            other => panic!("{other:?}"),
        }
    }

    /// Runs `leave`. Returns the final reply and the last progress reported before it.
    fn leave(&mut self, id: HostId) -> (Reply, u64) {
        self.0.watchers.leaves(self.0.now, id);
        let mut progress = 0;
        loop {
            match self.finish(|sim, done| sim.submit(id, NodeRequest::Leave.into(), done)) {
                Reply::Leaving { moved, .. } => progress = moved,
                last => return (last, progress),
            }
        }
    }
}

#[test]
fn the_only_voter_gives_its_vote_away_when_it_is_shut_down() {
    let mut day = Day::with_nodes(2);
    let (voter, other) = day.leader_and_next();
    day.put(other, "morning", 100);
    day.0.inject(Fault::Shutdown(voter, Duration::from_secs(10)));
    day.wait(3);
    assert!(!day.0.hosts[voter].is_running());
    assert_eq!(day.0.leader(), Some(other));
    assert_eq!(day.put(other, "evening", 100).1, [other]);
    day.wait(12);
    assert_eq!(day.put(voter, "next morning", 100).1.len(), 2);
    assert_eq!(day.under(voter).total, 0);
}

#[test]
fn a_shutdown_waits_three_seconds_at_most() {
    let mut day = Day::with_nodes(2);
    let (voter, other) = day.leader_and_next();
    day.0.hang_disk(other, LONG);
    day.0.inject(Fault::Shutdown(voter, LONG));
    day.wait(2);
    assert!(day.0.hosts[voter].is_running());
    day.wait(2);
    assert!(!day.0.hosts[voter].is_running());
}

/// Guarantee P17.
#[test]
fn one_slow_machine_of_five_does_not_slow_the_others() {
    for is_leader in [false, true] {
        let mut day = Day::with_nodes(5);
        let (leader, next) = day.leader_and_next();
        let (slow, own) = (if is_leader { leader } else { next }, (next + 1) % 5);
        let before = day.median_put(own);
        day.0.inject(Fault::SlowLink(slow, LONG));
        day.wait(8);
        let after = day.median_put(own);
        assert!(
            after <= 2 * before,
            "put latency rose from {before:?} to {after:?} (slow coordinator: {is_leader})"
        );
        let under = day.under(own);
        assert_eq!((under.total, under.slow), (0, vec![day.0.hosts[slow].name.clone()]));
    }
}

#[test]
fn one_slow_machine_of_three_gets_its_copy_later() {
    let mut day = Day::with_nodes(3);
    let (own, slow) = day.leader_and_next();
    day.0.inject(Fault::SlowLink(slow, LONG));
    day.wait(4);
    let (time, holders) = day.put(own, "file", 1_000_000);
    assert!(time < Duration::from_millis(200) && holders.len() == 2, "{time:?} {holders:?}");
    assert_eq!(day.under(own).total, 1);
    day.wait(12);
    assert_eq!(day.under(own).total, 0);
}

/// Guarantee P3. With half of the nodes slow, none is an outlier. And a single replica is never
/// enough, however long the second one takes.
#[test]
fn puts_wait_for_slow_machines_that_are_needed() {
    let mut day = Day::with_nodes(4);
    let (own, next) = day.leader_and_next();
    day.0.inject(Fault::SlowLink(next, LONG));
    day.0.inject(Fault::SlowLink((next + 1) % 4, LONG));
    day.wait(4);
    assert_eq!(day.put(own, "half are slow", 100).1.len(), 4);

    let mut day = Day::with_nodes(3);
    let (own, slow) = day.leader_and_next();
    day.0.inject(Fault::SlowLink(slow, LONG));
    day.0.inject(Fault::Full((slow + 1) % 3, 100, LONG));
    day.wait(4);
    assert!(day.put(own, "the third is full", 2_000_000).1.contains(&slow));
}

#[test]
fn a_node_stays_while_its_files_move() {
    const BYTES: u64 = 2_500_000;
    let mut day = Day::with_nodes(5);
    let holder = day.put(0, "video", BYTES).1[0];
    (0..5).for_each(|id| day.0.inject(Fault::SlowLink(id, LONG)));
    let (reply, progress) = day.leave(holder);
    assert_eq!(reply, Reply::Left { short: 0, only_here: 0 });
    assert!(day.0.now > Time(0) + Duration::from_secs(28), "the handoff was too fast to test this");
    assert!((BYTES / 2..=BYTES).contains(&progress), "{progress}");
}

#[test]
fn a_leaving_node_counts_no_copy_on_a_disk_that_hangs() {
    let mut day = Day::with_nodes(2);
    let (own, other) = day.leader_and_next();
    day.put(own, "file", 100);
    day.0.hang_disk(other, LONG);
    // The vote transfer causes a write, which exposes the hung disk.
    assert!(matches!(day.leave(own).0, Reply::Left { only_here: 1.., .. }));
}

#[test]
fn a_disk_that_lies_often_is_named_and_gets_no_new_files() {
    let mut day = Day::with_nodes(3);
    let (own, bad) = day.leader_and_next();
    (0..9).for_each(|number| drop(day.put(own, &format!("old{number}"), 100)));
    let old = day.0.hosts[bad].disk.held();
    day.0.inject(Fault::Decay(bad, 1));
    day.wait(9);
    assert_eq!(day.under(own).disks, [], "one corrupt replica must not mark the disk as failing");
    day.0.inject(Fault::Decay(bad, 20));
    day.wait(11);
    assert_eq!(day.under(own).disks, [(day.0.hosts[bad].name.clone(), DiskState::Failing)]);
    assert!(!day.put(bad, "new", 100).1.contains(&bad));
    day.wait(5);
    assert_eq!(day.0.hosts[bad].disk.held(), old, "a replica on a failing disk beats none");
}
