//! The ten machines. Each has a network namespace, an ext4 file system and a wall clock.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use test_support::{Disk, Process, TIMEOUT, namespaces, wait_until};

/// The number of storage nodes, which are `n1` and so on.
pub const STORAGE_NODES: usize = 7;
/// The number of all nodes.
pub const NODES: usize = 10;
pub const WORKERS: RangeInclusive<usize> = STORAGE_NODES + 1..=NODES;
const DISK_MEBIBYTES: u64 = 400;

/// Returns the library that fakes a process's clock, if it is installed.
pub fn libfaketime() -> Option<PathBuf> {
    let debian = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    let directories = [&debian, "/usr/lib64", "/usr/lib", "/usr/local/lib"];
    let mut paths = directories
        .iter()
        .map(|directory| Path::new(directory).join("faketime/libfaketimeMT.so.1"));
    paths.find(|path| path.exists())
}

pub struct Machine {
    index: usize,
    dir: PathBuf,
    /// The node's process, or `None` while a fault has killed it.
    pub process: Option<Process>,
    pub disk: Disk,
}

pub struct Machines {
    dir: PathBuf,
    introducer: Option<Process>,
    all: Vec<Machine>,
}

impl Machines {
    /// Starts the introducer and all nodes. Returns `None` if the disks cannot be mounted.
    pub fn start(dir: &Path) -> Option<Machines> {
        // A killed process leaves the shared memory of libfaketime behind.
        let mounted = Command::new("mount").args(["-t", "tmpfs", "tmpfs", "/dev/shm"]).status();
        assert!(mounted.is_ok_and(|status| status.success()), "cannot mount /dev/shm");
        std::fs::create_dir(dir.join("share")).expect("create the share");
        let machine = |index| {
            let disk = Disk::ext4(&dir.join(format!("n{index}")), DISK_MEBIBYTES)?;
            let machine = Machine { index, dir: dir.into(), process: None, disk };
            machine.set_clock(0);
            Some(machine)
        };
        let all = (1..=NODES).map(machine).collect::<Option<_>>()?;
        let mut machines = Machines { dir: dir.into(), introducer: None, all };
        machines.start_all();
        Some(machines)
    }

    /// Returns the machine of node `index`, counted from 1.
    pub fn get(&mut self, index: usize) -> &mut Machine {
        &mut self.all[index - 1]
    }

    pub fn start_all(&mut self) {
        self.introducer = Some(namespaces::start_introducer(&self.dir));
        self.all.iter_mut().for_each(Machine::start);
    }

    /// Kills all workers at once.
    pub fn kill_workers(&mut self) {
        WORKERS.for_each(|index| self.get(index).signal(Signal::STOP));
        WORKERS.for_each(|index| self.get(index).kill());
    }

    /// Cuts the power of all machines at once.
    pub fn power_off_all(&mut self) {
        self.introducer = None;
        self.all.iter().for_each(|machine| machine.signal(Signal::STOP));
        self.all.iter_mut().for_each(Machine::power_off);
    }
}

impl Machine {
    pub fn start(&mut self) {
        let name = format!("n{}", self.index);
        let mut command = namespaces::node_command(self.index, &name);
        command.args(["--threads", "1", "--http", "off", "--share"]).arg(self.dir.join("share"));
        command.arg("--writable").arg(self.dir.join("out"));
        command.args(WORKERS.contains(&self.index).then_some("--worker"));
        command.env("LD_PRELOAD", libfaketime().expect("checked at the start"));
        command.env("FAKETIME_TIMESTAMP_FILE", self.clock_file());
        command.env("FAKETIME_CACHE_DURATION", "1");
        // A step of the wall clock changes neither the monotonic clock nor the times of files.
        command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("NO_FAKE_STAT", "1");
        self.process = Some(namespaces::start(command, &self.dir, &name));
    }

    pub fn signal(&self, signal: Signal) {
        self.process.iter().for_each(|process| process.signal(signal));
    }

    /// Kills the node as `kill -9` does. What the node has written still reaches the disk.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Kills the node, and discards all writes that it has not synced.
    pub fn power_off(&mut self) {
        self.signal(Signal::STOP);
        self.disk.cut_power();
        self.kill();
        self.disk.remount();
    }

    /// Empties the data directory of a killed node, as if a new machine took its place.
    pub fn erase(&self) {
        for entry in std::fs::read_dir(self.disk.path()).expect("list the data directory") {
            let path = entry.expect("list the data directory").path();
            let remove = if path.is_dir() { std::fs::remove_dir_all } else { std::fs::remove_file };
            remove(path).expect("erase the data directory");
        }
    }

    /// Fills the disk once the data directory is complete, because a new node refuses to start on a
    /// full disk. A restarting node has a complete directory, so its disk is filled at once.
    pub fn fill_disk(&self) {
        let created_last = self.disk.path().join("unreadable");
        wait_until("the data directory is complete", TIMEOUT, || created_last.exists());
        self.disk.fill();
    }

    /// Sets the offset of the node's wall clock.
    pub fn set_clock(&self, seconds: i64) {
        let staged = self.clock_file().with_extension("new");
        std::fs::write(&staged, format!("{seconds:+}\n")).expect("write the offset");
        std::fs::rename(staged, self.clock_file()).expect("replace the offset");
    }

    fn clock_file(&self) -> PathBuf {
        self.dir.join(format!("n{}.clock", self.index))
    }
}
