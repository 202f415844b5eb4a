//! Tar archives, as WebDataset reads them.
//!
//! As in WebDataset, consecutive members whose paths agree up to the first dot of the name are one
//! *sample*, and a section ends between samples. Each image is an input. Its [`sidecars`] are the
//! members with metadata about it, such as a caption. `--keep` names them by their extensions, or
//! names a field of their JSON. `cls` is the image's true label.

mod header;
mod members;
mod sidecars;

use std::collections::BTreeSet;

use dlc_image::FILE_BYTES_MAX;
use dlc_rows::Value;
use dlc_types::source::kept::{KeptColumn, KeptType};
use dlc_types::source::listing::{ByteRange, FilePart, PAGE_BYTES_MAX, RelativePath};
use dlc_types::source::selection::Selection;

use self::header::{BLOCK_BYTES, Header, MemberKind, read_header, read_padding};
pub use self::members::LOST_LABELS;
use self::members::{LABEL_EXTENSION, MemberError, Members};
use self::sidecars::{Member, has_several_dots, split_key, stem, strip_extension};
use super::columns::SEARCHED_BYTES;
use super::error::ShardError;
use super::reader::SectionReader;
use super::section::{
    Content, HELD_BYTES_MAX, KEPT_BYTES_MAX, Position, SECTION_BYTES, Sample, Section,
};
use super::text_list::JsonField;
use crate::content::ContentError;
use crate::image_files::{HEADER_BYTES, is_image_header};
use crate::source::Source;
use dlc_storage::Skip;
use dlc_storage::names::{has_data_extension, has_image_extension, is_ignored_name};

/// The members that `--keep` names usually occur in this many bytes at the start of an archive.
const SURVEY_BYTES: u64 = 256 << 10;
/// A scan of an archive remembers at most this many extensions, and this many members whose sample
/// has no image yet. Also, the scanned range may end between members such as `a.jpg` and `a.txt`
/// only if their WebDataset sample already has this many members.
const NAMES_MAX: usize = 64;
/// A WebDataset sample (consecutive tar members with the same base name) is left for the next read
/// if its first member has at least this size, and would end beyond the range being read.
const LARGE_MEMBER_BYTES: u64 = SECTION_BYTES / 4;

/// Thresholds at which a section ends. Reaching any one of them is enough. They are higher for
/// places where ending would separate related members.
struct Limits {
    images: usize,
    text_bytes: usize,
    bytes_over_budget: u64,
}

/// Once a section reaches one of these limits, it ends before the next WebDataset sample, so that
/// an image stays with its caption. All limits on images stay below the 10,000 inputs that a page
/// can hold.
const BETWEEN_SAMPLES: Limits =
    Limits { images: 9_000, text_bytes: PAGE_BYTES_MAX, bytes_over_budget: 0 };
/// The limits at which a section ends even within a WebDataset sample, between members with
/// different stems (paths without the last extension). A sample can be huge: `IMG.00001.jpg` to
/// `IMG.99999.jpg` form one sample, because they agree up to the first dot.
const BETWEEN_STEMS: Limits =
    Limits { images: 9_800, text_bytes: PAGE_BYTES_MAX * 3 / 2, bytes_over_budget: SECTION_BYTES };
/// The limits at which a section ends between any two members, even between an image and its
/// caption.
const ANYWHERE: Limits =
    Limits { images: 9_900, text_bytes: PAGE_BYTES_MAX * 2, bytes_over_budget: 2 * SECTION_BYTES };

/// Checks that each file extension that `--keep` names occurs near the start of the archive `file`.
/// Returns the selection of `source` unchanged.
pub(super) fn resolve(source: &Source, file: &FilePart) -> Result<Selection, ShardError> {
    let selection = &*source.selection;
    if selection.column.is_some() {
        return Err(ContentError::NoColumns.into());
    }
    let survey = |budget| {
        let start = Position { budget, ..Position::START };
        Scan { holds_images: false, ..Scan::open(source, file, start)? }.check_kept()
    };
    if !selection.kept.is_empty() {
        survey(SURVEY_BYTES).or_else(|_| survey(SEARCHED_BYTES))?;
    }
    Ok(selection.clone())
}

pub(super) fn read_section(
    source: &Source,
    file: &FilePart,
    start: Position,
) -> Result<Section, ShardError> {
    let mut scan = Scan::open(source, file, start)?;
    let end = scan.run();
    scan.skip_waiting();
    scan.section.is_compressed = scan.reader.is_compressed();
    scan.section.read_bytes = scan.reader.stored_offset();
    let members = std::mem::take(&mut scan.members);
    let is_damaged = end.is_err() || scan.section.damage.is_some();
    let may_replace_results = source.selection.run.is_some_and(|run| run.is_repeated);
    let push = |mut sample: Sample| {
        sample = extract_fields(sample, &mut scan.fields);
        // A failure to read must not replace a result (guarantee P20).
        if is_damaged && may_replace_results && may_be_incomplete(&sample) {
            let cause = "the damage of its archive may have cut off a part of this sample".into();
            sample = Sample::bare(Content::Malformed { name: sample.content.name(), cause });
        }
        scan.section.push(sample, file.path.0.len());
    };
    for unused_label in members.into_samples(&scan.kept, push) {
        scan.skip(&unused_label, &Skip::NotAnImage);
    }
    if !scan.section.samples.is_empty() {
        let kind_of =
            |field: Option<JsonField>| field.map_or(KeptType::Text, |field| field.column.kind);
        scan.section.kept_types = scan.fields.into_iter().map(kind_of).map(Some).collect();
    }
    scan.section.finish(start, end)
}

/// Replaces each kept JSON document of `sample` by its field, if its column is one of `fields`.
fn extract_fields(mut sample: Sample, fields: &mut [Option<JsonField>]) -> Sample {
    for (value, field) in sample.kept.iter_mut().zip(fields) {
        let (Value::Text(document), Some(field)) = (&*value, field) else { continue };
        match field.read(document) {
            Ok(found) => *value = found,
            Err(error) => {
                let cause = format!("its `{}` member {error}", field.extension);
                return Sample::bare(Content::Invalid { name: sample.content.name(), cause });
            }
        }
    }
    sample
}

/// Returns whether `sample` lacks a kept member, or has a member that ends in zeros, as in an
/// archive whose space was allocated before it was copied.
fn may_be_incomplete(sample: &Sample) -> bool {
    let Content::Member { image, .. } = &sample.content else { return false };
    let is_lost = |value: &Value| match value {
        Value::Text(text) => text.ends_with('\0'),
        other => *other == Value::Null,
    };
    image.as_ref().is_some_and(|image| image.ends_with(&[0; 16])) || sample.kept.iter().any(is_lost)
}

/// The state of a scan of the members in one section of an archive.
struct Scan<'a> {
    reader: SectionReader<'a>,
    file: &'a FilePart,
    /// The extensions of the kept members.
    kept: Vec<String>,
    /// For each kept column, the field of its members' JSON, if it is only that field.
    fields: Vec<Option<JsonField>>,
    start: Position,
    /// Whether the section keeps the bytes of its images in memory, and not only their locations.
    holds_images: bool,
    members: Members,
    sample: OpenSample,
    /// The section that is being built. Its samples are added from `members` after the scan.
    section: Section,
    image_bytes: u64,
    /// The bytes that the members will take in a page, without [`OpenSample::repeated_bytes`].
    text_bytes: usize,
    /// The extensions of the members that are not images, for error messages.
    extensions: BTreeSet<String>,
}

/// The sample whose members are being read.
#[derive(Default)]
struct OpenSample {
    number: usize,
    last_name: String,
    /// The number of the sample's tar members that were seen so far, not counting its first member.
    members: usize,
    images: usize,
    /// The size of the sidecars that all images of the sample may share.
    shared_bytes: usize,
    /// The names of the members that count as skipped, unless an image of the same sample follows.
    waiting: Vec<String>,
}

impl OpenSample {
    /// Returns the extra bytes that copying the shared sidecars to each further image takes.
    fn repeated_bytes(&self) -> usize {
        self.shared_bytes * self.images.saturating_sub(1)
    }
}

impl<'a> Scan<'a> {
    fn open(source: &'a Source, file: &'a FilePart, start: Position) -> Result<Self, ShardError> {
        let mut kept = Vec::new();
        let mut fields = Vec::new();
        for KeptColumn { name, .. } in &source.selection.kept {
            let field = JsonField::of_column(name);
            let extension = field.as_ref().map(|field| field.extension.as_str());
            kept.push(extension.unwrap_or(name.trim_start_matches('.')).into());
            fields.push(field);
        }
        Ok(Scan {
            reader: SectionReader::open(source, file, start)?,
            file,
            kept,
            fields,
            start,
            holds_images: true,
            members: Members::default(),
            sample: OpenSample::default(),
            section: Section::default(),
            image_bytes: 0,
            text_bytes: 0,
            extensions: BTreeSet::new(),
        })
    }

    /// Scans the range, and fails unless each member or field that `--keep` names occurs in it.
    fn check_kept(mut self) -> Result<(), ShardError> {
        let end = self.run();
        let is_missing = |(extension, field): &(&String, &Option<JsonField>)| {
            let mut members = self.members.sidecars.iter();
            !members.any(|Member { name, content, .. }| {
                let has_field =
                    |field: &JsonField| content.as_ref().is_ok_and(|text| field.is_in(text));
                strip_extension(name, extension).is_some() && field.as_ref().is_none_or(has_field)
            })
        };
        let Some((extension, field)) = self.kept.iter().zip(&self.fields).find(is_missing) else {
            return Ok(());
        };
        let name = field.as_ref().map_or(extension, |field| &field.column.name).clone();
        end?;
        if self.members.images.is_empty() {
            return Err(ContentError::NoRows.into());
        }
        Err(ContentError::MissingMember { name, found: Vec::from_iter(self.extensions) }.into())
    }

    /// Scans one range of the archive. Returns the offset of the next range, or `None` at the end
    /// of the archive.
    fn run(&mut self) -> Result<Option<u64>, ShardError> {
        loop {
            let offset = self.reader.offset;
            let Some(header) = read_header(&mut self.reader)? else {
                self.reader.offset = offset;
                let next = read_padding(&mut self.reader)?;
                // Zeros mark the end of an archive. If data follows them, members may have been
                // wiped.
                self.section.damage =
                    next.map(|end| ContentError::ZerosInTar(offset, end).to_string());
                return Ok(next);
            };
            let is_hidden =
                header.name.split('/').any(|part| part != ".." && is_ignored_name(part.as_ref()));
            // macOS puts `._a.txt` between `a.png` and `a.txt`, which must not split the sample.
            let member = (!is_hidden && header.kind != MemberKind::Structural).then_some(&header);
            if offset > self.start.offset && self.ends_before(offset, member) {
                return Ok(Some(offset));
            }
            let end = self.reader.offset + header.length;
            if member.is_some() {
                self.add_member(header)?;
            } else if header.kind != MemberKind::Structural {
                self.skip(&header.name, &Skip::Hidden);
            }
            self.reader.offset = end.next_multiple_of(BLOCK_BYTES);
        }
    }

    /// Decides whether the scanned section ends before the header at `offset`. `member` is `None`
    /// for an ignored header. Within a sample, this also counts the header and records if the
    /// sample is split.
    fn ends_before(&mut self, offset: u64, member: Option<&Header>) -> bool {
        let exceeds = |limits: Limits, offset: u64| {
            self.members.images.len() >= limits.images
                || self.text_bytes + self.sample.repeated_bytes() >= limits.text_bytes
                || offset - self.start.offset >= self.start.budget + limits.bytes_over_budget
        };
        let is_split = match member {
            Some(Header { name, length, .. }) if self.is_new_sample(name) => {
                let ahead = if *length >= LARGE_MEMBER_BYTES { *length } else { 0 };
                return exceeds(BETWEEN_SAMPLES, offset + ahead);
            }
            Some(Header { name, .. }) if stem(name) != stem(&self.sample.last_name) => {
                exceeds(BETWEEN_STEMS, offset)
            }
            // One huge member, such as a video, must not separate an image from its caption.
            _ if self.sample.members < NAMES_MAX => false,
            _ => exceeds(ANYWHERE, offset),
        };
        self.sample.members += 1;
        self.members.split_sample = is_split.then_some(self.sample.number);
        is_split
    }

    fn is_new_sample(&self, name: &str) -> bool {
        split_key(name).0 != split_key(&self.sample.last_name).0
    }

    fn add_member(&mut self, header: Header) -> Result<(), ShardError> {
        let Header { name, kind, length } = &header;
        if self.is_new_sample(name) {
            self.skip_waiting();
            self.text_bytes += self.sample.repeated_bytes();
            self.sample = OpenSample { number: self.sample.number + 1, ..OpenSample::default() };
        }
        self.sample.last_name.clone_from(name);
        if has_image_extension(name.as_ref()) {
            return self.add_image(header, Vec::new());
        }
        let is_kept = self.kept.iter().any(|kept| strip_extension(name, kept).is_some());
        let is_sidecar = is_kept || strip_extension(name, LABEL_EXTENSION).is_some();
        if is_sidecar {
            self.add_sidecar(&header)?;
        } else if *kind == MemberKind::Regular && !has_data_extension(name.as_ref()) {
            let start = self.reader.extend(Vec::new(), HEADER_BYTES.min(*length))?;
            if is_image_header(&start) {
                return self.add_image(header, start);
            }
        }
        if self.extensions.len() < NAMES_MAX {
            self.extensions.insert(split_key(name).1.to_lowercase());
        }
        // A sidecar may belong to an image elsewhere in the section, if the archive is unsorted.
        if !is_sidecar && self.sample.images == 0 {
            self.sample.waiting.push(header.name);
        }
        if self.sample.waiting.len() >= NAMES_MAX {
            self.skip_waiting();
        }
        Ok(())
    }

    /// Adds an image member, with its bytes if the section has room. `start` is what was already
    /// read of the image.
    fn add_image(&mut self, header: Header, start: Vec<u8>) -> Result<(), ShardError> {
        let Header { name, kind, length } = header;
        let range = ByteRange { offset: self.reader.offset - start.len() as u64, length };
        let has_room = length <= FILE_BYTES_MAX && self.image_bytes + length <= HELD_BYTES_MAX;
        let content = if kind == MemberKind::Indirect {
            MemberError::Indirect.into_content(&name)
        } else if length > FILE_BYTES_MAX && self.reader.is_compressed() {
            MemberError::ImageTooLarge(FILE_BYTES_MAX).into_content(&name)
        } else if has_room && self.holds_images {
            self.image_bytes += length;
            let image = Some(self.reader.extend(start, length)?);
            Content::Member { name: name.clone(), range, image }
        } else if self.reader.reaches(range.offset + length)? {
            Content::Member { name: name.clone(), range, image: None }
        } else {
            return Err(ContentError::Truncated.into());
        };
        // The archive's path is in both the input's name and its location.
        self.text_bytes += 2 * self.file.path.0.len() + name.len();
        self.sample.images += 1;
        self.sample.waiting.clear();
        self.members.images.push(Member { name, sample: self.sample.number, content });
        Ok(())
    }

    fn add_sidecar(&mut self, Header { name, kind, length }: &Header) -> Result<(), ShardError> {
        let content = match kind {
            MemberKind::Indirect => Err(MemberError::Indirect),
            _ if *length > KEPT_BYTES_MAX as u64 => Err(MemberError::SidecarTooLarge),
            _ => String::from_utf8(self.reader.extend(Vec::new(), *length)?)
                .map_err(|_| MemberError::NotText),
        };
        let bytes = content.as_ref().map_or(0, String::len);
        self.text_bytes += name.len() + bytes;
        // A sidecar such as `a.left.txt` is assumed to belong to one image, unlike `a.txt`.
        self.sample.shared_bytes += if has_several_dots(name) { 0 } else { bytes };
        let sample = self.sample.number;
        self.members.sidecars.push(Member { name: name.clone(), sample, content });
        Ok(())
    }

    fn skip_waiting(&mut self) {
        for name in std::mem::take(&mut self.sample.waiting) {
            self.skip(&name, &Skip::NotAnImage);
        }
    }

    fn skip(&mut self, name: &str, skip: &Skip) {
        let path = RelativePath([&self.file.path.0, &b"/"[..], name.as_bytes()].concat().into());
        skip.count(&path, &mut self.section.skipped);
    }
}
