//! Finds the node that may become a job's next writer, by having the candidates inspect the
//! destination. See [`Landmark`].
//!
//! If the client's marker is conclusive, any node that sees it may write. Otherwise the nodes
//! *vote*: each writes a marker, and a node's *support* is the number of nodes that see its marker,
//! including itself. The *voters* are all candidates that may have the right directory. A node
//! that has not answered is a voter too, so that a hung mount gives no majority to a local disk.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use dlc_protocol::parts::{
    AccessFault, InspectionReply, InspectionRequest, Landmark, MarkerId, Observation, PartsSpec,
    Sight, TableLeaseStamp,
};
use dlc_protocol::source::address::{is_below, is_in_bucket};
use dlc_protocol::types::{JobId, NodeId, Time};

use crate::Retransmitter;
use crate::leader::outbox::{Outbox, SchedulerOutput};

/// The bounds of the interval between two requests to a node, which doubles with each round. A vote
/// usually needs two rounds, because the first node to answer has not seen the later markers.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// How long the search waits for a node that it prefers, before it takes another node.
const PREFERENCE_TIME: Duration = Duration::from_secs(2);
/// How late a node may see a file, as with the attribute cache of NFS. The search neither gives up
/// nor overrules a silent node before this time.
const VISIBILITY_TIME: Duration = Duration::from_secs(10);
/// If the writer is stalled, an answer counts for this long after its request. A slower answer
/// shows that the storage is slow for everybody.
const FRESHNESS: Duration = Duration::from_secs(3);
/// Maximum number of nodes that a message names.
const NAMED_NODES_MAX: usize = 3;

/// A live node whose `--writable` covers the destination.
#[derive(Clone, Copy)]
pub(super) struct Candidate<'a> {
    pub(super) name: &'a NodeId,
    /// The node's `--writable` paths.
    pub(super) writable: &'a [String],
    /// Whether the node has `--worker`, and so may vanish at any time.
    pub(super) is_spot: bool,
    /// Whether the node may be chosen. A node that has failed as the writer only votes.
    pub(super) is_eligible: bool,
}

/// A job that needs a writer.
pub(super) struct Vacancy<'a> {
    pub(super) job: JobId,
    pub(super) parts: &'a PartsSpec,
    /// The generation of the job's last writer.
    pub(super) generation: u32,
    /// The epoch of the job's first lease, if its table is open.
    pub(super) first_epoch: Option<u32>,
    /// The candidates, the most preferred first. A stalled writer is not among them.
    pub(super) candidates: Vec<Candidate<'a>>,
    /// Whether the last writer is stalled, so that its successor must prove that it can write now.
    pub(super) is_writer_stalled: bool,
}

impl Vacancy<'_> {
    /// Returns the only candidate of a new job, if an inspection would have nothing to compare.
    pub(super) fn unopposed_candidate(&self) -> Option<&NodeId> {
        let [only] = &self.candidates[..] else { return None };
        (self.generation == 0 && self.parts.landmark.is_none()).then_some(only.name)
    }

    /// Returns whether the client's marker proves that a node has the right directory. A marker
    /// above all writable directories may be on a machine that lacks the path.
    fn has_conclusive_marker(&self) -> bool {
        let Some(Landmark::Marker { directory }) = &self.parts.landmark else { return false };
        let mut writable = self.candidates.iter().flat_map(|candidate| candidate.writable);
        self.first_epoch.is_none() && writable.any(|path| is_below(directory, path))
    }

    fn needs_vote(&self) -> bool {
        self.candidates.len() > 1 && !self.has_conclusive_marker()
    }

    fn request(&self, now: Time, node: &NodeId) -> InspectionRequest {
        let needs_marker = self.needs_vote() || self.is_writer_stalled;
        InspectionRequest {
            job: self.job,
            generation: self.generation,
            asked_at: now,
            root: self.parts.root.clone(),
            run: self.parts.run,
            landmark: self.parts.landmark.clone(),
            first_epoch: self.first_epoch,
            marker: needs_marker.then(|| MarkerId::of_node(node, self.generation)),
        }
    }
}

/// The state of a search at one moment.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Finding {
    Chosen(NodeId),
    /// No node qualifies yet, but a node that is silent or late still may.
    Pending,
    /// All nodes have answered, and none qualifies.
    Hopeless,
}

/// One search for a writer. It ends when the job's generation changes.
#[derive(Clone, Debug)]
pub(super) struct WriterSearch {
    generation: u32,
    started: Time,
    round: Retransmitter,
    interval: Duration,
    /// The last reply of each node.
    replies: BTreeMap<NodeId, InspectionReply>,
    /// Why no node qualifies, once the search has taken long enough to be worth a message.
    problem: Option<String>,
}

impl WriterSearch {
    pub(super) fn new(now: Time, generation: u32) -> WriterSearch {
        WriterSearch {
            generation,
            started: now,
            round: Retransmitter::default(),
            interval: INTERVAL_MIN,
            replies: BTreeMap::new(),
            problem: None,
        }
    }

    pub(super) fn generation(&self) -> u32 {
        self.generation
    }

    /// Says why the search has found no writer, unless it has only just begun.
    pub(super) fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    pub(super) fn handle_reply(&mut self, node: &NodeId, reply: InspectionReply) {
        let earliest = self.replies.get(node).map_or(self.started, |last| last.asked_at);
        if reply.asked_at >= earliest {
            self.replies.insert(node.clone(), reply);
        }
    }

    /// Asks all candidates for an inspection, if the next round is due.
    pub(super) fn send_requests(&mut self, now: Time, vacancy: &Vacancy, outbox: &mut Outbox) {
        if outbox.must_send(now, &mut self.round, self.interval) {
            self.interval = (2 * self.interval).min(INTERVAL_MAX);
            for Candidate { name, .. } in &vacancy.candidates {
                outbox.push(SchedulerOutput::Inspect((*name).clone(), vacancy.request(now, name)));
            }
        }
    }

    /// Judges the replies so far.
    pub(super) fn evaluate(&mut self, now: Time, vacancy: &Vacancy) -> Finding {
        let ballot = Ballot::new(self, now, vacancy);
        let finding = match ballot.first_qualified().or_else(|| ballot.best_remaining()) {
            Some(node) => Finding::Chosen(node.clone()),
            None if ballot.is_hopeless() => Finding::Hopeless,
            None => Finding::Pending,
        };
        self.problem = match finding {
            Finding::Chosen(_) => None,
            Finding::Pending if ballot.elapsed < PREFERENCE_TIME => None,
            Finding::Pending | Finding::Hopeless => Some(ballot.explain()),
        };
        finding
    }
}

/// A candidate with its last reply, if that still counts.
struct Entry<'a> {
    candidate: Candidate<'a>,
    reply: Option<&'a InspectionReply>,
}

impl<'a> Entry<'a> {
    fn observation(&self) -> Option<&'a Observation> {
        self.reply?.result.as_ref().ok()
    }

    fn sight(&self) -> Option<Sight> {
        Some(self.observation()?.sight)
    }

    /// Returns why the node cannot read the destination, or cannot write its marker.
    fn fault(&self) -> Option<&'a AccessFault> {
        match &self.reply?.result {
            Ok(observation) => observation.write_fault.as_ref(),
            Err(fault) => Some(fault),
        }
    }

    fn is_denied(&self) -> bool {
        self.fault().is_some_and(|fault| fault.is_denied)
    }

    /// Returns whether the node has answered a request from `since` on, and has met no fault that
    /// may pass.
    fn is_final(&self, since: Time) -> bool {
        let is_recent = self.reply.is_some_and(|reply| reply.asked_at >= since);
        is_recent && self.fault().is_none_or(|fault| fault.is_denied)
    }

    fn is_voter(&self) -> bool {
        match self.sight() {
            Some(sight) => matches!(sight, Sight::Same | Sight::Unknown),
            None => !self.is_denied(),
        }
    }
}

/// The replies of a search, as they stand at one moment.
struct Ballot<'a> {
    vacancy: &'a Vacancy<'a>,
    /// One entry per candidate, the most preferred first.
    entries: Vec<Entry<'a>>,
    /// The number of nodes that see each marker.
    support: BTreeMap<MarkerId, usize>,
    voter_count: usize,
    has_conclusive_marker: bool,
    started: Time,
    elapsed: Duration,
}

impl<'a> Ballot<'a> {
    fn new(search: &'a WriterSearch, now: Time, vacancy: &'a Vacancy<'a>) -> Ballot<'a> {
        let is_valid = |reply: &&InspectionReply| {
            !vacancy.is_writer_stalled || now.since(reply.asked_at) < FRESHNESS
        };
        let entries = Vec::from_iter(vacancy.candidates.iter().map(|candidate| Entry {
            candidate: *candidate,
            reply: search.replies.get(candidate.name).filter(is_valid),
        }));
        let mut support = BTreeMap::new();
        for observation in entries.iter().filter_map(Entry::observation) {
            for marker in &observation.markers {
                *support.entry(*marker).or_default() += 1;
            }
        }
        Ballot {
            vacancy,
            voter_count: entries.iter().filter(|entry| entry.is_voter()).count(),
            entries,
            support,
            has_conclusive_marker: vacancy.has_conclusive_marker(),
            started: search.started,
            elapsed: now.since(search.started),
        }
    }

    fn support(&self, entry: &Entry) -> usize {
        let marker = MarkerId::of_node(entry.candidate.name, self.vacancy.generation);
        self.support.get(&marker).copied().unwrap_or(0)
    }

    /// Returns whether the node's own reply speaks for it, whatever the other nodes see.
    fn is_fit(&self, entry: &Entry) -> bool {
        let has_right_sight = match entry.sight() {
            Some(Sight::Same) => true,
            Some(Sight::Unknown) => !self.has_conclusive_marker,
            Some(Sight::Different | Sight::Superseded) | None => false,
        };
        entry.candidate.is_eligible && has_right_sight && entry.fault().is_none()
    }

    /// Returns the most preferred node that sees the client's marker, or has a majority.
    fn first_qualified(&self) -> Option<&'a NodeId> {
        let needs_vote = self.vacancy.needs_vote();
        let is_early = self.elapsed < PREFERENCE_TIME;
        let mut may_get_ordinary_node = false;
        for entry in self.entries.iter().filter(|entry| entry.candidate.is_eligible) {
            if is_early && entry.candidate.is_spot && may_get_ordinary_node {
                return None;
            }
            if self.is_fit(entry) && (!needs_vote || 2 * self.support(entry) > self.voter_count) {
                return Some(entry.candidate.name);
            }
            if is_early && entry.reply.is_none() {
                return None;
            }
            may_get_ordinary_node |= !entry.candidate.is_spot && !entry.is_denied();
        }
        None
    }

    /// Returns the node that writes although none has a majority, once waiting no longer helps.
    fn best_remaining(&self) -> Option<&'a NodeId> {
        let has_silent_node = self.entries.iter().any(|entry| entry.reply.is_none());
        if self.elapsed < if has_silent_node { VISIBILITY_TIME } else { PREFERENCE_TIME } {
            return None;
        }
        let fit = self.entries.iter().filter(|entry| self.is_fit(entry));
        // Of several equal nodes, `min_by_key` returns the first.
        let Some(best) = fit.min_by_key(|entry| Reverse(self.rank(entry))) else {
            return self.witness_of_later_run();
        };
        if best.sight() == Some(Sight::Same) {
            return Some(best.candidate.name);
        }
        // A voter that is silent or has a fault can support nobody. So half of all voters are
        // enough, if they are a majority of the voters that have seen the destination.
        let support = self.support(best);
        let seeing =
            self.entries.iter().filter(|entry| entry.is_voter() && entry.sight().is_some());
        let is_accepted = 2 * support >= self.voter_count && 2 * support > seeing.count();
        (is_accepted && self.elapsed >= VISIBILITY_TIME).then_some(best.candidate.name)
    }

    /// Orders the nodes by how likely they see the table itself, and not a copy of it.
    fn rank(&self, entry: &Entry) -> impl Ord + use<> {
        let lease = entry.observation().and_then(|observation| observation.lease.as_ref());
        (
            entry.sight() == Some(Sight::Same),
            lease.map(TableLeaseStamp::recency),
            self.support(entry),
            entry.reply.is_some_and(|reply| reply.has_seen_start),
        )
    }

    /// Returns a node that sees the lease of a later run, if no node may still see the job's own
    /// lease. As the writer, that node changes nothing, and fails the job with the reason.
    fn witness_of_later_run(&self) -> Option<&'a NodeId> {
        if self.voter_count > 0 || self.vacancy.is_writer_stalled || self.elapsed < VISIBILITY_TIME
        {
            return None;
        }
        let mut eligible = self.entries.iter().filter(|entry| entry.candidate.is_eligible);
        Some(eligible.find(|entry| entry.sight() == Some(Sight::Superseded))?.candidate.name)
    }

    fn is_hopeless(&self) -> bool {
        let mut eligible = self.entries.iter().filter(|entry| entry.candidate.is_eligible);
        // A wrong permission needs no time to become visible.
        if eligible.all(Entry::is_denied) {
            return true;
        }
        self.entries.iter().all(|entry| entry.is_final(self.started + VISIBILITY_TIME))
    }

    fn explain(&self) -> String {
        let root = &self.vacancy.parts.root;
        let fault = self.entries.iter().find_map(|entry| Some((entry, entry.fault()?)));
        if let Some((entry, fault)) = fault {
            return format!("{} {}", entry.candidate.name, fault.reason);
        }
        if let Some(entry) = self.entries.iter().find(|entry| entry.reply.is_none()) {
            let node = entry.candidate.name;
            return format!("{root} does not respond on {node}: check its disk, mount or link");
        }
        let nodes = self.name_nodes();
        let advice = if is_in_bucket(root) {
            "Check that AWS_ENDPOINT_URL names the same store everywhere"
        } else {
            "A mount is probably missing: check that this path is the same shared directory on \
             all these machines"
        };
        if self.vacancy.first_epoch.is_some() {
            format!(
                "no node with --writable ({nodes}) sees the job's lease in {root}, unless that was \
                 deleted. {advice}"
            )
        } else if self.voter_count == 0 || self.has_conclusive_marker {
            format!(
                "no node with --writable ({nodes}) sees the same {root} as the machine that has \
                 submitted the job. {advice}"
            )
        } else {
            format!(
                "the nodes with --writable ({nodes}) do not see each other's files in {root}. \
                 {advice}"
            )
        }
    }

    fn name_nodes(&self) -> String {
        let mut names = Vec::from_iter(self.entries.iter().map(|entry| entry.candidate.name));
        names.sort();
        let first = Vec::from_iter(names.iter().take(NAMED_NODES_MAX).map(ToString::to_string));
        match names.len() - first.len() {
            0 => first.join(", "),
            others => format!("{} and {others} more", first.join(", ")),
        }
    }
}
