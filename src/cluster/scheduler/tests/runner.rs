//! Runs the [`goldenscript`] files in `scripts/` against a [`Cluster`].
//!
//! A script has blocks of commands, and after `---` their output: the messages and log entries,
//! each with its time in seconds. `[0..4]` are the inputs 0 to 3. Periodic reports that say nothing
//! new are left out, and so is the output of a command in parentheses. [`Command`] describes the
//! commands.
//!
//! To add a scenario, write its commands and `---` into a file, run
//! `UPDATE_GOLDENFILES=1 cargo test --release --package dlc-scheduler scripts`, and read it again.

use std::collections::BTreeMap;
use std::error::Error;
use std::str::FromStr;
use std::time::Duration;

use dlc_messages::scheduler::JobControl;
use dlc_messages::scheduler::held::PartFailure;
use dlc_types::failure::LoadFailure;
use dlc_types::input_result::InputFailure;
use dlc_types::job::{JobSpec, OutputSpec};
use dlc_types::parts::{Landmark, WriterActivity};
use dlc_types::source::listing::Access;
use dlc_types::text::list;
use dlc_types::{Digest, InputSet, JobId, NodeId};
use test_fixtures::{blob, inputs, model, node, row};

use super::cluster::{Cluster, JOB_FILES_TERM, WEIGHTS, table_job};
use super::dataset::{Damage, Dataset};
use super::machine::{Disk, DiskKind, Fault, Settings};
use super::transcript::{Transcript, matches};
use super::{Jobs, spec};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The job that a command concerns, unless it says otherwise.
const JOB: JobId = JobId(0);
/// `fail` concerns only the inputs below this index, unless it names others.
const INPUTS_MAX: u32 = 1_000;

/// A command of a script. An empty list of nodes stands for all nodes.
#[derive(goldenscript::Command)]
enum Command {
    /// `cluster NODE... [SETTING=VALUE...]` begins a scenario at time 0, with a new cluster. See
    /// [`Runner::change`] for the settings.
    Cluster(Vec<String>, #[arg(optional)] BTreeMap<String, String>),
    /// `set [NODE...] SETTING=VALUE...` changes how nodes behave.
    Set(#[arg(optional)] Vec<String>, BTreeMap<String, String>),
    /// `start NODE [times=N]` adds a node, or restarts it before the leader notices its death.
    Start(String, #[arg(key = "times")] Option<u32>),
    /// `kill NODE` ends a node, and the leader learns that at once.
    Kill(String),
    /// `leave NODE` removes a node from the members, but lets it run on.
    Leave(String),
    /// `unload [NODE...] [refused=REASON]` takes the model from nodes.
    Unload(#[arg(optional)] Vec<String>, #[arg(key = "refused")] Option<String>),
    /// `load NODE` ends a node's load of the model.
    Load(String),
    /// `elect [behind=true]` replaces the leader. A leader that is behind has applied no log entry.
    Elect(#[arg(key = "behind", optional)] bool),
    /// `catch_up` lets a leader that is behind apply the log.
    CatchUp,

    /// `data [shards=N] [ranges=N] images=N` fills `/data` with shards, each with ranges of that
    /// many images. Without shards, the ranges are pages of loose files. With `lists=true`, the
    /// shards are lists.
    Data {
        #[arg(key, optional)]
        shards: u32,
        #[arg(key)]
        ranges: Option<u32>,
        #[arg(key)]
        images: u32,
        #[arg(key, optional)]
        lists: bool,
    },
    /// `damage denied|reordered` changes `/data`. See [`Damage`].
    Damage(String),
    /// `submit [inputs=N] [batch=N] [output=OUTPUT] [via=NODE]` starts a job over N files in SDFS,
    /// or else over `/data`. See [`Runner::submit`] for the outputs.
    Submit {
        #[arg(key)]
        inputs: Option<u32>,
        #[arg(key)]
        batch: Option<u32>,
        #[arg(key)]
        output: Option<String>,
        #[arg(key)]
        via: Option<String>,
    },
    /// `pause`, `resume` and `cancel` control the first job.
    Pause,
    Resume,
    Cancel,
    /// `writer NODE working|stalled|throttled|full|denied [parts_left=N]` has a node report on its
    /// table.
    Writer(String, String, #[arg(key = "parts_left", optional)] usize),

    /// `run TIME`, `run rows=N` and `run` let time pass: that long, until the first job has that
    /// many rows, or until all rows are stored.
    Run(Option<Span>, #[arg(key = "rows")] Option<u64>),
    /// `finish NODE [after=TIME] [times=N]` lets time pass, and then ends the node's task.
    Finish(String, #[arg(key = "after", optional)] Span, #[arg(key = "times")] Option<u32>),

    /// `fail [NODE...] as=error|undecodable|unavailable [inputs=A..B] [step=N] [percent=N] [job=N]`
    /// makes every Nth of these inputs fail, in that share of the attempts. `inputs=finished` are
    /// the inputs that have rows.
    Fail(#[arg(optional)] Vec<String>, BTreeMap<String, String>),
    /// `lose model`, `lose input N` and `lose file N` take all replicas of a file from SDFS. The
    /// pages and parts are numbered from 1, in the order in which they are stored.
    Lose(String, #[arg(optional)] u64),
    /// `fill_sdfs` makes SDFS refuse the files that the leader stores.
    FillSdfs,
    /// `drop TEXT...` drops the messages whose lines contain one of the texts.
    Drop(Vec<String>),
    /// `delay TEXT...` holds those messages back.
    Delay(Vec<String>),
    /// `heal` ends `fail`, `drop` and `delay`, and delivers the delayed messages.
    Heal,
    /// `repeat TEXT` delivers again the last message whose line contains the text.
    Repeat(String),

    /// `show [TEXT...]` prints only the messages whose lines contain one of the texts, or all.
    Show(#[arg(optional)] Vec<String>),
    /// `status` prints the progress and the problem of each job, and the warnings about nodes.
    Status,
    /// `stats` prints the rate, the nodes and the estimated total of each job.
    Stats,
    /// `listers` prints the nodes that have listed the root of the first job.
    Listers,
    /// `costs` prints the number of tasks, inputs and reads of shards.
    Costs,
    /// `rows [errors=true]` prints the stored rows of the first job, or which of them are errors.
    Rows(#[arg(key = "errors", optional)] bool),
}

/// A duration such as `5s` or `10ms`.
#[derive(Clone, Copy, Default)]
struct Span(Duration);

impl FromStr for Span {
    type Err = Box<dyn Error>;

    fn from_str(text: &str) -> Result<Span> {
        if let Some(millis) = text.strip_suffix("ms") {
            return Ok(Span(Duration::from_millis(millis.parse()?)));
        }
        let seconds = text.strip_suffix('s').ok_or("a time must end with `s` or `ms`")?;
        Ok(Span(Duration::from_secs(seconds.parse()?)))
    }
}

struct Runner {
    cluster: Cluster,
    /// The settings of the nodes that `start` adds. Their disk is the user's.
    defaults: Settings,
    shown: Vec<String>,
    /// The state that a leader that is behind has yet to reach.
    unapplied: Option<Jobs>,
}

impl goldenscript::Runner for Runner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &goldenscript::Context) -> Result<String> {
        let answer = self.execute(command)?;
        self.cluster.settle();
        let mut lines = std::mem::take(&mut self.transcript().lines);
        lines.retain(|line| self.shown.is_empty() || matches(&self.shown, line));
        lines.extend(answer);
        Ok(lines.join("\n"))
    }
}

impl Runner {
    fn new() -> Runner {
        let mut cluster = Cluster::new(0);
        cluster.transcript = Some(Transcript::default());
        Runner { cluster, defaults: Settings::default(), shown: Vec::new(), unapplied: None }
    }

    fn transcript(&mut self) -> &mut Transcript {
        self.cluster.transcript.as_mut().expect("a runner has a transcript")
    }

    /// Carries out `command`, and returns its own lines of output.
    fn execute(&mut self, command: &Command) -> Result<Vec<String>> {
        match command {
            Command::Cluster(names, settings) => self.begin_scenario(names, settings)?,
            Command::Set(names, settings) => self.set(names, settings)?,
            Command::Start(name, times) => self.start(&node(name), times.unwrap_or(1)),
            Command::Kill(name) => {
                self.cluster.machine(&node(name)).is_up = false;
                self.cluster.announce_members();
            }
            Command::Leave(name) => {
                self.cluster.machine(&node(name)).is_leaving = true;
                self.cluster.announce_members();
            }
            Command::Unload(names, reason) => self.unload(names, reason.as_deref()),
            Command::Load(name) => {
                let now = self.cluster.now;
                self.cluster.machine(&node(name)).load_model(now, "lenet");
            }
            Command::Elect(is_behind) => {
                self.unapplied = is_behind.then(|| std::mem::take(&mut self.cluster.jobs));
                self.cluster.fail_over();
            }
            Command::CatchUp => {
                self.cluster.jobs = self.unapplied.take().ok_or("the leader is not behind")?
            }
            Command::Data { shards, ranges, images, lists } => {
                self.cluster.dataset = Dataset::new(*shards, ranges.unwrap_or(1), *images);
                self.cluster.dataset.has_lists = *lists;
            }
            Command::Damage(kind) => self.cluster.dataset.damage = Some(parse_damage(kind)?),
            Command::Submit { inputs, batch, output, via } => {
                self.submit(*inputs, *batch, output.as_deref(), via.as_deref().map(node))?
            }
            Command::Pause => self.control(JobControl::Pause)?,
            Command::Resume => self.control(JobControl::Resume)?,
            Command::Cancel => self.control(JobControl::Cancel)?,
            Command::Writer(name, activity, parts_left) => {
                self.report_writer(&node(name), activity, *parts_left)?
            }
            Command::Run(Some(time), _) => self.cluster.run_for(time.0),
            Command::Run(None, Some(rows)) => {
                self.cluster.run_until(|cluster| cluster.job(JOB).row_count >= *rows)
            }
            Command::Run(None, None) => self.cluster.run_to_end(),
            Command::Finish(name, delay, times) => {
                self.finish(&node(name), delay.0, times.unwrap_or(1))
            }
            Command::Fail(names, options) => self.fail(names, options)?,
            Command::Lose(kind, number) => self.lose(kind, *number)?,
            Command::FillSdfs => self.cluster.is_sdfs_full = true,
            Command::Drop(texts) => self.transcript().patterns_to_drop.extend(texts.clone()),
            Command::Delay(texts) => self.transcript().patterns_to_delay.extend(texts.clone()),
            Command::Heal => self.heal(),
            Command::Repeat(text) => self.repeat(text)?,
            Command::Show(texts) => self.shown = texts.clone(),
            Command::Status => return Ok(status(&self.cluster)),
            Command::Stats => return Ok(stats(&self.cluster)),
            Command::Listers => {
                return Ok(vec![format!("listed by {}", list(&self.cluster.info(JOB).listers))]);
            }
            Command::Costs => return Ok(costs(&self.cluster)),
            Command::Rows(false) => return Ok(rows(&self.cluster)),
            Command::Rows(true) => return Ok(error_rows(&self.cluster)),
        }
        Ok(Vec::new())
    }

    fn begin_scenario(
        &mut self,
        names: &[String],
        settings: &BTreeMap<String, String>,
    ) -> Result<()> {
        *self = Runner { shown: std::mem::take(&mut self.shown), ..Runner::new() };
        self.defaults = self.change(self.defaults.clone(), settings)?;
        for name in names {
            self.cluster.start(&node(name), self.defaults.clone());
        }
        self.cluster.settle();
        // The first reports of the nodes are the same in every scenario.
        self.transcript().lines.clear();
        Ok(())
    }

    fn nodes(&self, names: &[String]) -> Vec<NodeId> {
        match names {
            [] => self.cluster.machines.keys().cloned().collect(),
            _ => names.iter().map(|name| node(name)).collect(),
        }
    }

    fn set(&mut self, names: &[String], changes: &BTreeMap<String, String>) -> Result<()> {
        for name in self.nodes(names) {
            let settings = self.change(self.cluster.machines[&name].settings.clone(), changes)?;
            self.cluster.machine(&name).settings = settings;
        }
        Ok(())
    }

    /// Applies the `changes` of a script to `settings`.
    ///
    /// | setting | meaning |
    /// |---|---|
    /// | `parallelism=N` | How many images a node computes at once, from its next start on. |
    /// | `query=TIME` | The time per image. Without it, a task runs until `finish`. |
    /// | `slow_job=JOB` | The images of this job take ten times as long. |
    /// | `read=TIME` | The time for a range of a shard, by default 10 ms. |
    /// | `waited=TIME` | How long each task says that it has waited for files. |
    /// | `row=BYTES` | The size of each row. |
    /// | `data=…` | What the next check finds at `/data`. See [`parse_access`]. |
    /// | `regions=N` | Each task leaves its inputs unfinished, with this many tiles. |
    /// | `disk=shared\|local\|copy\|taken\|hung\|down` | What is at the destination. See [`DiskKind`]. |
    /// | `spot=true` | The node has `--worker`. |
    /// | `parts=unroutable\|unplaced\|unencodable` | Parts cannot reach SDFS, get no place there, or cannot be made. |
    fn change(
        &self,
        mut settings: Settings,
        changes: &BTreeMap<String, String>,
    ) -> Result<Settings> {
        for (key, value) in changes {
            match (key.as_str(), value.as_str()) {
                ("parallelism", count) => settings.parallelism = count.parse()?,
                ("query", time) => settings.query_time = Some(time.parse::<Span>()?.0),
                ("slow_job", job) => settings.job_factors = [(job.parse()?, 10)].into(),
                ("read", time) => settings.read_time = time.parse::<Span>()?.0,
                ("waited", time) => settings.waited = time.parse::<Span>()?.0,
                ("row", bytes) => settings.row = Some(row(vec![1; bytes.parse()?])),
                ("regions", count) => settings.regions_left = count.parse()?,
                ("data", access) => settings.access = parse_access(access)?,
                ("disk", "shared") => settings.disk = self.defaults.disk.clone(),
                ("disk", "local") => settings.disk = Disk::new(DiskKind::Local),
                ("disk", "copy") => settings.disk = Disk::new(DiskKind::Copy),
                ("disk", "taken") => settings.disk = Disk::new(DiskKind::Taken),
                ("disk", "hung") => settings.disk = Disk::new(DiskKind::Hung),
                ("disk", "down") => settings.disk = Disk::new(DiskKind::Down),
                ("spot", is_spot) => settings.is_spot = is_spot.parse()?,
                ("parts", "unroutable") => {
                    settings.part_failure = Some(PartFailure::Upload("no route".into()))
                }
                ("parts", "unplaced") => {
                    settings.part_failure = Some(PartFailure::Placement("no room".into()))
                }
                ("parts", "unencodable") => {
                    settings.part_failure = Some(PartFailure::Encoding("a row is corrupt".into()))
                }
                _ => return Err(format!("there is no setting {key}={value}").into()),
            }
        }
        Ok(settings)
    }

    fn start(&mut self, name: &NodeId, times: u32) {
        for _ in 0..times {
            let machine = self.cluster.machines.get(name);
            let settings = machine.map_or(&self.defaults, |machine| &machine.settings);
            self.cluster.start(name, settings.clone());
            self.cluster.settle();
        }
    }

    fn unload(&mut self, names: &[String], refusal: Option<&str>) {
        let key = model("lenet").key();
        let now = self.cluster.now;
        for name in self.nodes(names) {
            let machine = self.cluster.machine(&name);
            machine.worker.models.handle_unloaded(std::slice::from_ref(&key));
            if let Some(reason) = refusal {
                let failure = Err(LoadFailure::Refused(reason.into()));
                machine.worker.models.handle_loaded(now, key.clone(), failure);
            }
            machine.worker.report_now();
        }
    }

    /// Starts a job. Without an `output`, its rows pass through the log.
    ///
    /// | output | meaning |
    /// |---|---|
    /// | `embeddings` | The nodes hold the rows, and write them to SDFS. |
    /// | `table` | The rows go into a table, which the first node has opened already. |
    /// | `marked_table` | The leader must find a writer, and the client has left a marker. |
    /// | `unmarked_table` | The leader must find a writer, and there is no landmark. |
    fn submit(
        &mut self,
        count: Option<u32>,
        batch_size: Option<u32>,
        output: Option<&str>,
        client_node: Option<NodeId>,
    ) -> Result<()> {
        let labels = JobSpec { batch_size, ..spec("lenet") };
        let marker = Landmark::Marker { directory: "/out".into() };
        let spec = match output {
            None => labels,
            Some("embeddings") => JobSpec { output: OutputSpec::embedding(), ..labels },
            Some("table" | "marked_table") => table_job(batch_size, Some(marker)),
            Some("unmarked_table") => table_job(batch_size, None),
            Some(other) => return Err(format!("there is no output {other}").into()),
        };
        let inputs = count.map_or(self.cluster.dataset.inputs(), |count| inputs(count).into());
        let job = self.cluster.submit(JobSpec { client_node, ..spec }, inputs);
        if output == Some("table") {
            self.cluster.open_table(job);
        }
        Ok(())
    }

    fn control(&mut self, control: JobControl) -> Result<()> {
        self.cluster.jobs.control(JOB, control)?;
        Ok(())
    }

    fn report_writer(&mut self, name: &NodeId, activity: &str, parts_left: usize) -> Result<()> {
        let reason = "waits for the storage".into();
        let activity = match activity {
            "working" => WriterActivity::Working,
            "stalled" => WriterActivity::Stalled { reason, is_throttled: false },
            "throttled" => WriterActivity::Stalled { reason, is_throttled: true },
            "full" => WriterActivity::Failing("finds the disk full".into()),
            "denied" => WriterActivity::Denied("cannot rename".into()),
            other => return Err(format!("there is no activity {other}").into()),
        };
        let writing = self.cluster.job(JOB).writing.as_ref().ok_or("the job has no table")?;
        let generation = writing.generation;
        self.cluster.machine(name).report_writer(JOB, generation, activity, parts_left);
        Ok(())
    }

    fn finish(&mut self, name: &NodeId, delay: Duration, times: u32) {
        for _ in 0..times {
            self.cluster.run_for(delay);
            let now = self.cluster.now;
            self.cluster.machine(name).finish(now);
        }
    }

    fn fail(&mut self, names: &[String], options: &BTreeMap<String, String>) -> Result<()> {
        let mut inputs = InputSet::from(0..INPUTS_MAX);
        let mut step = 1;
        let failure = InputFailure::Error("crashes".into());
        let mut fault = Fault { job: JOB, inputs: InputSet::default(), failure, percent: 100 };
        for (key, value) in options {
            match (key.as_str(), value.as_str()) {
                ("as", "error") => {}
                ("as", "undecodable") => {
                    fault.failure = InputFailure::Undecodable("is empty".into())
                }
                ("as", "unavailable") => fault.failure = InputFailure::Unavailable("denied".into()),
                ("inputs", "finished") => {
                    let job = self.cluster.job(JOB);
                    inputs = (0..INPUTS_MAX).filter(|input| job.has_row(*input)).collect();
                }
                ("inputs", range) => {
                    let (start, end) = range.split_once("..").ok_or("inputs must be A..B")?;
                    inputs = InputSet::from(start.parse()?..end.parse()?);
                }
                ("step", count) => step = count.parse()?,
                ("percent", percent) => fault.percent = percent.parse()?,
                ("job", job) => fault.job = JobId(job.parse()?),
                _ => return Err(format!("there is no option {key}={value}").into()),
            }
        }
        fault.inputs = inputs.indexes().step_by(step).collect();
        for name in self.nodes(names) {
            self.cluster.machine(&name).settings.faults.push(fault.clone());
        }
        Ok(())
    }

    fn lose(&mut self, kind: &str, number: u64) -> Result<()> {
        let file = match kind {
            "model" => WEIGHTS,
            "input" => inputs(number as u32 + 1)[number as usize].id,
            "file" => blob(JOB_FILES_TERM, number),
            other => return Err(format!("cannot lose {other}").into()),
        };
        self.cluster.lost.insert(file);
        Ok(())
    }

    fn heal(&mut self) {
        for machine in self.cluster.machines.values_mut() {
            machine.settings.faults.clear();
        }
        let transcript = self.transcript();
        transcript.patterns_to_drop.clear();
        transcript.patterns_to_delay.clear();
        for message in std::mem::take(&mut transcript.delayed) {
            self.cluster.deliver(message);
        }
    }

    fn repeat(&mut self, text: &str) -> Result<()> {
        let last = self.transcript().history.iter().rfind(|(line, _)| line.contains(text));
        let (_, message) = last.cloned().ok_or("there was no such message")?;
        self.cluster.deliver(message);
        Ok(())
    }
}

fn parse_access(text: &str) -> Result<Option<Access>> {
    Ok(Some(match text {
        "right" => return Ok(None),
        "wrong" => Access::Listable(Digest::of(b"wrong")),
        "unshared" => Access::NotShared,
        "empty" => Access::Unusable("finds /data empty".into()),
        "changed" => Access::Unconfirmed("misses the witnesses".into()),
        "hung" => Access::Unavailable("hangs".into()),
        "broken" => Access::Broken("gets the same page again".into()),
        other => return Err(format!("there is no access {other}").into()),
    }))
}

fn parse_damage(text: &str) -> Result<Damage> {
    match text {
        "denied" => Ok(Damage::Denied),
        "reordered" => Ok(Damage::Reordered),
        other => Err(format!("there is no damage {other}").into()),
    }
}

fn status(cluster: &Cluster) -> Vec<String> {
    let mut lines = Vec::new();
    let seconds = cluster.now.millis() as f64 / 1_000.0;
    for job in cluster.jobs.jobs() {
        let info = cluster.info(job.id);
        let stats = cluster.stats(job.id);
        lines.push(format!(
            "job {} at {seconds} s: {:?}, {} of {} rows, {} errors",
            job.id, info.status, stats.count, stats.total, stats.errors
        ));
        lines.extend(info.problem.map(|problem| format!("problem: {problem}")));
    }
    for late in cluster.scheduler().late_nodes(cluster.now) {
        lines.push(format!("warning: {} {}", late.name, late.reason));
    }
    lines
}

fn stats(cluster: &Cluster) -> Vec<String> {
    let mut lines = Vec::new();
    for job in cluster.jobs.jobs() {
        let stats = cluster.stats(job.id);
        let nodes = Vec::from_iter(stats.assigned_nodes.iter().map(NodeId::as_str)).join(" ");
        let estimate = stats.estimated_total.map(|total| format!(" (about {total} in all)"));
        lines.push(format!(
            "job {}: {} of {} rows{}, {:.0} rows/s, nodes [{nodes}]",
            job.id,
            stats.count,
            stats.total,
            estimate.unwrap_or_default(),
            stats.rate_10s
        ));
        let other = cluster.jobs.held_back_by(job, cluster.jobs.uptime);
        lines.extend(other.map(|other| format!("job {} is held to job {other}", job.id)));
    }
    lines
}

fn costs(cluster: &Cluster) -> Vec<String> {
    let mut lines = Vec::new();
    for job in cluster.jobs.jobs() {
        let tasks = Vec::from_iter(cluster.tasks.iter().filter(|task| task.job == job.id));
        let inputs: usize = tasks.iter().map(|task| task.inputs.count()).sum();
        lines.push(format!("job {}: {} tasks with {inputs} inputs", job.id, tasks.len()));
    }
    for (name, machine) in cluster.machines.iter().filter(|(_, node)| node.read_count > 0) {
        lines.push(format!("{name} has read {} ranges", machine.read_count));
    }
    lines
}

fn rows(cluster: &Cluster) -> Vec<String> {
    let mut lines = Vec::new();
    for row in cluster.stored[&JOB].values() {
        let content = match row.outcome.row() {
            Ok(bytes) => String::from_utf8_lossy(&bytes.0).into(),
            Err(reason) => format!("error: {reason}"),
        };
        lines.push(format!("row {} of {}: {content}", row.index, row.file));
    }
    lines
}

fn error_rows(cluster: &Cluster) -> Vec<String> {
    let stored = &cluster.stored[&JOB];
    let errors = stored.values().filter(|row| row.outcome.is_error());
    let errors = InputSet::from_iter(errors.map(|row| row.index));
    vec![format!("{} stored rows, with errors in {errors:?}", stored.len())]
}

#[test]
fn scripts() {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scripts");
    // With a thread for each script, a failure names its script, and does not hide other failures.
    std::thread::scope(|scope| {
        for entry in std::fs::read_dir(directory).expect("the directory exists") {
            let path = entry.expect("the directory is readable").path();
            let thread = std::thread::Builder::new().name(path.display().to_string());
            let run = || goldenscript::run(&mut Runner::new(), path).expect("the script is valid");
            thread.spawn_scoped(scope, run).expect("a thread can start");
        }
    });
}
