//! The directory `/data`, which has loose files or tar shards.

use dlc_messages::scheduler::listing::ListRequest;
use dlc_types::parts::{Identity, IdentityKind};
use dlc_types::source::listing::{
    Cursor, FilePart, FileStamp, ListedFile, ListedPage, Locator, PAGE_SHARDS_MAX, RelativePath,
    ShardFailure, Survey,
};
use dlc_types::source::selection::Selection;

use super::Inputs;

#[derive(Clone, Copy, Default)]
pub(super) struct Dataset {
    /// The number of shards. With 0, the images are loose files.
    pub(super) shards: u32,
    /// Whether the shards are lists of files.
    pub(super) has_lists: bool,
    /// Whether the lists name URLs, whose host never answers.
    pub(super) has_urls: bool,
    /// The size of each shard.
    pub(super) shard_bytes: u64,
    /// The number of ranges in each shard, or of pages of loose files.
    pub(super) ranges: u32,
    /// The number of images in each range or page.
    pub(super) images: u32,
    pub(super) damage: Option<Damage>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Damage {
    /// The shard `1.tar` is unreadable, although its store answers.
    Denied,
    /// Each range or page has its images in the opposite order.
    Reordered,
}

/// Returns the shard and the range at `cursor`.
pub(super) fn place_of(cursor: &Cursor) -> (u32, u32) {
    dlc_types::decode(&cursor.position).unwrap_or_default()
}

impl Dataset {
    /// Describes shards of 1 GiB, which are too large for the leader to batch several into one
    /// read.
    pub(super) fn new(shards: u32, ranges: u32, images: u32) -> Dataset {
        Dataset { shards, shard_bytes: 1 << 30, ranges, images, ..Dataset::default() }
    }

    pub(super) fn image_count(&self) -> usize {
        (self.shards.max(1) * self.ranges * self.images) as usize
    }

    pub(super) fn inputs(&self) -> Inputs {
        let extension = if self.has_lists { "csv" } else { "tar" };
        let glob = (self.shards > 0).then(|| format!("*.{extension}"));
        Inputs::selected("/data", Selection { glob, ..Selection::default() })
    }

    /// Returns the next page of the directory.
    pub(super) fn list(&self, request: &ListRequest) -> ListedPage {
        let mut page = match self.shards {
            0 => self.read(&request.cursor),
            _ => self.list_shards(&request.cursor),
        };
        let selection = Selection::clone(&request.source.selection);
        let is_first = request.source.witnesses.is_none();
        page.findings.survey = is_first.then(|| Survey { selection, ..Survey::default() });
        page
    }

    fn list_shards(&self, cursor: &Cursor) -> ListedPage {
        let (first, _) = place_of(cursor);
        let end = self.shards.min(first + PAGE_SHARDS_MAX as u32);
        let mut page = ListedPage::default();
        page.findings.shards = (first..end).map(|shard| self.cursor(shard, 0)).collect();
        page.findings.next = (end < self.shards).then(|| self.cursor(end, 0));
        page.findings.unlisted_bytes = Some(u64::from(self.shards - end) * self.shard_bytes);
        page
    }

    /// Returns the images of the range or page at `cursor`.
    pub(super) fn read(&self, cursor: &Cursor) -> ListedPage {
        let (shard, range) = place_of(cursor);
        if shard == 1 && self.damage == Some(Damage::Denied) {
            return denied_shard();
        }
        let name = if self.shards > 0 { format!("{shard}.tar") } else { "images".into() };
        let stamp = FileStamp { bytes: self.shard_bytes, revision: 0 };
        let file = FilePart::whole(RelativePath(name.as_bytes().into()), stamp);
        let has_images = self.shards > 0 && !self.has_lists;
        let mut page = ListedPage { has_images, ..ListedPage::default() };
        for member in range * self.images..(range + 1) * self.images {
            let locator = Ok(match self.has_lists {
                true if self.has_urls => Locator::Address(format!("https://host/{member}").into()),
                true => Locator::Address(format!("/data/{member}.png").into()),
                false => Locator::Bytes(file.part(member.into(), 1)),
            });
            page.files.push(ListedFile::new(format!("{name}/{member}"), locator));
        }
        if self.damage == Some(Damage::Reordered) {
            page.files.reverse();
        }
        page.findings.next = (range + 1 < self.ranges).then(|| self.cursor(shard, range + 1));
        page
    }

    fn cursor(&self, shard: u32, range: u32) -> Cursor {
        Cursor {
            shard_bytes: self.shard_bytes,
            read_bytes: self.shard_bytes * u64::from(range) / u64::from(self.ranges),
            ..Cursor::at(dlc_types::encode(&(shard, range)).into())
        }
    }
}

fn denied_shard() -> ListedPage {
    let identity = Some(Identity::new(IdentityKind::Unread, b"1.tar"));
    let file = ListedFile { identity, ..ListedFile::new("1.tar".into(), Err("denied".into())) };
    let failure = Some(ShardFailure { has_reached_store: true });
    ListedPage { files: vec![file], failure, ..ListedPage::default() }
}
