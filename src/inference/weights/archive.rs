//! Finds the records of the zip archive that `torch.save` writes.
//!
//! PyTorch puts all members into one directory of any name, and calls them records. It never
//! compresses them, so nothing is decompressed here. PyTorch reads archives with miniz, and an
//! archive in which miniz could find other bytes than we do is [`Unsupported`]. Like PyTorch, we
//! ignore the checksums, which `torch.save` can be told to omit.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use rawzip::{CompressionMethod, FileReader, ZipArchive, ZipFileHeaderRecord};

use crate::error::{Bomb, Unsupported, WeightsError};

const MEMBERS_MAX: u64 = 100_000;
/// The most bytes of the central directory, which bounds the memory for the members' names.
const DIRECTORY_BYTES_MAX: u64 = 16 << 20;
/// The size of the end of central directory record, without a comment.
const END_BYTES: u64 = 22;
/// The flags of encrypted and of patched members.
const UNREADABLE_FLAGS: u16 = 0x61;
/// The attribute of a directory in MS-DOS. miniz reads no data from such a member.
const DIRECTORY_ATTRIBUTE: u32 = 0x10;

/// An archive whose records are uncompressed, do not overlap, and lie within the file.
pub(crate) struct Archive {
    file: File,
    /// The bytes of each record in the file, by the record's name without the common directory.
    records: BTreeMap<Vec<u8>, Range<u64>>,
}

struct Member {
    name: Vec<u8>,
    header_offset: u64,
    data: Range<u64>,
    /// Whether the member is an uncompressed and unencrypted file.
    is_plain: bool,
}

impl Archive {
    /// Reads the archive's directory.
    pub(crate) fn open(file: File) -> Result<Archive, WeightsError> {
        let mut buffer = vec![0; rawzip::RECOMMENDED_BUFFER_SIZE];
        let zip = ZipArchive::from_file(file.try_clone()?, &mut buffer).map_err(zip_error)?;
        let members = list_members(&zip, &mut buffer)?;
        check_overlap(&members, zip.directory_offset())?;
        if !has_one_directory(&file, &zip)? || members.first().is_none_or(Member::is_displaced) {
            return Err(Unsupported::Archive("data outside its members").into());
        }
        Ok(Archive { file, records: name_records(members)? })
    }

    /// Returns where the record `name` is in the file.
    pub(crate) fn locate(&self, name: &str) -> Option<Range<u64>> {
        self.records.get(name.as_bytes()).cloned()
    }

    /// Reads the record `name` if it exists, but no more than its first `bytes_max` bytes.
    pub(crate) fn read(&self, name: &str, bytes_max: u64) -> Result<Option<Vec<u8>>, WeightsError> {
        let Some(range) = self.locate(name) else { return Ok(None) };
        let mut bytes = vec![0; (range.end - range.start).min(bytes_max) as usize];
        self.file.read_exact_at(&mut bytes, range.start)?;
        Ok(Some(bytes))
    }
}

impl Member {
    fn new(
        zip: &ZipArchive<FileReader>,
        header: &ZipFileHeaderRecord,
    ) -> Result<Member, WeightsError> {
        let entry = zip.get_entry(header.wayfinder()).map_err(zip_error)?;
        let (start, end) = entry.compressed_data_range();
        let expanded_bytes = header.uncompressed_size_hint();
        let is_plain = header.compression_method() == CompressionMethod::STORE
            && header.flags().bits() & UNREADABLE_FLAGS == 0
            && header.external_attributes() & DIRECTORY_ATTRIBUTE == 0;
        if is_plain && expanded_bytes != end - start {
            return Err(WeightsError::Damaged);
        }
        let name = header.file_path().as_ref().to_vec();
        let header_offset = header.local_header_offset();
        Ok(Member { name, header_offset, data: start..end, is_plain })
    }

    /// Tells whether the file has something before this member.
    fn is_displaced(&self) -> bool {
        self.header_offset != 0
    }
}

fn list_members(
    zip: &ZipArchive<FileReader>,
    buffer: &mut [u8],
) -> Result<Vec<Member>, WeightsError> {
    let directory_bytes = zip.eocd_offset().saturating_sub(zip.directory_offset());
    if zip.entries_hint() > MEMBERS_MAX || directory_bytes > DIRECTORY_BYTES_MAX {
        return Err(Bomb::Members.into());
    }
    let mut members = Vec::new();
    let mut headers = zip.entries(buffer);
    while let Some(header) = headers.next_entry().map_err(zip_error)? {
        if members.len() as u64 == zip.entries_hint() {
            return Err(WeightsError::Damaged);
        }
        members.push(Member::new(zip, &header)?);
    }
    if members.len() as u64 != zip.entries_hint() {
        return Err(WeightsError::Damaged);
    }
    Ok(members)
}

fn check_overlap(members: &[Member], directory_offset: u64) -> Result<(), WeightsError> {
    let mut extents: Vec<Range<u64>> =
        members.iter().map(|member| member.header_offset..member.data.end).collect();
    extents.sort_unstable_by_key(|extent| extent.start);
    let mut covered = 0;
    for extent in extents {
        if extent.start < covered || extent.end > directory_offset {
            return Err(WeightsError::Damaged);
        }
        covered = extent.end;
    }
    Ok(())
}

/// Tells whether miniz finds the same central directory as `zip`.
///
/// PyTorch ends each archive with both a zip64 record and a classic record. rawzip falls back to
/// the classic record if it finds the zip64 record implausible, and miniz may judge differently.
/// See sections 4.3.14 and 4.3.15 of PKWARE's APPNOTE for the layouts.
fn has_one_directory(file: &File, zip: &ZipArchive<FileReader>) -> Result<bool, WeightsError> {
    if zip.eocd_offset() + END_BYTES != file.metadata()?.len() {
        return Ok(false);
    }
    let mut locator = [0; 20];
    let mut record = [0; 56];
    let Some(locator_offset) = zip.eocd_offset().checked_sub(20) else { return Ok(false) };
    file.read_exact_at(&mut locator, locator_offset)?;
    if !locator.starts_with(b"PK\x06\x07") {
        return Ok(true);
    }
    let Some(record_offset) = locator_offset.checked_sub(56) else { return Ok(false) };
    file.read_exact_at(&mut record, record_offset)?;
    Ok(locator[8..16] == record_offset.to_le_bytes()
        && record.starts_with(b"PK\x06\x06")
        && record[32..40] == zip.entries_hint().to_le_bytes()
        && record[48..56] == zip.directory_offset().to_le_bytes())
}

/// Removes the directory of the first member from all names, as PyTorch does.
fn name_records(members: Vec<Member>) -> Result<BTreeMap<Vec<u8>, Range<u64>>, Unsupported> {
    let first_name = members.first().map_or(&[][..], |member| &member.name);
    let Some(slash) = first_name.iter().position(|&byte| byte == b'/') else {
        return Err(Unsupported::Archive("no common directory"));
    };
    let directory = first_name[..=slash].to_vec();
    let mut records = BTreeMap::new();
    for member in members {
        if !member.is_plain {
            return Err(Unsupported::Archive("a member that is not an uncompressed file"));
        }
        let Some(name) = member.name.strip_prefix(directory.as_slice()) else {
            return Err(Unsupported::Archive("no common directory"));
        };
        // miniz ignores case, and C ends a name at a zero byte.
        let is_ambiguous = name.iter().any(u8::is_ascii_uppercase) || member.name.contains(&0);
        if is_ambiguous || records.insert(name.to_vec(), member.data).is_some() {
            return Err(Unsupported::Archive("ambiguous names"));
        }
    }
    Ok(records)
}

fn zip_error(error: rawzip::Error) -> WeightsError {
    use std::io::ErrorKind::{InvalidInput, UnexpectedEof};
    match error.into_kind() {
        // Those two kinds come from offsets beyond the end of the file.
        rawzip::ErrorKind::IO(cause) if !matches!(cause.kind(), InvalidInput | UnexpectedEof) => {
            WeightsError::Io(cause)
        }
        _ => WeightsError::Damaged,
    }
}
