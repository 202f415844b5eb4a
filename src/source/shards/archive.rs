//! Tar archives, as WebDataset reads them.
//!
//! Consecutive members whose paths agree up to the first dot of the name are one *sample*. Each
//! image in it is an input. The other members are what `--keep` can name by their extension, and
//! `cls` is the true label.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Seek as _, SeekFrom};
use std::path::Component;

use dlc_image::FILE_BYTES_MAX;
use dlc_protocol::listing::{ByteRange, FilePart, RelativePath};
use dlc_protocol::selection::Selection;
use dlc_table::Value;

use super::error::ShardError;
use super::piece::{
    Content, HELD_BYTES_MAX, KEPT_BYTES_MAX, NAME_BYTES_MAX, Name, PIECE_BYTES, Piece, Position,
    SAMPLE_INPUTS_MAX, Sample, truth,
};
use super::reader::PieceReader;
use crate::content::ContentError;
use crate::image_files::{HEADER_BYTES, is_image_header};
use crate::names::{has_data_extension, has_image_extension, is_ignored_name};
use crate::store::{Skip, Store};

const BLOCK_BYTES: u64 = 512;
/// More zeros than this at the end are not padding, but a download that has not finished.
const PADDING_BYTES_MAX: u64 = 1 << 20;
/// `--keep` must name members that occur in this many bytes at the start of the first archive.
const SURVEY_BYTES: u64 = 256 << 10;
const LABEL_EXTENSION: &str = "cls";

/// Checks that the first samples of `file` have the members that `selection` keeps.
pub(super) fn resolve(
    store: &dyn Store,
    file: &FilePart,
    selection: &Selection,
) -> Result<Selection, ShardError> {
    if selection.column.is_some() {
        return Err(ContentError::NoColumns.into());
    }
    if selection.kept.is_empty() {
        return Ok(selection.clone());
    }
    let scan = scan(store, file, selection, Position { budget: SURVEY_BYTES, ..Position::START })?;
    match selection.kept.iter().find(|kept| !scan.extensions.contains(&extension(&kept.name))) {
        Some(_) if scan.piece.samples.is_empty() => Err(ContentError::Truncated.into()),
        Some(kept) => {
            let found = scan.extensions.into_iter().collect();
            Err(ContentError::MissingMember { name: kept.name.clone(), found }.into())
        }
        None => Ok(selection.clone()),
    }
}

pub(super) fn read_piece(
    store: &dyn Store,
    file: &FilePart,
    selection: &Selection,
    start: Position,
) -> Result<Piece, ShardError> {
    Ok(scan(store, file, selection, start)?.piece)
}

fn extension(kept: &str) -> String {
    kept.trim_start_matches('.').to_lowercase()
}

fn scan<'a>(
    store: &dyn Store,
    file: &'a FilePart,
    selection: &Selection,
    start: Position,
) -> Result<Scan<'a>, ShardError> {
    let mut reader = PieceReader::new(store, file, start);
    let mut scan = Scan {
        file,
        kept: selection.kept.iter().map(|kept| extension(&kept.name)).collect(),
        start,
        end: start.offset,
        sample: OpenSample::default(),
        piece: Piece::default(),
        extensions: BTreeSet::new(),
    };
    let result = scan.run(&mut reader);
    reader.finish()?;
    scan.close_sample();
    match result {
        Ok(Stop::Full) => scan.piece.continue_at(start, scan.end),
        Ok(Stop::Zeros { end }) => {
            scan.piece.damage = Some(ContentError::ZerosInTar(scan.end, end).to_string());
            scan.piece.continue_at(start, end);
        }
        Ok(Stop::End) => {}
        Err(error) => scan.piece.damage = Some(error.to_string()),
    }
    Ok(scan)
}

/// Why a piece ends.
enum Stop {
    Full,
    /// The marker for the end is followed by more data, at this offset.
    Zeros {
        end: u64,
    },
    End,
}

struct Scan<'a> {
    file: &'a FilePart,
    /// The extensions to keep.
    kept: Vec<String>,
    start: Position,
    /// The offset after the last member that was consumed.
    end: u64,
    sample: OpenSample,
    piece: Piece,
    /// Those of the members that are no images.
    extensions: BTreeSet<String>,
}

#[derive(Default)]
struct OpenSample {
    stem: String,
    images: Vec<Content>,
    image_bytes: u64,
    /// The paths of the other members.
    others: Vec<String>,
    /// The contents of those that are needed, by extension.
    texts: BTreeMap<String, String>,
}

impl Scan<'_> {
    fn run(&mut self, reader: &mut PieceReader) -> Result<Stop, ContentError> {
        let mut archive = tar::Archive::new(&mut *reader);
        let size = self.file.stamp.bytes;
        let mut entries = archive.entries_with_seek().map_err(|_| self.damage())?;
        while let Some(mut entry) = entries.next().transpose().map_err(|_| self.damage())? {
            let name = member_name(&entry).ok_or_else(|| self.damage())?;
            if self.is_new_sample(&name) {
                self.close_sample();
                if self.piece.is_full() || self.end - self.start.offset >= self.start.budget {
                    return Ok(Stop::Full);
                }
                self.sample.stem = split_name(&name).0.into();
            }
            let offset = self.start.offset + entry.raw_file_position();
            let length = stored_bytes(&entry).ok_or_else(|| self.damage())?;
            if length > size.saturating_sub(offset) {
                return Err(ContentError::Truncated);
            }
            let range = ByteRange { offset, length };
            self.add_member(&mut entry, name, range).map_err(|_| self.damage())?;
            self.end = offset + length.next_multiple_of(BLOCK_BYTES);
        }
        self.read_padding(reader)
    }

    /// Checks that only zeros follow the last member, because a wiped header looks like the end.
    fn read_padding(&self, reader: &mut PieceReader) -> Result<Stop, ContentError> {
        let size = self.file.stamp.bytes;
        reader.seek(SeekFrom::Start(self.end - self.start.offset)).map_err(|_| self.damage())?;
        let mut block = Vec::new();
        for offset in (self.end..size).step_by(BLOCK_BYTES as usize) {
            block.clear();
            block = read_exactly(reader, BLOCK_BYTES.min(size - offset), block)
                .map_err(|_| ContentError::Truncated)?;
            match block.iter().all(|byte| *byte == 0) {
                true => {}
                false if offset == self.end => return Err(self.damage()),
                false => return Ok(Stop::Zeros { end: offset }),
            }
        }
        let is_complete =
            (BLOCK_BYTES..=PADDING_BYTES_MAX).contains(&size.saturating_sub(self.end));
        if is_complete { Ok(Stop::End) } else { Err(ContentError::Truncated) }
    }

    fn damage(&self) -> ContentError {
        match self.end {
            0 => ContentError::NotTar,
            end if self.file.stamp.bytes.saturating_sub(end) < 4 * BLOCK_BYTES => {
                ContentError::Truncated
            }
            end => ContentError::DamagedTar(end),
        }
    }

    /// A sample also ends when it is absurdly large, as that of `IMG.0001.jpg` to `IMG.9999.jpg`.
    fn is_new_sample(&self, name: &str) -> bool {
        let OpenSample { stem, images, others, .. } = &self.sample;
        split_name(name).0 != stem
            || images.len() + others.len() >= SAMPLE_INPUTS_MAX
            || self.end - self.start.offset >= self.start.budget + PIECE_BYTES
    }

    fn add_member(
        &mut self,
        entry: &mut tar::Entry<impl Read>,
        name: String,
        range: ByteRange,
    ) -> io::Result<()> {
        let kind = entry.header().entry_type();
        let is_regular = kind.is_file() || kind.is_contiguous();
        let suffix = split_name(&name).1.to_lowercase();
        if kind.is_dir() || kind.is_pax_global_extensions() {
            return Ok(());
        }
        if name.split('/').any(|part| part != ".." && is_ignored_name(part.as_ref())) {
            self.skip(&name, &Skip::Hidden);
        } else if has_image_extension(name.as_ref()) && !is_regular {
            let cause = "the member is a link or a sparse file: use `tar --dereference \
                         --hard-dereference`";
            let content = Content::Invalid { name: Name::Member(name), cause: cause.into() };
            self.sample.images.push(content);
        } else if has_image_extension(name.as_ref()) {
            self.add_image(entry, name, range, Vec::new())?;
        } else if is_regular && (suffix == LABEL_EXTENSION || self.kept.contains(&suffix)) {
            let text =
                read_exactly(entry, range.length.min(KEPT_BYTES_MAX as u64 + 1), Vec::new())?;
            self.sample.texts.insert(suffix, String::from_utf8_lossy(&text).into());
            self.sample.others.push(name);
        } else if is_regular && !has_data_extension(name.as_ref()) {
            match read_exactly(entry, range.length.min(HEADER_BYTES), Vec::new())? {
                header if is_image_header(&header) => self.add_image(entry, name, range, header)?,
                _ => self.sample.others.push(name),
            }
        } else {
            self.sample.others.push(name);
        }
        Ok(())
    }

    /// `start` is what was already read of the image.
    fn add_image(
        &mut self,
        entry: &mut impl Read,
        name: String,
        range: ByteRange,
        start: Vec<u8>,
    ) -> io::Result<()> {
        let held_bytes = self.piece.image_bytes + self.sample.image_bytes + range.length;
        let has_room = range.length <= FILE_BYTES_MAX && held_bytes <= HELD_BYTES_MAX;
        let image = has_room.then(|| read_exactly(entry, range.length, start)).transpose()?;
        self.sample.image_bytes += if has_room { range.length } else { 0 };
        self.sample.images.push(Content::Member { name, range, image });
        Ok(())
    }

    fn close_sample(&mut self) {
        let OpenSample { images, others, texts, .. } = std::mem::take(&mut self.sample);
        for name in &others {
            if self.extensions.len() < SAMPLE_INPUTS_MAX {
                self.extensions.insert(split_name(name).1.to_lowercase());
            }
            if images.is_empty() {
                self.skip(name, &Skip::NotAnImage);
            }
        }
        let value =
            |suffix| texts.get(suffix).map_or(Value::Null, |text| Value::Text(text.clone()));
        for content in images {
            let truth = texts.get(LABEL_EXTENSION).and_then(|text| truth(text));
            let kept = self.kept.iter().map(value).collect();
            self.piece.push(Sample { content, truth, kept }, self.file.path.0.len());
        }
    }

    fn skip(&mut self, name: &str, skip: &Skip) {
        let path = RelativePath([&self.file.path.0, &b"/"[..], name.as_bytes()].concat().into());
        skip.count(&path, &mut self.piece.skipped);
    }
}

/// Returns the path of a member, without `./`. It is only ever a name, and never opened.
fn member_name(entry: &tar::Entry<impl Read>) -> Option<String> {
    let path = entry.path().ok().filter(|path| path.as_os_str().len() <= NAME_BYTES_MAX)?;
    let parts = path
        .components()
        .filter(|component| !matches!(component, Component::CurDir | Component::RootDir));
    let parts = Vec::from_iter(parts.map(|part| part.as_os_str().as_encoded_bytes()));
    Some(RelativePath(parts.join(&b'/').into()).to_string())
}

/// Returns the number of bytes that follow the header of a member.
fn stored_bytes(entry: &tar::Entry<impl Read>) -> Option<u64> {
    match entry.header().entry_type().is_gnu_sparse() {
        true => entry.header().entry_size().ok(),
        false => Some(entry.size()),
    }
}

/// Splits a path at the first dot of its last name.
fn split_name(path: &str) -> (&str, &str) {
    let name = path.rfind('/').map_or(0, |slash| slash + 1);
    path[name..].find('.').map_or((path, ""), |dot| (&path[..name + dot], &path[name + dot + 1..]))
}

/// Extends `bytes` to `length`, with a single read if possible.
fn read_exactly(entry: &mut impl Read, length: u64, mut bytes: Vec<u8>) -> io::Result<Vec<u8>> {
    let known = bytes.len();
    bytes.resize(length as usize, 0);
    entry.read_exact(&mut bytes[known..])?;
    Ok(bytes)
}
