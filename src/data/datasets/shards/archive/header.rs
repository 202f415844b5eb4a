//! Reads what precedes the content of a member in a tar archive, or follows the last member.

use std::io::{self, Read, Seek};
use std::path::Component;

use dlc_types::source::listing::RelativePath;

use crate::content::ContentError;
use crate::shards::decompression::REWIND_BYTES;
use crate::shards::error::ShardError;
use crate::shards::reader::SectionReader;
use crate::shards::section::{NAME_BYTES_MAX, SECTION_BYTES};

pub(super) const BLOCK_BYTES: u64 = 512;
/// The limit for a header with its long names, PAX records and sparse maps.
const HEADER_BYTES_MAX: u64 = REWIND_BYTES as u64;
/// More zeros than this at the end are not padding, but a download that has not finished.
const PADDING_BYTES_MAX: u64 = 1 << 20;
/// The maximum size of a member, which only serves to keep offsets from overflowing.
const MEMBER_BYTES_MAX: u64 = 1 << 60;

/// The parsed header of a tar member.
pub(super) struct Header {
    /// The member's path, without `./`. It is only ever a name, and never opened.
    pub(super) name: String,
    pub(super) kind: MemberKind,
    /// The size of the member's data in the archive in bytes, without the padding to a full block.
    pub(super) length: u64,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum MemberKind {
    Regular,
    /// A directory, or a record about the archive.
    Structural,
    /// A link, a sparse file or a device. The bytes that follow are not its content.
    Indirect,
}

/// Reads the next member's header. Returns `None` at a block of zeros, or at the end of the file.
pub(super) fn read_header(reader: &mut SectionReader) -> Result<Option<Header>, ShardError> {
    if reader.offset == 0 && is_volume_label(reader.peek()?) {
        reader.offset = BLOCK_BYTES;
    }
    let start = reader.offset;
    let error = match parse(reader.take(HEADER_BYTES_MAX)).map_err(io::Error::downcast) {
        Ok(header) => return Ok(header),
        // The downcast has succeeded, so the error is from `reader` and not from the tar parser.
        Err(Ok(failure)) => return Err(failure),
        Err(_) if reader.offset - start == HEADER_BYTES_MAX => ContentError::DamagedTar(start),
        Err(_) if start == 0 => ContentError::NotTar,
        Err(_) if reader.peek()?.is_empty() => ContentError::Truncated,
        Err(_) => ContentError::DamagedTar(start),
    };
    Err(error.into())
}

/// Returns whether `bytes` begin with the header that `tar --label` writes. That header has no
/// size, so the `tar` crate rejects it.
fn is_volume_label(bytes: &[u8]) -> bool {
    let header = bytes.get(..BLOCK_BYTES as usize).map(tar::Header::from_byte_slice);
    header.is_some_and(|header| {
        header.entry_type().as_byte() == b'V' && header.as_old().size == [0; 12]
    })
}

fn parse(bytes: impl Read + Seek) -> io::Result<Option<Header>> {
    let mut archive = tar::Archive::new(bytes);
    // Without seeking, the library clears a buffer of 32 KiB for each header.
    let Some(mut entry) = archive.entries_with_seek()?.next().transpose()? else { return Ok(None) };
    let kind = entry.header().entry_type();
    let length = if kind.is_gnu_sparse() { entry.header().entry_size()? } else { entry.size() };
    let kind = if kind.is_dir() || kind.is_pax_global_extensions() {
        MemberKind::Structural
    } else if (kind.is_file() || kind.is_contiguous()) && !is_pax_sparse(&mut entry)? {
        MemberKind::Regular
    } else {
        MemberKind::Indirect
    };
    let path = entry.path()?;
    if path.as_os_str().len() > NAME_BYTES_MAX || length > MEMBER_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let parts = path
        .components()
        .filter(|component| !matches!(component, Component::CurDir | Component::RootDir));
    let parts = Vec::from_iter(parts.map(|part| part.as_os_str().as_encoded_bytes()));
    Ok(Some(Header { name: RelativePath(parts.join(&b'/').into()).to_string(), kind, length }))
}

fn is_pax_sparse(entry: &mut tar::Entry<impl Read>) -> io::Result<bool> {
    let mut records = entry.pax_extensions()?.into_iter().flatten().flatten();
    Ok(records.any(|record| record.key_bytes().starts_with(b"GNU.sparse.")))
}

/// Reads the zeros that seem to end the archive, because a header that was overwritten with zeros
/// looks the same. Returns `None` if the archive really ends, or else the offset of the block in
/// which data resumes. Reading to the end also verifies the checksum of a gzip file.
pub(super) fn read_padding(reader: &mut SectionReader) -> Result<Option<u64>, ShardError> {
    let start = reader.offset;
    while reader.offset - start <= SECTION_BYTES {
        let bytes = reader.peek()?;
        let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
        let has_data = zeros < bytes.len();
        reader.offset += zeros as u64;
        // A valid end has at least one block of zeros. `zeros == 0` without data means the end of
        // the file.
        match reader.offset - start {
            BLOCK_BYTES..=SECTION_BYTES if has_data => {
                return Ok(Some(reader.offset - reader.offset % BLOCK_BYTES));
            }
            _ if has_data => break,
            BLOCK_BYTES..=PADDING_BYTES_MAX if zeros == 0 => return Ok(None),
            _ if zeros == 0 => break,
            _ => {}
        }
    }
    Err(ContentError::Truncated.into())
}
