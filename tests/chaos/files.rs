//! Clients that put, get and delete files, and the audit of their history for durability (guarantee
//! P3), order (P4) and integrity (P6).
//!
//! The clients compete for a few names, which change over time. That keeps each history short
//! enough to check, and the stored data bounded.

use std::time::Duration;

use dlc_client::transfer::Consistency;
use dlc_client::{Client, ClientError, ask, transfer};
use dlc_messages::client::{Refusal, Reply};
use dlc_messages::sdfs::CatalogCommand;
use dlc_types::{Digest, FileName, Rng, Time};
use parking_lot::Mutex;
use test_checkers::history::{CatalogVersion, Histories};
use test_checkers::linearizability::Verdict;

use crate::run::{ChaosRun, RETRY_DELAY, client, random_node};

pub const CLIENTS: u64 = 4;
/// The number of file names in use at any time. The oldest name is replaced every [`NAME_PERIOD`].
const ACTIVE_NAMES: u64 = 3;
const NAME_PERIOD: Duration = Duration::from_secs(5);
/// A file is audited and deleted this many periods after its last use.
const RETAINED_NAMES: u64 = 24;
const THINK_TIME_MAX: Duration = Duration::from_millis(300);
/// A client moves to another node after this many operations, or after an error.
const SESSION_OPERATIONS: usize = 20;

pub struct Files<'a> {
    run: &'a ChaosRun,
    histories: Mutex<Histories>,
}

fn file_name(number: u64) -> FileName {
    FileName::new(&format!("file-{number}")).expect("a valid name")
}

/// Generates the content of a file: mostly a few kilobytes, and sometimes enough to be in transit
/// when a fault begins.
fn random_content(rng: &mut Rng) -> Vec<u8> {
    let words_max = if rng.chance(4) { 256 << 10 } else { 2 << 10 };
    (0..2 + rng.below(words_max)).flat_map(|_| rng.next_u64().to_le_bytes()).collect()
}

impl<'a> Files<'a> {
    pub fn new(run: &'a ChaosRun) -> Files<'a> {
        Files { run, histories: Mutex::default() }
    }

    fn oldest_active_name(&self) -> u64 {
        self.run.now().since(Time(0)).as_secs() / NAME_PERIOD.as_secs()
    }

    pub fn run_client(&self, id: u64) {
        let mut rng = self.run.rng(1 + id);
        while !self.run.is_stopped() {
            let node = random_node(&mut rng);
            if let Err(error) = self.run_session(&mut client(node), &mut rng) {
                self.run.log(&format!("client {id} at n{node}: {error}"));
                self.run.count("file operations: failed or unanswered");
                std::thread::sleep(RETRY_DELAY);
            }
        }
    }

    fn run_session(&self, client: &mut Client, rng: &mut Rng) -> Result<(), ClientError> {
        for operation in (0..SESSION_OPERATIONS).take_while(|_| !self.run.is_stopped()) {
            let name = &file_name(self.oldest_active_name() + rng.below(ACTIVE_NAMES));
            // A session begins with a read, so that a dead node leaves no unanswered writes.
            match if operation == 0 { 0 } else { rng.below(20) } {
                0..10 => self.get(client, name, 1)?,
                10..19 => self.put(client, name, random_content(rng))?,
                _ => self.delete(client, name)?,
            }
            let now = self.run.now();
            self.run.events().operations.push(now);
            std::thread::sleep(rng.duration_between(Duration::ZERO, THINK_TIME_MAX));
        }
        Ok(())
    }

    fn put(&self, client: &mut Client, name: &FileName, bytes: Vec<u8>) -> Result<(), ClientError> {
        let id = self.histories.lock().begin_put(self.run.now(), name, Digest::of(&bytes));
        let stored = transfer::put_one(client, bytes.into(), name)?;
        let blob = stored.file.blob.id;
        self.run
            .check("P4", self.histories.lock().end_put(id, self.run.now(), stored.version, blob));
        let now = self.run.now();
        self.run.events().last_put = now;
        self.run.count("file operations: put");
        Ok(())
    }

    /// Downloads the `newest` versions, and hashes the files that arrive.
    fn get(&self, client: &mut Client, name: &FileName, newest: u64) -> Result<(), ClientError> {
        let id = self.histories.lock().begin_read(self.run.now(), name);
        let thread = std::thread::current().id();
        let path = |version| format!("/dev/shm/{thread:?}-{version:?}");
        let versions = match transfer::get(client, name, newest, Consistency::Linearizable, path) {
            Err(ClientError::Refused(Refusal::NotFound(_))) => {
                self.run.check("P4", self.histories.lock().end_read_not_found(id, self.run.now()));
                Vec::new()
            }
            result => result?,
        };
        for (age, version) in versions.iter().map(|located| located.version).enumerate() {
            let digest = Digest::of(&std::fs::read(path(version)).expect("read the download"));
            std::fs::remove_file(path(version)).expect("remove the download");
            let mut histories = self.histories.lock();
            self.run.check("P4", histories.add_read(id, self.run.now(), version, digest, age == 0));
        }
        self.run.count("file operations: get");
        Ok(())
    }

    fn delete(&self, client: &mut Client, name: &FileName) -> Result<(), ClientError> {
        let id = self.histories.lock().begin_delete(self.run.now(), name);
        let result =
            ask!(client.change(CatalogCommand::Delete(vec![name.clone()])), Reply::Deleted);
        let mut histories = self.histories.lock();
        match result {
            Ok(count) => histories.end_delete(id, self.run.now(), count),
            Err(ClientError::Refused(Refusal::NotFound(_))) => {
                self.run.check("P4", histories.end_delete_not_found(id, self.run.now()));
            }
            Err(error) => return Err(error),
        }
        self.run.count("file operations: delete");
        Ok(())
    }

    /// Checks that the catalog has every version that must exist, and reads them all.
    fn audit_file(&self, client: &mut Client, name: &FileName) -> Result<(), ClientError> {
        let located = match transfer::locate(client, name, u64::MAX) {
            Err(ClientError::Refused(Refusal::NotFound(_))) => Vec::new(),
            result => result?,
        };
        let catalog = located.iter().map(|located| CatalogVersion {
            version: located.version,
            blob: located.file.blob.id,
            digest: located.file.blob.digest,
        });
        let result = self.histories.lock().check_catalog(name, &catalog.collect::<Vec<_>>());
        if let Err(failure) = result {
            self.run.check(failure.guarantee, Err(failure.message));
        }
        self.get(client, name, u64::MAX)
    }

    /// Audits and deletes each file some time after its last use.
    pub fn retire_old_files(&self) {
        let mut rng = self.run.rng(1 + CLIENTS);
        let mut next = 0;
        while !self.run.is_stopped() {
            let name = &file_name(next);
            let client = &mut client(random_node(&mut rng));
            if next + RETAINED_NAMES < self.oldest_active_name()
                && self.audit_file(client, name).and_then(|()| self.delete(client, name)).is_ok()
            {
                next += 1;
            } else {
                std::thread::sleep(RETRY_DELAY);
            }
        }
    }

    /// Audits all files that were ever used, and checks that their histories are linearizable.
    pub fn audit(&self) {
        let names: Vec<FileName> =
            self.histories.lock().iter().map(|entry| entry.0.clone()).collect();
        let client = &mut client(1);
        for name in &names {
            let unreadable = |error| format!("{name} cannot be read: {error}");
            self.run.eventually("P3", || self.audit_file(client, name).map_err(unreadable));
        }
        let mut undecided = 0;
        for (name, history) in self.histories.lock().iter() {
            match history.check() {
                Verdict::Linearizable => self.run.count("histories: linearizable"),
                Verdict::Undecided => {
                    self.run.count("histories: undecided");
                    undecided += 1;
                }
                Verdict::NotLinearizable => {
                    self.run.check("P4", Err(format!("{name} is not linearizable: {history:?}")));
                }
            }
        }
        if 2 * undecided > names.len() {
            self.run.check("P4", Err(format!("{undecided} histories are too complex to check")));
        }
    }
}
