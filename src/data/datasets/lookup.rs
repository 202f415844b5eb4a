//! Finds the image of a row again, from the row's `file`.
//!
//! That column holds the input's key: a path, `ARCHIVE/MEMBER`, `SHARD#ROW`, or an entry. A key
//! that leads to no image, or to another version than the row has recorded, is reported as
//! `FileError::Changed`.

use std::collections::HashMap;
use std::path::{Component, Path};
use std::sync::Arc;

use dlc_image::convert::UNCONVERTED_BYTES_MAX;
use dlc_os::small_lru::SmallLru;
use dlc_types::row::RowImage;
use dlc_types::source::address::is_url;
use dlc_types::source::listing::{Cursor, FilePart, FileStamp, Locator, RelativePath};
use dlc_types::source::selection::{Format, Selection};

use crate::{Decompressors, Source, address, shards};
use dlc_storage::{FileError, Shares, SourceError};

/// The number of archives whose members are remembered.
const INDEXES_MAX: usize = 16;

/// Reads images by their names in the output's `file` column. A tar file has no index, so it is
/// scanned up to the wanted member, and the positions of the members are cached.
#[derive(Default)]
pub struct Lookup {
    indexes: SmallLru<ArchiveId, ArchiveIndex, INDEXES_MAX>,
    decompressors: Decompressors,
}

/// Identifies a version of an archive by the dataset's root and the archive's path, size and
/// revision.
type ArchiveId = (String, FilePart);

struct ArchiveIndex {
    members: HashMap<String, Locator>,
    /// Where to continue indexing the archive, or `None` if all members are indexed.
    rest: Option<Cursor>,
}

impl Lookup {
    /// Returns the encoded `image` of a row of the dataset at `root`. May block.
    ///
    /// # Errors
    /// The image is not below one of the `shares`, is gone or has changed, or cannot be read.
    pub fn read(
        &self,
        shares: &Shares,
        root: &str,
        selection: Arc<Selection>,
        image: &RowImage,
    ) -> Result<Vec<u8>, SourceError> {
        let open = || Source::open(shares, root, selection.clone());
        match (selection.format(), split_row(&image.file)) {
            (Format::Images, _) => {
                let source = open()?;
                let file = whole_file(&source, &image.file, image)?;
                source.store().read_whole(&file.path, UNCONVERTED_BYTES_MAX)
            }
            (Format::Tar, _) => {
                self.read_member(&open()?.resuming(&self.decompressors), root, image)
            }
            (Format::Parquet, Some((shard, row, element))) if selection.uploaded.is_none() => {
                let source = open()?;
                let file = whole_file(&source, shard, image)?;
                // The image's size (`bytes`) is unknown, and is not needed to read the row.
                source.read(&[Locator::Row { file, row, element, bytes: 0 }]).remove(0)
            }
            _ => {
                let address = resolve_entry(root, &selection, &image.file)?;
                // A table records no version of a URL.
                if !is_url(&address) {
                    check_version(image, shares.stamp_address(&address)?)?;
                }
                shares.read_address(&address)
            }
        }
    }

    fn read_member(
        &self,
        source: &Source,
        root: &str,
        image: &RowImage,
    ) -> Result<Vec<u8>, SourceError> {
        let key = image.file.as_str();
        let path = archive_of(key).ok_or(FileError::Changed)?;
        let archive = (root.into(), whole_file(source, path, image)?);
        let index = self.indexes.get_or_insert_with(archive, |(_, file)| ArchiveIndex {
            members: HashMap::new(),
            rest: Some(shards::first_cursor(file)),
        });
        let mut index = index.lock();
        while !index.members.contains_key(key)
            && let Some(cursor) = &index.rest
        {
            let listed = shards::list_shard(source, cursor, &[])?;
            if let Some(error) = listed.error {
                return Err(error);
            }
            let page = listed.page;
            if page.failure.is_some() {
                break;
            }
            index.rest = page.findings.next;
            let located =
                page.files.into_iter().filter_map(|file| Some((file.key, file.locator.ok()?)));
            index.members.extend(located);
        }
        let locator = index.members.get(key).cloned().ok_or(FileError::Changed)?;
        drop(index);
        source.read(&[locator]).remove(0)
    }
}

/// Returns the absolute path or the S3 address of a row's `file` in the dataset at `root`. Returns
/// `None` for a URL and for the member of a shard. May block.
///
/// # Errors
/// The row does not say where its file is, because the dataset has lists in several directories.
pub fn address_of_file(
    root: &str,
    selection: &Selection,
    file: &str,
) -> Result<Option<String>, FileError> {
    Ok(match (selection.format(), split_row(file)) {
        (Format::Images, _) => Some(Path::new(root).join(file).to_string_lossy().into()),
        (Format::Tar, _) => None,
        (Format::Parquet, Some(_)) if selection.uploaded.is_none() => None,
        _ => Some(resolve_entry(root, selection, file)?).filter(|address| !is_url(address)),
    })
}

/// Returns the absolute path or the S3 address of the shard that has a row's `file` as a member.
pub fn address_of_shard(root: &str, selection: &Selection, file: &str) -> Option<String> {
    let shard = match selection.format() {
        Format::Tar => archive_of(file)?,
        Format::Parquet if selection.uploaded.is_none() => split_row(file)?.0,
        _ => return None,
    };
    Some(Path::new(root).join(shard).to_string_lossy().into())
}

/// Returns the archive in `ARCHIVE/MEMBER`.
fn archive_of(key: &str) -> Option<&str> {
    let mut paths = key.match_indices('/').map(|(end, _)| &key[..end]);
    paths.find(|path| Format::of(path) == Format::Tar)
}

/// Splits `SHARD#ROW` or `SHARD#ROW.ELEMENT`.
fn split_row(key: &str) -> Option<(&str, u64, Option<u32>)> {
    let (shard, row) =
        key.rsplit_once('#').filter(|parts| Format::of(parts.0) == Format::Parquet)?;
    match row.split_once('.') {
        Some((row, element)) => Some((shard, row.parse().ok()?, Some(element.parse().ok()?))),
        None => Some((shard, row.parse().ok()?, None)),
    }
}

/// Converts `path` to a relative path. Fails if it could lead out of the root.
fn below(path: &str) -> Result<RelativePath, FileError> {
    let is_below =
        Path::new(path).components().all(|component| matches!(component, Component::Normal(_)));
    if is_below { Ok(RelativePath(path.as_bytes().into())) } else { Err(FileError::NotShared) }
}

/// Returns the file at `path`, which is `image` or its shard.
fn whole_file(source: &Source, path: &str, image: &RowImage) -> Result<FilePart, SourceError> {
    let path = below(path)?;
    let stamp = source.store().stamp(&path)?;
    check_version(image, stamp)?;
    Ok(FilePart::whole(path, stamp))
}

fn check_version(image: &RowImage, stamp: FileStamp) -> Result<(), FileError> {
    if image.has_version(&stamp) { Ok(()) } else { Err(FileError::Changed) }
}

/// Returns the address that an entry of a list names.
fn resolve_entry(root: &str, selection: &Selection, entry: &str) -> Result<String, FileError> {
    let root = root.trim_end_matches('/');
    // Only the list's directory matters, so its name is a placeholder.
    let address = address::resolve(&format!("{root}/list"), entry)?;
    // A relative path starts at its list's directory. If the lists may be in several directories,
    // the row does not say which directory applies.
    let has_subdirectories = selection.detected.is_some()
        || selection.glob.as_ref().is_some_and(|glob| glob.contains('/'));
    let is_relative = !entry.starts_with('/') && !entry.contains("://");
    if has_subdirectories && is_relative { Err(FileError::Changed) } else { Ok(address) }
}
