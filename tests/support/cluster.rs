//! A test cluster of real processes on 127.0.0.1, with its own directory.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use crate::key_file;
use crate::namespaces::set_link;
use crate::process::{Process, TIMEOUT, executable, in_new_session, wait_until};

/// The exit status and output of a `dlc` run, with trailing whitespace trimmed.
#[derive(Debug)]
pub struct Output {
    /// The exit code, or -1 if a signal ended the process.
    pub status: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

/// A node failure to inject.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Failure {
    /// `SIGKILL`, followed by a restart on recovery.
    Killed,
    /// `SIGSTOP`, followed by `SIGCONT` on recovery.
    Stopped,
    /// The link to the node's network namespace is down until recovery.
    LinkDown,
}

/// An introducer and its nodes. Dropping the cluster kills them all.
pub struct Cluster {
    /// The directory with the cluster key, logs and data directories. Also the working directory of
    /// `dlc`.
    pub dir: PathBuf,
    /// The introducer process.
    pub introducer: Process,
    /// The running nodes by name.
    pub nodes: BTreeMap<String, Process>,
    /// The model directory for nodes started from now on.
    pub models: PathBuf,
}

impl Cluster {
    /// Starts an introducer without any nodes.
    pub fn new(dir: &Path) -> Cluster {
        std::fs::create_dir_all(dir).expect("failed to create the cluster directory");
        let command = introducer_command(dir, "127.0.0.1:0");
        let introducer = Process::start(command, &dir.join("introducer.log"));
        Cluster {
            dir: dir.into(),
            introducer: introducer.unwrap_or_else(|reason| panic!("introducer: {reason}")),
            nodes: BTreeMap::new(),
            models: crate::models::directory(),
        }
    }

    /// Like [`Cluster::new`], but nodes get an empty model directory so that they start faster.
    pub fn without_models(dir: &Path) -> Cluster {
        let mut cluster = Cluster::new(dir);
        cluster.models = dir.join("no-models");
        std::fs::create_dir_all(&cluster.models).expect("failed to create the model directory");
        cluster
    }

    /// Starts a cluster of `count` members.
    pub fn with_nodes(dir: &Path, count: usize) -> Cluster {
        let mut cluster = Cluster::new(dir);
        cluster.start_nodes(count);
        cluster
    }

    /// Starts a cluster of one node, `n1`, which reads the subdirectory `share` of `dir` in place.
    pub fn sharing(dir: &Path, share: &str) -> Cluster {
        let mut cluster = Cluster::new(dir);
        let share = dir.join(share).display().to_string();
        cluster.start_with("n1", &["--join", "--share", &share]).expect("the node starts");
        cluster.wait_for_members(1);
        cluster
    }

    /// Starts the nodes `n1` to `n<count>` and waits until the cluster has all its voters.
    pub fn start_nodes(&mut self, count: usize) {
        for number in 1..=count {
            self.start(&format!("n{number}"));
        }
        self.wait_for_voters();
    }

    /// Builds the command line of a node.
    pub fn node_command(&self, name: &str, arguments: &[&str]) -> Command {
        let introducer = self.introducer.addr.to_string();
        let mut command = Command::new(executable("node"));
        command
            .args(["--name", name, "--introducer", &introducer])
            .arg("--data-dir")
            .arg(self.dir.join(name))
            .arg("--models")
            .arg(&self.models)
            .arg("--cluster-key")
            .arg(key_file(&self.dir))
            .args(arguments);
        // The nodes of several tests share the cores, and must still answer each other's pings.
        command.env("DLC_LOW_PRIORITY", "1");
        redirect_xdg_dirs(&mut command, &self.dir);
        command
    }

    /// Starts a node with `--join`, without waiting for it to become a member.
    pub fn start(&mut self, name: &str) {
        self.start_with(name, &["--join"]).unwrap_or_else(|reason| panic!("node {name}: {reason}"));
    }

    /// Starts a node with additional arguments.
    ///
    /// # Errors
    ///
    /// Fails if the process cannot be spawned or does not report its address.
    pub fn start_with(&mut self, name: &str, arguments: &[&str]) -> Result<(), String> {
        let command = self.node_command(name, arguments);
        let process = Process::start(command, &self.dir.join(format!("{name}.log")))?;
        self.nodes.insert(name.into(), process);
        Ok(())
    }

    /// Kills a node with `SIGKILL`.
    pub fn kill(&mut self, name: &str) {
        self.nodes.remove(name).unwrap_or_else(|| panic!("node {name} is not running")).kill();
    }

    /// Kills several nodes simultaneously. If they died one by one, the survivors could commit a
    /// configuration change in between.
    pub fn kill_all(&mut self, names: &[&str]) {
        names.iter().for_each(|name| self.nodes[*name].signal(Signal::STOP));
        names.iter().for_each(|name| self.kill(name));
    }

    /// Injects `failure` into a node.
    pub fn fail(&mut self, name: &str, failure: Failure) {
        match failure {
            Failure::Killed => self.kill(name),
            Failure::Stopped => self.nodes[name].signal(Signal::STOP),
            Failure::LinkDown => set_link(name, false),
        }
    }

    /// Undoes [`Cluster::fail`].
    pub fn recover(&mut self, name: &str, failure: Failure) {
        match failure {
            Failure::Killed => self.start(name),
            Failure::Stopped => self.nodes[name].signal(Signal::CONT),
            Failure::LinkDown => set_link(name, true),
        }
    }

    /// Runs `dlc` against `node`.
    pub fn dlc(&self, node: &str, arguments: &[&str]) -> Output {
        dlc(self.nodes[node].addr, &self.dir, arguments)
    }

    /// Runs `dlc`, asserts that it succeeds, and returns its stdout.
    #[track_caller]
    pub fn ok(&self, node: &str, arguments: &[&str]) -> String {
        let output = self.dlc(node, arguments);
        assert_eq!(output.status, 0, "{arguments:?}: {output:?}");
        output.stdout
    }

    /// Runs `dlc --json`, asserts that it succeeds, and returns the parsed output.
    #[track_caller]
    pub fn json(&self, node: &str, arguments: &[&str]) -> Value {
        let arguments = [&["--json"], arguments].concat();
        let text = self.ok(node, &arguments);
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{arguments:?}: {error}: {text}"))
    }

    /// Runs `dlc`, asserts that it exits with status 1, and returns its stderr.
    #[track_caller]
    pub fn refused(&self, node: &str, arguments: &[&str]) -> String {
        let output = self.dlc(node, arguments);
        assert_eq!(output.status, 1, "{arguments:?}: {output:?}");
        output.stderr
    }

    /// Returns the members in the view of `node`, which is empty until it has joined.
    pub fn members(&self, node: &str) -> Vec<Value> {
        let output = self.dlc(node, &["--json", "list_mem"]);
        let response: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        response["members"].as_array().cloned().unwrap_or_default()
    }

    /// Returns the name of the coordinator according to `node`.
    pub fn coordinator(&self, node: &str) -> Option<String> {
        let members = self.members(node);
        let leader = members.iter().find(|member| member["role"] == "coordinator")?;
        Some(leader["name"].as_str()?.into())
    }

    /// Waits until `node` knows a coordinator, and returns its name.
    #[track_caller]
    pub fn wait_for_coordinator(&self, node: &str) -> String {
        let mut coordinator = None;
        wait_until("there is a coordinator", TIMEOUT, || {
            coordinator = self.coordinator(node);
            coordinator.is_some()
        });
        coordinator.expect("found above")
    }

    /// Waits until every node sees `count` members and a coordinator among them.
    #[track_caller]
    pub fn wait_for_members(&self, count: usize) {
        for node in self.nodes.keys() {
            let description = format!("{node} sees {count} members");
            wait_until(&description, TIMEOUT, || {
                let members = self.members(node);
                members.len() == count
                    && members.iter().any(|member| member["role"] == "coordinator")
            });
        }
    }

    /// Waits until every running node sees all the others, a coordinator, and the final number of
    /// voters. Before that, a single node failure can cost the quorum.
    #[track_caller]
    pub fn wait_for_voters(&self) {
        const VOTERS_MAX: usize = 7;
        let count = self.nodes.len();
        let voters = (count - usize::from(count.is_multiple_of(2))).min(VOTERS_MAX);
        for node in self.nodes.keys() {
            let description = format!("{node} sees {count} members and {voters} voters");
            wait_until(&description, TIMEOUT, || {
                let members = self.members(node);
                let with_role =
                    |role| members.iter().filter(|member| member["role"] == role).count();
                members.len() == count
                    && with_role("coordinator") == 1
                    && with_role("standby") == voters - 1
            });
        }
    }

    /// Returns the blob files in the data directory of `node`.
    pub fn blobs(&self, node: &str) -> Vec<PathBuf> {
        let entries = |path: PathBuf| {
            let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
            entries.map(|entry| entry.path())
        };
        entries(self.dir.join(node).join("blobs")).flat_map(entries).collect()
    }

    /// Waits until the running nodes hold `count` replicas in total, and no other blobs.
    ///
    /// When a `put` returns, followers may not have applied it yet, and a slow target may still
    /// hold a surplus replica that it deletes later.
    #[track_caller]
    pub fn wait_for_replicas(&self, count: usize) {
        let listed = |node: &String| {
            let store = self.json(node, &["store"]);
            store["files"].as_array().expect("a list").len()
        };
        let on_disk = |node: &String| self.blobs(node).len();
        wait_until(&format!("there are {count} replicas"), TIMEOUT, || {
            self.nodes.keys().map(listed).sum::<usize>() == count
                && self.nodes.keys().map(on_disk).sum::<usize>() == count
        });
    }

    /// Uploads the first `count` numbered files of `pattern` and one more, whose replicas it then
    /// deletes from disk.
    ///
    /// A job retries such an input for a minute, so it stays in progress however fast the machine
    /// is.
    pub fn upload_with_unreadable(&self, node: &str, pattern: &str, count: usize) {
        const CONTENT: &[u8] = b"no replica of this file is left";
        let path = crate::numbered_files::numbered(&self.dir.join(pattern), count);
        std::fs::write(path, CONTENT).expect("failed to write the file");
        self.ok(node, &["upload_data", pattern, &(count + 1).to_string()]);
        // Some nodes may not be in `self.nodes`.
        for entry in std::fs::read_dir(&self.dir).expect("failed to list the directory").flatten() {
            for blob in self.blobs(&entry.file_name().to_string_lossy()) {
                if std::fs::read(&blob).is_ok_and(|bytes| bytes.starts_with(CONTENT)) {
                    std::fs::remove_file(blob).expect("failed to remove the replica");
                }
            }
        }
    }

    /// Returns the names of the nodes that hold the latest version of `file`.
    pub fn holders(&self, node: &str, file: &str) -> Vec<String> {
        node_names(&self.json(node, &["ls", file])["replicas"])
    }

    /// Downloads a job's result file and returns the label or error of each input.
    ///
    /// # Panics
    ///
    /// Panics if an input has more than one row.
    pub fn result(&self, node: &str, job: u64) -> BTreeMap<String, Result<String, String>> {
        self.ok(node, &["get", &format!("{job}.csv"), "result.csv"]);
        let text = std::fs::read_to_string(self.dir.join("result.csv")).expect("no result file");
        let mut lines = text.lines();
        assert_eq!(lines.next(), Some("file,label,confidence,error"));
        let mut rows = BTreeMap::new();
        for line in lines {
            let fields: Vec<&str> = line.splitn(4, ',').collect();
            let outcome = match fields[3] {
                "" => Ok(fields[1].into()),
                error => Err(error.into()),
            };
            let earlier = rows.insert(fields[0].to_string(), outcome);
            assert!(earlier.is_none(), "job {job} has two rows for {}", fields[0]);
        }
        rows
    }

    /// Waits until every job is `COMPLETED` or `CANCELLED`, and returns the number of jobs.
    pub fn wait_for_jobs(&self, node: &str, timeout: Duration) -> usize {
        let mut count = 0;
        wait_until("every job has ended", timeout, || {
            let response = self.json(node, &["job_info"]);
            let jobs = response["jobs"].as_array().expect("a list");
            count = jobs.len();
            jobs.iter().all(|job| job["status"] == "COMPLETED" || job["status"] == "CANCELLED")
        });
        count
    }

    /// Returns the number of finished queries of each job.
    pub fn finished_queries(&self, node: &str) -> Vec<u64> {
        let response = self.json(node, &["job_stats"]);
        let jobs = response["jobs"].as_array().expect("a list").iter();
        jobs.map(|job| job["count"].as_u64().expect("a number")).collect()
    }
}

impl Drop for Cluster {
    /// Prints the tail of each log if the test failed, because the directory is about to be
    /// deleted.
    fn drop(&mut self) {
        const LINES: usize = 25;
        if !std::thread::panicking() {
            return;
        }
        let entries = std::fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let paths = entries.map(|entry| entry.path());
        for path in
            paths.filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        {
            let log = std::fs::read_to_string(&path).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let end = lines[lines.len().saturating_sub(LINES)..].join("\n");
            eprintln!("--- {}\n{end}", path.display());
        }
    }
}

/// Extracts the node names from a list of process ids (`NAME:TIME`), as printed by `put` and `ls`.
pub fn node_names(ids: &Value) -> Vec<String> {
    let ids = ids.as_array().expect("a list of process ids").iter();
    let name = |id: &Value| id.as_str()?.split(':').next().map(str::to_string);
    ids.filter_map(name).collect()
}

/// Builds the command line of an introducer that uses the cluster key in `dir`.
pub fn introducer_command(dir: &Path, listen: &str) -> Command {
    let mut command = Command::new(executable("introducer"));
    command.args(["--listen", listen]).arg("--cluster-key").arg(key_file(dir));
    command
}

/// Builds a `dlc` command line that runs in `dir` against the node at `addr`.
pub fn dlc_command(addr: SocketAddr, dir: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(executable("dlc"));
    in_new_session(&mut command)
        .current_dir(dir)
        .args(["--node", &addr.to_string()])
        .arg("--cluster-key")
        .arg(key_file(dir))
        .args(arguments)
        .stdin(Stdio::null());
    redirect_xdg_dirs(&mut command, dir);
    command
}

/// Redirects the per-user cache and data directories into `dir`.
fn redirect_xdg_dirs(command: &mut Command, dir: &Path) {
    command.env("XDG_CACHE_HOME", dir.join("cache"));
    command.env("XDG_DATA_HOME", dir.join("kept"));
}

/// Runs `dlc` in `dir` against the node at `addr`.
pub fn dlc(addr: SocketAddr, dir: &Path, arguments: &[&str]) -> Output {
    let output = dlc_command(addr, dir, arguments).output().expect("failed to run dlc");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_string();
    Output {
        status: output.status.code().unwrap_or(-1),
        stdout: text(&output.stdout),
        stderr: text(&output.stderr),
    }
}
