//! Types that all parts share: ids, time, versions and views.
//!
//! Decides: how these values are ordered and printed, and which names are valid. Leaves to
//! others: when the values change.

mod model_names;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::ops::{Add, Sub};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng as _, SeedableRng};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

pub use self::model_names::{ModelFile, ModelName};

/// How many copies of each file SDFS keeps. Fewer only while fewer members are live.
pub const REPLICAS: usize = 4;
/// How many copies there are of a job's own inputs. They are worth little once the job has ended.
const INPUT_REPLICAS: usize = 2;
/// The folder of such inputs.
const INPUT_PREFIX: &str = "job-input/";
/// How many ring successors each member monitors.
pub const SUCCESSORS: usize = 3;

/// Position of a member or a file on the ring: the first 8 bytes of the name's BLAKE3 digest,
/// big-endian. The hash spreads consecutive names, and every node computes the same order.
pub fn ring_position(name: &str) -> u64 {
    let digest = blake3::hash(name.as_bytes());
    let mut first = [0; 8];
    first.copy_from_slice(&digest.as_bytes()[..8]);
    u64::from_be_bytes(first)
}

/// Monotonic time: nanoseconds since this process (or the simulation) started.
///
/// Only comparable within one process. Cores get it as an argument and never read a clock.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Time(pub u64);

impl Time {
    /// Stands for "never" in comparisons.
    pub const MAX: Time = Time(u64::MAX);

    /// The time from `earlier` to `self`; zero if `earlier` is later.
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    pub fn millis(self) -> u64 {
        self.0 / 1_000_000
    }
}

impl Add<Duration> for Time {
    type Output = Time;
    fn add(self, span: Duration) -> Time {
        Time(self.0.saturating_add(span.as_nanos() as u64))
    }
}

impl Sub<Duration> for Time {
    type Output = Time;
    fn sub(self, span: Duration) -> Time {
        Time(self.0.saturating_sub(span.as_nanos() as u64))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06}s", self.0 / 1_000_000_000, self.0 / 1_000 % 1_000_000)
    }
}

/// The rate of something that is counted, over the last 10 s. All times are milliseconds of the same clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecentRate {
    /// Start of each bucket, ascending, and its count.
    buckets: VecDeque<(u64, u64)>,
}

impl RecentRate {
    const WINDOW: u64 = 10_000;
    /// What comes within this time is counted together.
    pub const BUCKET: u64 = 50;

    /// `at` must not go backwards.
    pub fn add(&mut self, at: u64, count: u64) {
        let start = at / Self::BUCKET * Self::BUCKET;
        match self.buckets.back_mut() {
            Some(last) if last.0 >= start => last.1 += count,
            _ => self.buckets.push_back((start, count)),
        }
        let oldest = start.saturating_sub(Self::WINDOW);
        while self.buckets.front().is_some_and(|first| first.0 < oldest) {
            self.buckets.pop_front();
        }
    }

    /// When the oldest count came that may still matter.
    pub fn began(&self) -> u64 {
        self.buckets.front().map_or(0, |first| first.0)
    }

    /// The count per second in the 10 s before `now`, or since `began` if that is later. The first second counts whole.
    pub fn rate(&self, began: u64, now: u64) -> f64 {
        let recent =
            |(start, _): &&(u64, u64)| start + Self::WINDOW > now && start + Self::BUCKET > began;
        let count: u64 = self.buckets.iter().filter(recent).map(|b| b.1).sum();
        let window = now.saturating_sub(began).clamp(1_000, Self::WINDOW);
        count as f64 * 1_000.0 / window as f64
    }
}

/// Wall-clock time: milliseconds since the Unix epoch. It is only shown to people. No decision
/// depends on it, because the clocks of two nodes may differ.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct WallTime(pub u64);

impl WallTime {
    /// The date and the time of day, as `2026-12-31 23:59:59.999 UTC`.
    pub fn date(self) -> String {
        let time = i64::try_from(self.0).ok().map(jiff::Timestamp::from_millisecond);
        let text = |time: jiff::Timestamp| time.strftime("%F %T.%3f UTC").to_string();
        time.and_then(Result::ok).map_or_else(|| self.clock(), text)
    }

    /// The time of day as `HH:MM:SS`, in UTC.
    pub fn clock(self) -> String {
        let seconds = self.0 / 1000 % 86_400;
        format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
    }
}

/// A node's name: 1 to 63 of the characters `A-Z a-z 0-9 . _ -`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "Arc<str>")]
pub struct NodeId(Arc<str>);

impl TryFrom<Arc<str>> for NodeId {
    type Error = NameError;

    fn try_from(name: Arc<str>) -> Result<NodeId, NameError> {
        // `.` and `..` are excluded because names are also used as folder names.
        let folder = matches!(&*name, "." | "..");
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        if name.is_empty() || folder || name.len() > Self::LENGTH_MAX || !name.chars().all(allowed)
        {
            return Err(NameError::Node(name.to_string()));
        }
        Ok(NodeId(name))
    }
}

impl NodeId {
    pub const LENGTH_MAX: usize = 63;

    pub fn new(name: &str) -> Result<NodeId, NameError> {
        Arc::<str>::from(name).try_into()
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The name of a file in SDFS: 1 to 1,024 bytes of UTF-8 without control characters.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "Arc<str>")]
pub struct FileName(Arc<str>);

impl TryFrom<Arc<str>> for FileName {
    type Error = NameError;

    fn try_from(name: Arc<str>) -> Result<FileName, NameError> {
        if name.is_empty() || name.len() > Self::LENGTH_MAX || name.chars().any(char::is_control) {
            return Err(NameError::File(name.to_string()));
        }
        Ok(FileName(name))
    }
}

impl FromStr for FileName {
    type Err = NameError;

    fn from_str(name: &str) -> Result<FileName, NameError> {
        FileName::new(name)
    }
}

impl FileName {
    pub const LENGTH_MAX: usize = 1024;

    pub fn new(name: &str) -> Result<FileName, NameError> {
        Arc::<str>::from(name).try_into()
    }

    /// The result file of `job`. Only jobs may write files with such names.
    pub fn of_job(job: JobId) -> FileName {
        FileName(format!("{job}.csv").into())
    }

    /// The file with the correct labels of `dataset`. If it exists, the results of jobs over that
    /// data set are compared with it.
    ///
    /// Fails if the name would be too long.
    pub fn of_labels(dataset: &str) -> Result<FileName, NameError> {
        FileName::new(&format!("labels/{dataset}.csv"))
    }

    /// The name of an input that only one job has. `name` tells people which one it is.
    ///
    /// Fails if the name would be too long.
    pub fn of_input(name: &str) -> Result<FileName, NameError> {
        FileName::new(&format!("{INPUT_PREFIX}{name}"))
    }

    /// What was given to [`FileName::of_input`]. `None` if this is a file of a user.
    pub fn input(&self) -> Option<&str> {
        self.0.strip_prefix(INPUT_PREFIX)
    }

    /// How many copies there should be if enough members are live.
    pub fn replicas(&self) -> usize {
        match self.input() {
            Some(_) => INPUT_REPLICAS,
            None => REPLICAS,
        }
    }

    /// Whether only jobs may write this file (`[0-9]+.csv`).
    pub fn is_reserved(&self) -> bool {
        self.0
            .strip_suffix(".csv")
            .is_some_and(|stem| !stem.is_empty() && stem.bytes().all(|b| b.is_ascii_digit()))
    }

    /// The job whose result file this is, if it is one (`0.csv`, but not `00.csv`).
    pub fn job(&self) -> Option<JobId> {
        let stem = self.0.strip_suffix(".csv")?;
        let job = JobId(stem.parse().ok()?);
        (job.to_string() == stem).then_some(job)
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", &*self.0)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("{0:?} is not a valid node name: use 1 to 63 of the characters A-Z a-z 0-9 . _ -")]
    Node(String),
    #[error(
        "{0:?} is not a valid SDFS file name: use 1 to 1024 bytes of text \
         without control characters"
    )]
    File(String),
    #[error(
        "{0:?} is not a valid model name: use 1 to 63 of the characters A-Z a-z 0-9 . _ -, \
         not starting with a dot or a dash"
    )]
    Model(String),
    #[error("{alias:?} is an alias of {model}: choose another name")]
    ModelAlias { alias: &'static str, model: &'static str },
    #[error("{0:?} is the name of a built-in model: choose another one")]
    BuiltinModel(String),
    #[error("{0:?} looks like the name of a file: leave out .onnx")]
    ModelLikeFile(String),
    #[error("{0:?} is not the plain name of a file in the model directory")]
    ModelFile(String),
}

/// Identifies a data directory. It is drawn at random when the directory is created, so a node
/// that returns with an empty disk is a new server.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StorageId(pub u128);

impl fmt::Debug for StorageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", (self.0 >> 96) as u32)
    }
}

/// Identifies a cluster. The first node draws it at random.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub u128);

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", (self.0 >> 96) as u32)
    }
}

/// Orders the successive processes that use one node name. A node raises it at each start and
/// whenever it refutes a suspicion or its condition changes; the higher one wins (SWIM, section 4.2).
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Incarnation(pub u64);

/// A node name together with one data directory. Voters, learners and replica holders are
/// servers: a node that lost its disk no longer has what they are counted on to hold.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Server {
    pub node: NodeId,
    pub storage: StorageId,
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:?}", self.node, self.storage)
    }
}

/// What a node remembers from one start to the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub node: NodeId,
    pub storage: StorageId,
    /// The highest incarnation that this node ever used, this start included.
    pub incarnation: Incarnation,
    /// `None` until the node joins a cluster.
    pub cluster: Option<ClusterId>,
    /// The addresses of the last known members, with this node itself.
    pub members: Vec<SocketAddr>,
}

/// What the cluster believes about a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    Alive,
    /// A monitor accuses it. It has not been removed yet.
    Suspect,
    /// It was removed: two members accused it, or it did not refute the suspicion in time.
    Failed,
    /// It announced that it leaves.
    Left,
}

/// One process of the cluster, as the others know it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub node: NodeId,
    pub storage: StorageId,
    pub incarnation: Incarnation,
    /// Where it listens, for both TCP and UDP.
    pub addr: SocketAddr,
    /// When it joined, by its own clock.
    pub joined: WallTime,
    pub state: MemberState,
    pub condition: Condition,
}

impl Member {
    /// Whether its copies of files count: they stay, and its disk answers.
    pub fn keeps_copies(&self) -> bool {
        !self.condition.is_leaving && self.condition.disk != DiskState::Hanging
    }

    /// Whether the two can send to each other: both use IPv4, or both use IPv6, and neither or both listen for their
    /// own machine only.
    pub fn reaches(&self, other: &Member) -> bool {
        let network = |member: &Member| {
            let ip = member.addr.ip().to_canonical();
            (ip.is_ipv4(), ip.is_loopback())
        };
        network(self) == network(other)
    }

    /// Members with the same address run on the same machine.
    pub fn machine(&self) -> IpAddr {
        self.addr.ip().to_canonical()
    }

    /// The name and the join time, as people see it: `NAME:HH:MM:SS`.
    pub fn process_id(&self) -> String {
        format!("{}:{}", self.node, self.joined.clock())
    }

    pub fn server(&self) -> Server {
        Server { node: self.node.clone(), storage: self.storage }
    }
}

/// The live members (alive or suspect), as one node sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// Grows with each change at this node. Not comparable between nodes.
    pub number: u64,
    /// Alive and suspect members, including the node itself.
    pub members: BTreeMap<NodeId, Member>,
    /// Members that failed and have not returned, as long as the node remembers them.
    pub failed: BTreeSet<NodeId>,
}

impl View {
    /// The member `server`, if it is live and still has the same data directory.
    pub fn server(&self, server: &Server) -> Option<&Member> {
        self.members.get(&server.node).filter(|member| member.storage == server.storage)
    }

    /// Whether new files do without this member, because its link is slow or its disk fails (P17). That holds only while fewer than half
    /// of the members are like that: otherwise it is no worse than the others.
    pub fn avoids(&self, member: &Member) -> bool {
        let is_bad = |it: &&Member| it.condition.is_slow || it.condition.disk == DiskState::Failing;
        is_bad(&member) && 2 * self.members.values().filter(is_bad).count() < self.members.len()
    }
}

/// What a member says about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// It was told to leave, and hands over its files first.
    pub is_leaving: bool,
    pub disk: DiskState,
    /// See [`SLOW_LINK`].
    pub is_slow: bool,
}

/// What people read after the name of a member whose link is slow.
pub const SLOW_LINK: &str =
    "gets less than 1 MB a second from the other machines: check the links between them";

/// Whether a node's disk can take part in the cluster's work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskState {
    #[default]
    Ok,
    /// No room for more copies of files. The node still serves the files it has, and still writes
    /// its log.
    Full,
    /// Writes do not finish.
    Hanging,
    /// It has damaged or lost several copies.
    Failing,
}

impl std::fmt::Display for DiskState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            DiskState::Ok => "works again",
            DiskState::Full => "is full: new files go to other nodes until there is room",
            DiskState::Hanging => "does not finish its writes: other nodes take over until it does",
            DiskState::Failing => "damages or loses files, so new files go to other nodes: check or replace it, then restart its node",
        })
    }
}

/// A period with at most one leader (Raft, section 5.1).
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Term(pub u64);

/// Position in the replicated log. The first entry has 1.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Index(pub u64);

/// Identifies the bytes of one uploaded file and all their copies. Unique in a cluster, because
/// it combines the term of the leader that issued it with that leader's counter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BlobId {
    pub term: Term,
    pub counter: u64,
}

impl fmt::Display for BlobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.term.0, self.counter)
    }
}

impl fmt::Debug for BlobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The content of one version of a file, or of an input of a job. It never changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob {
    pub id: BlobId,
    /// The SDFS name that it was uploaded under.
    pub name: FileName,
    #[serde(deserialize_with = "file_bytes")]
    pub bytes: u64,
    pub digest: Digest,
}

/// Largest file, in bytes: 4 TiB. So the sum of many lengths that another process has sent does not overflow.
const FILE_BYTES_MAX: u64 = 1 << 42;

/// Decodes the length of a file, and refuses impossible ones.
pub fn file_bytes<'a, D: Deserializer<'a>>(decoder: D) -> Result<u64, D::Error> {
    let bytes = u64::deserialize(decoder)?;
    if bytes <= FILE_BYTES_MAX {
        Ok(bytes)
    } else {
        Err(D::Error::custom("a file of more than 4 TiB"))
    }
}

/// A file's version: 0, 1, 2 … without gaps.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Version(pub u64);

/// The BLAKE3 digest of a file's bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Digest(pub [u8; 32]);

impl Digest {
    pub fn of(bytes: &[u8]) -> Digest {
        Digest(*blake3::hash(bytes).as_bytes())
    }

    /// The opposite of `to_string`.
    pub fn parse(text: &str) -> Option<Digest> {
        let hash = blake3::Hash::from_hex(text).ok()?;
        Some(Digest(*hash.as_bytes()))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0[..4].iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Jobs are numbered from 0.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct JobId(pub u64);

impl FromStr for JobId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<JobId, &'static str> {
        let number = text.parse().map_err(|_| "use a number from `job_info`")?;
        Ok(JobId(number))
    }
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Identifies one command of one client, so that a retry does not run it twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// Drawn at random when the client starts.
    pub client: u128,
    /// Counts this client's commands.
    pub sequence: u64,
}

/// The random numbers of a core. ChaCha8 yields the same sequence on every machine, so a seed
/// replays a run.
#[derive(Clone, Debug)]
pub struct Rng(ChaCha8Rng);

impl Rng {
    pub fn new(seed: u64) -> Rng {
        Rng(ChaCha8Rng::seed_from_u64(seed))
    }

    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    pub fn next_u128(&mut self) -> u128 {
        (u128::from(self.next_u64()) << 64) | u128::from(self.next_u64())
    }

    /// A number in `0..bound`; 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next_u64()) * u128::from(bound)) >> 64) as u64
    }

    /// A duration in `low..high`.
    pub fn span(&mut self, low: Duration, high: Duration) -> Duration {
        let width = high.saturating_sub(low).as_nanos() as u64;
        low + Duration::from_nanos(self.below(width.max(1)))
    }

    /// A number from 0 to 1, without 1, with the 24 bits that an `f32` can hold.
    pub fn unit(&mut self) -> f32 {
        (self.next_u64() >> 40) as f32 / (1 << 24) as f32
    }

    /// True with probability `percent` / 100.
    pub fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recent_rate_covers_the_last_ten_seconds_at_most() {
        let mut recent = RecentRate::default();
        let rate = |recent: &RecentRate, second: u64| recent.rate(recent.began(), second * 1_000);
        assert_eq!(rate(&recent, 5), 0.0);
        recent.add(5_000, 100);
        assert_eq!(rate(&recent, 5), 100.0, "the first second counts whole");
        assert_eq!(rate(&recent, 9), 25.0);
        (6..=20).for_each(|second| recent.add(second * 1_000, 100));
        assert_eq!(rate(&recent, 20), 100.0);
        assert_eq!(rate(&recent, 28), 20.0, "200 in 10 s");
        assert_eq!(rate(&recent, 31), 0.0);
    }
}
