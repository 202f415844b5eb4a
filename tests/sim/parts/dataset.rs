//! A dataset that changes between the runs of a job, which are called *nights*: inputs appear,
//! change, fail, become unreadable and vanish.
//!
//! Everything follows from the name of the night's dataset, so a job sees one version throughout.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Range;

use dlc_messages::scheduler::listing::ListRequest;
use dlc_types::Digest;
use dlc_types::outcome::Outcome;
use dlc_types::parts::{Identity, IdentityKind, NamedIdentity, ShortDigest};
use dlc_types::row::Row;
use dlc_types::source::listing::{
    ChangeTime, Cursor, CursorId, FilePart, FileStamp, Findings, ListedFile, ListedPage, Locator,
    RelativePath, Survey,
};
use dlc_types::source::selection::Selection;

use crate::node_io::expected_outcome;

const DIRECTORY: &str = "/share/nightly";
/// The number of *slots* in the dataset. A slot can hold one file, shard member or list entry.
const SLOTS: u8 = 24;
/// The number of input slots in a *group*: one subdirectory, shard or list.
const GROUP_SLOTS: u8 = 6;
const PAGE_INPUTS: usize = 4;
/// The entries of the lists name this many files, so some are repeated.
const LISTED_FILES: u64 = 14;
/// The error of an input that was read and is bad.
pub const BAD_IMAGE: &str = "the image is damaged";
/// The error of an input or group that cannot be listed or read.
pub const OUTAGE: &str = "its disk is not mounted";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    Files,
    Shards,
    List,
}

/// One run of a job that is repeated nightly, and the version of the dataset that this run sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Night {
    pub seed: u64,
    pub number: u8,
}

/// What happens when an input is read. The input's locator encodes this value as the size of the
/// file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    Good,
    Bad,
    /// This revision of the image cannot be decoded, on any night.
    Undecodable,
    /// The input cannot be read, and the listing already finds that out.
    Missing,
    /// The input is listed normally, but tasks cannot read it.
    Denied,
}

/// An input in one version of the dataset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Input {
    /// The input's name, which is the `file` column of its row.
    pub name: String,
    pub truth: Option<String>,
    pub revision: i64,
    /// It may change although the `revision` does not.
    pub change_time: ChangeTime,
    /// Whether the listing learns the input's `revision`.
    pub is_examined: bool,
    pub health: Health,
}

impl Input {
    /// Returns the outcome that this input has if it can be read and decoded.
    pub fn prediction(&self) -> Outcome {
        prediction(&self.name, self.revision)
    }

    pub fn is_readable(&self) -> bool {
        matches!(self.health, Health::Good | Health::Bad | Health::Undecodable)
    }
}

/// Returns an image file for a scripted run. Editing the file would increase its `revision`.
pub fn image(name: &str, revision: i64, health: Health) -> ListedFile {
    // The simulator's workers take the health of an input from its size.
    let stamp = FileStamp { bytes: health as u64, revision };
    let path = RelativePath(format!("nightly-{name}").as_bytes().into());
    let locator = Locator::Bytes(FilePart::whole(path, stamp));
    let identity = Some(Identity::of_file(name.as_bytes(), &revision, None));
    ListedFile { identity, ..ListedFile::new(name.into(), Ok(locator)) }
}

/// Returns a good image for each letter of `names`.
pub fn images(names: &str) -> Vec<ListedFile> {
    names.chars().map(|name| image(&name.to_string(), 0, Health::Good)).collect()
}

/// Returns the good images of a shard that has `count` members in this `revision`.
pub fn members(count: u64, revision: i64) -> Vec<ListedFile> {
    let shard = Identity::of_shard(b"shard", revision);
    let mut files = Vec::new();
    for position in 0..count {
        let is_last = position + 1 == count;
        let kind = if is_last { IdentityKind::LastMember } else { IdentityKind::Member };
        let file = image(&format!("shard/{position}"), revision, Health::Good);
        files.push(ListedFile { identity: Some(shard.member(kind, position)), ..file });
    }
    files
}

fn group_name(group: u8) -> String {
    format!("nightly-{group}")
}

fn prediction(name: &str, revision: i64) -> Outcome {
    expected_outcome(Digest::of(format!("{name} {revision}").as_bytes()))
}

/// Returns the outcome of an input of the nightly dataset. Returns `None` if `locator` belongs to
/// another dataset.
pub fn outcome_of(locator: &Locator) -> Option<Outcome> {
    let Locator::Bytes(FilePart { path, stamp, .. }) = locator else { return None };
    let name = Some(path.to_string()).filter(|name| name.starts_with("nightly-"))?;
    Some(match stamp.bytes {
        health if health == Health::Good as u64 => prediction(&name, stamp.revision),
        health if health == Health::Bad as u64 => Outcome::Error(BAD_IMAGE.into()),
        health if health == Health::Undecodable as u64 => Outcome::Undecodable(BAD_IMAGE.into()),
        _ => Outcome::Unread(OUTAGE.into()),
    })
}

/// Returns the digest of an input of the nightly dataset, unless it cannot be read.
pub fn digest_of(locator: &Locator) -> Option<ShortDigest> {
    let Locator::Bytes(FilePart { path, stamp, .. }) = locator else { return None };
    let is_read = !matches!(outcome_of(locator)?, Outcome::Unread(_));
    is_read.then(|| ShortDigest::of(format!("{path} {}", stamp.revision).as_bytes()))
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

    pub fn is_appending(self) -> bool {
        self.seed % 4 == 3
    }

    pub fn is_pruning(self) -> bool {
        !self.is_appending() && self.happens("prune", 0, 2)
    }

    fn draw(self, purpose: &str, night: u8, item: u8, bound: u64) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.seed, purpose, night, item).hash(&mut hasher);
        hasher.finish() % bound
    }

    fn happens(self, event: &str, item: u8, one_in: u64) -> bool {
        self.draw(event, self.number, item, one_in) == 0
    }

    /// Returns the revision of the file or shard `unit` in this night. An earlier revision may
    /// return.
    fn revision(self, unit: u8) -> i64 {
        // Each revision lasts three nights, which begin at different times for different files.
        self.draw("revision", (self.number + unit) / 3, unit, 2) as i64
    }

    /// Returns the revision of `shard` in this night. A damaged shard gets a unique revision, as if
    /// it were still being copied.
    fn shard_revision(self, shard: u8) -> i64 {
        self.damage(shard).map_or(self.revision(shard), |_| 2 + i64::from(self.number))
    }

    /// Returns the first slot of `group` that cannot be listed, or `None` if the group is intact.
    /// An outage hides all groups.
    fn damage(self, group: u8) -> Option<u8> {
        let intact = match self.shape() {
            _ if self.happens("outage", 0, 16) => 0,
            _ if !self.happens("damage", group, 10) => return None,
            Shape::Files => 0,
            Shape::Shards | Shape::List => self.draw("intact", self.number, group, 5) as u8,
        };
        Some(group * GROUP_SLOTS + intact)
    }

    /// Returns the names of the groups (subdirectories, shards or lists) that cannot be listed
    /// completely.
    pub fn unread_paths(self) -> Vec<String> {
        let damaged = (0..SLOTS / GROUP_SLOTS).filter(|group| self.damage(*group).is_some());
        damaged.map(group_name).collect()
    }

    /// Returns whether the input `name` may be in a group that could not be listed completely.
    pub fn is_below_unread_path(self, name: &str) -> bool {
        let unread_paths = self.unread_paths();
        unread_paths.iter().any(|group| self.shape() == Shape::List || name.starts_with(group))
    }

    /// Returns whether `--append` forbids computing the shard of the member `name`, because `rows`
    /// has results of another revision of that shard.
    pub fn is_in_changed_shard(self, name: &str, rows: &[Row]) -> bool {
        if !self.is_appending() || self.shape() != Shape::Shards {
            return false;
        }
        let mut groups = 0..SLOTS / GROUP_SLOTS;
        let group = groups.find(|group| name.starts_with(&group_name(*group))).expect("a shard");
        if self.listed(group * GROUP_SLOTS).is_none() {
            return false;
        }
        let shard = self.shard_identity(group);
        let results = rows.iter().filter(|row| !row.outcome.is_error());
        let mut identities = results.filter_map(|row| row.identity);
        identities.any(|old| old.key == shard.key && old.revision != shard.revision)
    }

    fn health(self, file: u8, revision: i64) -> Health {
        let is_unmounted = self.happens("unmounted", 0, 10) || self.happens("missing", file, 12);
        if self.shape() == Shape::List && is_unmounted {
            Health::Missing
        } else if self.shape() != Shape::List
            && self.draw("undecodable", revision as u8, file, 10) == 0
        {
            Health::Undecodable
        } else if self.happens("denials", 0, 6) && self.happens("denied", file, 3) {
            // Denied inputs are rare, because their retries delay the following nights.
            Health::Denied
        } else if self.happens("fails", file, 12) {
            Health::Bad
        } else {
            Health::Good
        }
    }

    fn input(self, slot: u8) -> Option<Input> {
        let group = slot / GROUP_SLOTS;
        let file = match self.shape() {
            Shape::List => self.draw("entry", self.number / 2, slot, LISTED_FILES) as u8,
            _ => slot,
        };
        let is_absent = match (self.shape(), self.damage(group)) {
            (_, Some(damage)) => slot >= damage,
            // An accident that leaves no trace, such as an export that has stopped early.
            _ if group > 0 && self.happens("accident", 0, 5) => true,
            (Shape::Shards, _)
                if slot % GROUP_SLOTS + self.revision(group) as u8 == GROUP_SLOTS =>
            {
                true
            }
            (Shape::Shards, _) => group > 0 && self.happens("absent", group, 5),
            _ => slot > 0 && self.happens("absent", slot, 5),
        };
        let is_member = self.shape() == Shape::Shards;
        let revision = if is_member { self.shard_revision(group) } else { self.revision(file) };
        let health = self.health(file, revision);
        let is_unknown = health == Health::Missing || self.happens("unknown", file, 8);
        (!is_absent).then(|| Input {
            name: format!("{}/{file}", group_name(file / GROUP_SLOTS)),
            truth: (!is_member && self.happens("label", file, 6)).then(|| "label".into()),
            revision,
            change_time: ChangeTime(self.draw("touched", self.number / 2, file, 2) as i64),
            is_examined: self.shape() != Shape::List || !is_unknown,
            health,
        })
    }

    pub fn inputs(self) -> Vec<Input> {
        (0..SLOTS).filter_map(|slot| self.input(slot)).collect()
    }

    fn shard_identity(self, shard: u8) -> Identity {
        Identity::of_shard(&[shard], FileStamp { bytes: 0, revision: self.shard_revision(shard) })
    }

    fn named_shard(self, shard: u8) -> NamedIdentity {
        NamedIdentity { identity: self.shard_identity(shard), name: group_name(shard) }
    }

    /// Returns the listing's entry for `slot`: an input, or an unread path if the group's damage
    /// begins at that slot.
    fn listed(self, slot: u8) -> Option<ListedFile> {
        let group = slot / GROUP_SLOTS;
        if self.damage(group) == Some(slot) {
            let identity = Some(Identity::new(IdentityKind::Unread, &[group]));
            return Some(ListedFile {
                identity,
                ..ListedFile::new(group_name(group), Err(OUTAGE.into()))
            });
        }
        let Input { name, truth, revision, change_time, is_examined, health } = self.input(slot)?;
        let stamp = FileStamp { bytes: health as u64, revision };
        let locator = match health {
            Health::Missing => Err(OUTAGE.into()),
            _ => Ok(Locator::Bytes(FilePart::whole(RelativePath(name.as_bytes().into()), stamp))),
        };
        let file = ListedFile { truth, ..ListedFile::new(name.clone(), locator) };
        let identity = match self.shape() {
            Shape::Files => Identity::of_file(name.as_bytes(), &revision, file.truth.as_deref())
                .changed_at(change_time),
            Shape::List => {
                let stamp = is_examined.then_some(FileStamp { bytes: 0, revision });
                file.entry_identity(&name).stamped(stamp).changed_at(change_time)
            }
            Shape::Shards => {
                let is_end =
                    (slot + 1).is_multiple_of(GROUP_SLOTS) || self.input(slot + 1).is_none();
                let is_last = is_end && self.damage(group).is_none();
                let kind = if is_last { IdentityKind::LastMember } else { IdentityKind::Member };
                self.shard_identity(group).member(kind, (slot % GROUP_SLOTS).into())
            }
        };
        Some(ListedFile { identity: Some(identity), ..file })
    }

    /// Lists all inputs at once.
    pub fn list_all(self) -> Vec<ListedFile> {
        (0..SLOTS).filter_map(|slot| self.listed(slot)).collect()
    }

    /// Lists a page. A cursor is the number of slots before it.
    pub fn list(self, request: &ListRequest) -> ListedPage {
        if !request.to_hash.is_empty() {
            let digests = request.to_hash.iter().map(|(locator, _)| digest_of(locator)).collect();
            return ListedPage { digests, ..ListedPage::default() };
        }
        let first = request.cursor.position.first().copied().unwrap_or(0);
        let mut page = match (self.shape(), request.id) {
            (Shape::Shards, CursorId::ROOT) => self.list_shards(),
            (Shape::Shards, _) => self.list_slots(first..(first / GROUP_SLOTS + 1) * GROUP_SLOTS),
            _ => self.list_slots(first..SLOTS),
        };
        let selection = Selection::clone(&request.source.selection);
        let is_first = request.id == CursorId::ROOT && first == 0;
        page.findings.survey = is_first.then(|| Survey { selection, ..Survey::default() });
        page
    }

    fn list_shards(self) -> ListedPage {
        let starts =
            (0..SLOTS).step_by(GROUP_SLOTS.into()).filter(|slot| self.listed(*slot).is_some());
        let shards = starts.clone().map(|slot| Cursor::at([slot].into())).collect();
        ListedPage {
            findings: Findings { shards, ..Findings::default() },
            shard_identities: starts.map(|slot| self.named_shard(slot / GROUP_SLOTS)).collect(),
            ..ListedPage::default()
        }
    }

    fn list_slots(self, slots: Range<u8>) -> ListedPage {
        let end = slots.end.min(slots.start + PAGE_INPUTS as u8);
        let next = (end < slots.end).then(|| Cursor::at([end].into()));
        ListedPage {
            files: (slots.start..end).filter_map(|slot| self.listed(slot)).collect(),
            findings: Findings { next, ..Findings::default() },
            has_images: self.shape() == Shape::Shards,
            ..ListedPage::default()
        }
    }
}
