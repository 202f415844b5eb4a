//! A dataset that changes from night to night: inputs appear, change, fail and vanish.
//!
//! Everything follows from the name of the night's dataset, so a job sees one version throughout.

use std::ops::Range;

use dlc_protocol::listing::{
    Cursor, CursorId, FilePart, FileStamp, Findings, ListRequest, ListedFile, ListedPage, Locator,
    RelativePath, Survey,
};
use dlc_protocol::outcome::Outcome;
use dlc_protocol::parts::{Identity, IdentityKind};
use dlc_protocol::selection::Selection;
use dlc_protocol::types::Digest;

use crate::node_io::expected_outcome;

const DIRECTORY: &str = "/share/nightly";
/// The number of files, or of entries in the list.
const SLOTS: u8 = 24;
const SHARD_SLOTS: u8 = 6;
const PAGE_INPUTS: usize = 4;
/// The entries of the list name this many files, so some are repeated.
const LISTED_FILES: u64 = 14;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    Files,
    Shards,
    List,
}

/// One version of a dataset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Night {
    pub seed: u64,
    pub number: u8,
}

/// An input, as one night has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Input {
    /// The `file` of its row.
    pub name: String,
    /// The file or the shard whose revision it has.
    pub unit: u8,
    pub revision: i64,
    pub fails: bool,
}

impl Input {
    /// Returns its row if it does not fail.
    pub fn prediction(&self) -> Outcome {
        prediction(&self.name, self.revision)
    }
}

fn slot_of(name: &str) -> u8 {
    name.trim_start_matches("nightly-").parse().expect("the name of an input")
}

fn prediction(name: &str, revision: i64) -> Outcome {
    expected_outcome(Digest::of(format!("{name} {revision}").as_bytes()))
}

/// Computes an input of any night. Returns `None` if `locator` belongs to another dataset.
pub fn outcome_of(locator: &Locator) -> Option<Outcome> {
    let Locator::Bytes(FilePart { path, stamp, .. }) = locator else { return None };
    let name = Some(path.to_string()).filter(|name| name.starts_with("nightly-"))?;
    Some(match stamp.bytes {
        0 => Outcome::Error("the image is damaged".into()),
        _ => prediction(&name, stamp.revision),
    })
}

impl Night {
    pub fn new(seed: u64, number: u8) -> Night {
        Night { seed, number }
    }

    /// Parses the result of [`Night::to_dataset`], or its glob.
    pub fn of_dataset(dataset: &str) -> Option<Night> {
        let mut words = dataset.split_once("night-")?.1.split(['-', '*']);
        Some(Night { seed: words.next()?.parse().ok()?, number: words.next()?.parse().ok()? })
    }

    pub fn to_dataset(self) -> String {
        let extension = match self.shape() {
            Shape::Files => "png",
            Shape::Shards => "tar",
            Shape::List => "txt",
        };
        format!("{DIRECTORY}/night-{}-{}*.{extension}", self.seed, self.number)
    }

    pub fn shape(self) -> Shape {
        [Shape::Files, Shape::Shards, Shape::List][self.seed as usize % 3]
    }

    fn draw(self, purpose: &str, night: u8, item: u8, bound: u64) -> u64 {
        let digest = Digest::of(format!("{} {purpose} {night} {item}", self.seed).as_bytes());
        u64::from(digest.0[0]) % bound
    }

    /// A file may return to an earlier revision.
    fn revision(self, unit: u8) -> i64 {
        let changes = (1..=self.number).filter(|night| self.draw("change", *night, unit, 5) == 0);
        changes.count() as i64 % 2
    }

    fn input(self, slot: u8) -> Option<Input> {
        let (number, unit) = match self.shape() {
            Shape::Files => (slot, slot),
            Shape::Shards => (slot, slot / SHARD_SLOTS),
            Shape::List => {
                let file = self.draw("entry", self.number / 2, slot, LISTED_FILES) as u8;
                (file, file)
            }
        };
        let revision = self.revision(unit);
        let is_absent = match self.shape() {
            Shape::Shards if slot % SHARD_SLOTS >= SHARD_SLOTS - revision as u8 => true,
            Shape::Shards => unit > 0 && self.draw("absent", self.number, unit, 5) == 0,
            _ => slot > 0 && self.draw("absent", self.number, slot, 5) == 0,
        };
        let fails = self.draw("fails", self.number, number, 12) == 0;
        (!is_absent).then(|| Input { name: format!("nightly-{number}"), unit, revision, fails })
    }

    pub fn inputs(self) -> Vec<Input> {
        (0..SLOTS).filter_map(|slot| self.input(slot)).collect()
    }

    /// Returns the shard of the input with this name.
    pub fn shard_of(name: &str) -> u8 {
        slot_of(name) / SHARD_SLOTS
    }

    /// Returns whether some revision of its shard lacks the input with this name.
    pub fn may_leave_shard(self, name: &str) -> bool {
        self.shape() == Shape::Shards && slot_of(name) % SHARD_SLOTS == SHARD_SLOTS - 1
    }

    /// Returns whether the shard of the input with this name has changed after `earlier`, and is
    /// absent in this night.
    pub fn has_shard_changed_and_vanished(self, earlier: Night, name: &str) -> bool {
        let shard = Night::shard_of(name);
        let differs = |number| Night { number, ..self }.revision(shard) != earlier.revision(shard);
        self.shape() == Shape::Shards
            && (earlier.number..self.number).any(differs)
            && self.inputs().iter().all(|input| input.unit != shard)
    }

    fn shard_identity(self, shard: u8) -> Identity {
        Identity::new(IdentityKind::Shard, &[shard]).revised(&self.revision(shard))
    }

    /// Returns the input in `slot` as a listing has it.
    fn listed(self, slot: u8) -> Option<ListedFile> {
        let Input { name, unit, revision, fails } = self.input(slot)?;
        let identity = match self.shape() {
            Shape::Files => Identity::new(IdentityKind::File, name.as_bytes()).revised(&revision),
            Shape::List => Identity::new(IdentityKind::Entry, name.as_bytes()).revised(&revision),
            Shape::Shards => {
                let is_last =
                    (slot + 1).is_multiple_of(SHARD_SLOTS) || self.input(slot + 1).is_none();
                let kind = if is_last { IdentityKind::LastMember } else { IdentityKind::Member };
                Identity { kind, number: (slot % SHARD_SLOTS).into(), ..self.shard_identity(unit) }
            }
        };
        let stamp = FileStamp { bytes: u64::from(!fails), revision };
        let locator =
            Ok(Locator::Bytes(FilePart::whole(RelativePath(name.as_bytes().into()), stamp)));
        Some(ListedFile { key: name, truth: None, locator, kept: None, identity: Some(identity) })
    }

    /// Lists all inputs at once.
    pub fn list_all(self) -> Vec<ListedFile> {
        (0..SLOTS).filter_map(|slot| self.listed(slot)).collect()
    }

    /// Lists a page. A cursor is the number of slots before it.
    pub fn list(self, request: &ListRequest) -> ListedPage {
        let first = request.cursor.0.first().copied().unwrap_or(0);
        let mut page = match (self.shape(), request.id) {
            (Shape::Shards, CursorId::ROOT) => self.list_shards(),
            (Shape::Shards, _) => self.list_slots(first..(first / SHARD_SLOTS + 1) * SHARD_SLOTS),
            _ => self.list_slots(first..SLOTS),
        };
        let selection = Selection::clone(&request.source.selection);
        let is_first = request.id == CursorId::ROOT && first == 0;
        page.findings.survey = is_first.then(|| Survey { selection, ..Survey::default() });
        page
    }

    fn list_shards(self) -> ListedPage {
        let starts =
            (0..SLOTS).step_by(SHARD_SLOTS.into()).filter(|slot| self.input(*slot).is_some());
        let shards = starts.clone().map(|slot| Cursor([slot].into())).collect();
        ListedPage {
            findings: Findings { shards, ..Findings::default() },
            shard_identities: starts.map(|slot| self.shard_identity(slot / SHARD_SLOTS)).collect(),
            ..ListedPage::default()
        }
    }

    fn list_slots(self, slots: Range<u8>) -> ListedPage {
        let end = slots.end.min(slots.start + PAGE_INPUTS as u8);
        let next = (end < slots.end).then(|| Cursor([end].into()));
        ListedPage {
            files: (slots.start..end).filter_map(|slot| self.listed(slot)).collect(),
            findings: Findings { next, ..Findings::default() },
            is_held: self.shape() == Shape::Shards,
            ..ListedPage::default()
        }
    }
}
