//! Finds the node that may become a job's next writer, by having the candidates inspect the
//! destination. See [`Landmark`].
//!
//! If the client's marker is conclusive, any node that sees it may write. Otherwise the nodes must
//! agree: each writes a marker, and all *peers* must see the marker of the preferred node. The
//! peers are the candidates that answer, and that may have the right directory. Spot workers are
//! peers only if no other node is. Nodes that disagree get a refusal, and no majority decides.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dlc_messages::scheduler::writer::InspectionReply;
use dlc_messages::timeouts::{INSPECTION_INTERVAL_MAX, VISIBILITY_TIME};
use dlc_types::parts::{
    AccessFault, InspectionRequest, Landmark, MarkerId, Observation, PartsSpec, Sight,
    TableLeaseStamp,
};
use dlc_types::source::address::{is_below, is_in_bucket};
use dlc_types::{JobId, NodeId, Time, is_shorter};

use crate::Retransmitter;
use crate::leader::outbox::{Outbox, SchedulerOutput};

/// The first interval between two requests to a node, which doubles with each round. Nodes
/// often agree only in round two, because the first node to answer has not seen the later markers.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
/// How long the search waits for a node that it prefers, before it takes another node.
const PREFERENCE_TIME: Duration = Duration::from_secs(2);
const _: () = assert!(is_shorter(PREFERENCE_TIME, VISIBILITY_TIME));
/// If the writer is stalled, an answer counts for this long after its request. A slower answer
/// shows that the storage is slow for everybody.
const FRESHNESS: Duration = Duration::from_secs(3);
// An answer lasts until the next answer arrives.
const _: () = assert!(is_shorter(INSPECTION_INTERVAL_MAX.saturating_mul(2), FRESHNESS));
/// Maximum number of nodes that a message names.
const NAMED_NODES_MAX: usize = 10;

/// A live node whose `--writable` covers the destination.
#[derive(Clone, Copy)]
pub(super) struct Candidate<'a> {
    pub(super) name: &'a NodeId,
    /// The node's `--writable` paths.
    pub(super) writable: &'a [String],
    /// Whether the node has `--worker`, and so may vanish at any time.
    pub(super) is_spot: bool,
    /// Whether the node may be chosen. A node that has failed as the writer is only a peer.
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

    fn needs_agreement(&self) -> bool {
        self.candidates.len() > 1 && !self.has_conclusive_marker()
    }

    fn request(&self, now: Time, node: &NodeId) -> InspectionRequest {
        let needs_marker = self.needs_agreement() || self.is_writer_stalled;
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
    /// No node qualifies, and no answer that is still to come would change that.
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
    /// The preferred node, and since when its marker has existed for the peers to see.
    nominee: Option<(NodeId, Time)>,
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
            nominee: None,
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
        let last = self.replies.get(node);
        let is_outdated = reply.asked_at < last.map_or(self.started, |last| last.asked_at);
        // A node that has disagreed must not drop out because one request of its own has failed.
        let is_less_informative = last.is_some_and(|last| last.result.is_ok())
            && reply.result.as_ref().is_err_and(|fault| !fault.is_denied);
        if !is_outdated && !is_less_informative {
            self.replies.insert(node.clone(), reply);
        }
    }

    /// Asks all candidates for an inspection, if the next round is due.
    pub(super) fn send_requests(&mut self, now: Time, vacancy: &Vacancy, outbox: &mut Outbox) {
        if outbox.must_send(now, &mut self.round, self.interval) {
            self.interval = (2 * self.interval).min(INSPECTION_INTERVAL_MAX);
            for Candidate { name, .. } in &vacancy.candidates {
                outbox.push(SchedulerOutput::Inspect((*name).clone(), vacancy.request(now, name)));
            }
        }
    }

    /// Judges the replies so far.
    pub(super) fn evaluate(&mut self, now: Time, vacancy: &Vacancy) -> Finding {
        let answers = Answers::new(&self.replies, self.started, now, vacancy);
        let nominee = answers.nominee();
        self.nominee.take_if(|(earlier, _)| Some(&*earlier) != nominee);
        let (finding, problem) = match nominee {
            Some(node) => {
                let (_, since) = self.nominee.get_or_insert((node.clone(), now));
                (answers.judge(node, *since), answers.explain_disagreement(node))
            }
            None => (answers.judge_without_nominee(), None),
        };
        self.problem = match finding {
            Finding::Chosen(_) => None,
            Finding::Pending if answers.elapsed < PREFERENCE_TIME => None,
            Finding::Pending | Finding::Hopeless => problem.or_else(|| Some(answers.explain())),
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

    fn lease(&self) -> Option<&'a TableLeaseStamp> {
        self.observation()?.lease.as_ref()
    }

    /// Returns whether the node has not answered, or only with a fault that may pass.
    fn is_silent(&self) -> bool {
        self.observation().is_none() && !self.is_denied()
    }

    /// Returns whether the node has answered a request from `since` on.
    fn has_answered(&self, since: Time) -> bool {
        self.reply.is_some_and(|reply| reply.asked_at >= since)
    }

    /// Returns whether the node has answered a request from `since` on, and has met no fault that
    /// may pass.
    fn is_final(&self, since: Time) -> bool {
        self.has_answered(since) && self.fault().is_none_or(|fault| fault.is_denied)
    }
}

/// The replies of a search, as they stand at one moment.
struct Answers<'a> {
    vacancy: &'a Vacancy<'a>,
    /// One entry per candidate, the most preferred first.
    entries: Vec<Entry<'a>>,
    /// The [recency](TableLeaseStamp::recency) of the newest table lease that is seen of each run.
    newest_leases: BTreeMap<&'a str, (u32, u64)>,
    has_conclusive_marker: bool,
    started: Time,
    elapsed: Duration,
}

impl<'a> Answers<'a> {
    fn new(
        replies: &'a BTreeMap<NodeId, InspectionReply>,
        started: Time,
        now: Time,
        vacancy: &'a Vacancy<'a>,
    ) -> Answers<'a> {
        let is_valid = |reply: &&InspectionReply| {
            !vacancy.is_writer_stalled || now.since(reply.asked_at) < FRESHNESS
        };
        let entries = Vec::from_iter(vacancy.candidates.iter().map(|candidate| Entry {
            candidate: *candidate,
            reply: replies.get(candidate.name).filter(is_valid),
        }));
        let mut newest_leases = BTreeMap::new();
        for lease in entries.iter().filter_map(Entry::lease) {
            let newest = newest_leases.entry(lease.run.as_str()).or_default();
            *newest = lease.recency().max(*newest);
        }
        Answers {
            vacancy,
            entries,
            newest_leases,
            has_conclusive_marker: vacancy.has_conclusive_marker(),
            started,
            elapsed: now.since(started),
        }
    }

    /// Returns whether the node has answered, and may have the right directory.
    fn may_see_destination(&self, entry: &Entry) -> bool {
        // A copy of the table lacks the later renewals of its table lease.
        let has_copy = entry
            .lease()
            .is_some_and(|lease| lease.recency() < self.newest_leases[lease.run.as_str()]);
        match entry.sight() {
            Some(Sight::Same) => !has_copy,
            Some(Sight::Unknown) => !has_copy && !self.has_conclusive_marker,
            Some(Sight::Different | Sight::Superseded) | None => false,
        }
    }

    /// Returns the most preferred node whose own reply speaks for it, unless a better node may
    /// still answer.
    fn nominee(&self) -> Option<&'a NodeId> {
        let is_early = self.elapsed < PREFERENCE_TIME;
        let mut may_get_ordinary_node = false;
        for entry in self.entries.iter().filter(|entry| entry.candidate.is_eligible) {
            if is_early && entry.candidate.is_spot && may_get_ordinary_node {
                return None;
            }
            if self.may_see_destination(entry) && entry.fault().is_none() {
                return Some(entry.candidate.name);
            }
            if is_early && entry.reply.is_none() {
                return None;
            }
            may_get_ordinary_node |= !entry.candidate.is_spot && !entry.is_denied();
        }
        None
    }

    /// Returns the peers, and the silent nodes that would be peers if they answered.
    fn possible_peers(&self) -> Vec<&Entry<'a>> {
        if !self.vacancy.needs_agreement() {
            return Vec::new();
        }
        let is_ordinary_peer =
            |entry: &Entry| !entry.candidate.is_spot && self.may_see_destination(entry);
        let has_ordinary_peer = self.entries.iter().any(is_ordinary_peer);
        let mut peers = Vec::from_iter(&self.entries);
        peers.retain(|entry| entry.is_silent() || self.may_see_destination(entry));
        peers.retain(|entry| !entry.candidate.is_spot || !has_ordinary_peer);
        peers
    }

    /// Returns the peers that do not see the marker of `nominee`.
    fn dissenters(&self, nominee: &NodeId) -> Vec<&Entry<'a>> {
        let marker = MarkerId::of_node(nominee, self.vacancy.generation);
        let mut peers = self.possible_peers();
        peers.retain(|peer| peer.observation().is_some_and(|seen| !seen.markers.contains(&marker)));
        peers
    }

    /// Decides about the `nominee`, whose marker has existed `since` this time.
    fn judge(&self, nominee: &NodeId, since: Time) -> Finding {
        let dissenters = self.dissenters(nominee);
        if dissenters.iter().any(|peer| peer.has_answered(since + VISIBILITY_TIME)) {
            return Finding::Hopeless;
        }
        let awaits_answer = self.elapsed < VISIBILITY_TIME
            && self.possible_peers().into_iter().any(Entry::is_silent);
        if awaits_answer || !dissenters.is_empty() {
            return Finding::Pending;
        }
        Finding::Chosen(nominee.clone())
    }

    fn judge_without_nominee(&self) -> Finding {
        let mut eligible = self.entries.iter().filter(|entry| entry.candidate.is_eligible);
        // A wrong permission needs no time to become visible.
        if eligible.clone().all(Entry::is_denied) {
            return Finding::Hopeless;
        }
        if !self.entries.iter().all(|entry| entry.is_final(self.started + VISIBILITY_TIME)) {
            return Finding::Pending;
        }
        // As the writer, a node that sees the lease of a later run changes nothing, and fails the
        // job with the reason.
        let has_own_lease = self.vacancy.is_writer_stalled
            || self.entries.iter().any(|entry| self.may_see_destination(entry));
        match eligible.find(|entry| entry.sight() == Some(Sight::Superseded)) {
            Some(entry) if !has_own_lease => Finding::Chosen(entry.candidate.name.clone()),
            _ => Finding::Hopeless,
        }
    }

    fn explain_disagreement(&self, nominee: &NodeId) -> Option<String> {
        let dissenters = self.dissenters(nominee);
        if dissenters.is_empty() {
            return None;
        }
        let mut others = self.possible_peers();
        let is_dissenter = |name| dissenters.iter().any(|peer| peer.candidate.name == name);
        others.retain(|peer| !peer.is_silent() && !is_dissenter(peer.candidate.name));
        let agreeing = others.iter().map(|peer| peer.candidate.name).chain([nominee]);
        Some(format!(
            "the nodes with --writable do not see the same {}: a file that is visible on {} is \
             missing on {}. {}",
            self.vacancy.parts.root,
            name_nodes(agreeing),
            name_nodes(dissenters.iter().map(|peer| peer.candidate.name)),
            self.advice()
        ))
    }

    /// Says why no node is chosen, although no nodes disagree.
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
        let nodes = name_nodes(self.entries.iter().map(|entry| entry.candidate.name));
        let missing = match self.vacancy.first_epoch {
            Some(_) => format!("the job's lease in {root}, unless that was deleted"),
            None => format!("the same {root} as the machine that has submitted the job"),
        };
        format!("no node with --writable ({nodes}) sees {missing}. {}", self.advice())
    }

    fn advice(&self) -> &'static str {
        if is_in_bucket(&self.vacancy.parts.root) {
            "Check that AWS_ENDPOINT_URL names the same store everywhere"
        } else {
            "A mount is probably missing: check that this path is the same shared directory on \
             all these machines"
        }
    }
}

fn name_nodes<'a>(names: impl Iterator<Item = &'a NodeId>) -> String {
    let names = BTreeSet::from_iter(names);
    let first = Vec::from_iter(names.iter().take(NAMED_NODES_MAX).map(ToString::to_string));
    match names.len() - first.len() {
        0 => first.join(", "),
        others => format!("{} and {others} more", first.join(", ")),
    }
}
