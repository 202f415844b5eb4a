//! Turns a [section](crate::shards::section) into a page.
//!
//! Each input gets a key and a locator. If the job has `--out DIR/`, the input also gets an
//! identity.

use dlc_rows::Record;
use dlc_types::parts::{Identity, IdentityKind};
use dlc_types::source::listing::{
    ByteRange, Cursor, FilePart, Findings, ListedFile, ListedPage, Locator,
};

use super::ShardCursor;
use super::section::{Content, Name, Position, Sample, Section};
use crate::address;
use crate::source::Source;
use dlc_storage::{Skip, SourceError};

/// The listed inputs of one section, with the images that were read while listing them.
#[derive(Debug)]
pub struct ShardPage {
    /// The page to send to the coordinator.
    pub page: ListedPage,
    /// The encoded images of some or all of the listed inputs.
    pub images: Vec<(Locator, Vec<u8>)>,
    /// Why the shard could not be read, if it could not. Damaged content gets error rows in `page`
    /// instead.
    pub error: Option<SourceError>,
}

impl ShardPage {
    pub(super) fn new(
        source: &Source,
        file: &FilePart,
        start: Position,
        section: Section,
    ) -> ShardPage {
        let shard = file.path.to_string();
        let path = source.store().path().join(&shard).to_string_lossy().into_owned();
        let mut images = Vec::new();
        let has_identities = source.selection.run.is_some();
        // The error rows of a damaged shard get this identity. It says that the shard could not be
        // examined, so that a repeated run keeps the rows that earlier runs computed from it.
        let unread_identity =
            has_identities.then(|| Identity::new(IdentityKind::Unread, &file.path.0));
        let member = |range: ByteRange| {
            if section.is_compressed {
                Locator::Compressed { file: file.clone(), range }
            } else {
                Locator::Bytes(file.part(range.offset, range.length))
            }
        };
        let mut files = Vec::with_capacity(section.samples.len());
        for Sample { content, truth, kept } in section.samples {
            let identity = unread_identity.filter(|_| matches!(content, Content::Malformed { .. }));
            let key = match content.name() {
                Name::Member(name) => format!("{shard}/{name}"),
                Name::Row(row) => format!("{shard}#{row}"),
                Name::Element(row, element) => format!("{shard}#{row}.{element}"),
                Name::Address(address) => address,
            };
            let locator = locate(file, &path, content, member).map(|(locator, image)| {
                images.extend(image.map(|image| (locator.clone(), image)));
                locator
            });
            let kept = (!kept.is_empty()).then(|| Record::encode_values(&kept));
            files.push(ListedFile { truth, kept, identity, ..ListedFile::new(key, locator) });
        }
        if has_identities {
            let is_end = section.next.is_none() && section.damage.is_none();
            identify(&mut files, file, start, is_end);
        }
        let has_inputs = start != Position::START || !files.is_empty();
        let is_unreadable = !has_inputs && section.next.is_none() && section.damage.is_some();
        let is_empty = start.records == 0 && files.is_empty() && section.next.is_none();
        if let Some(cause) = section.damage {
            let loss = if has_inputs { "some inputs of this file" } else { "this file" };
            let locator = Err(format!("cannot read {loss}: {cause}"));
            files.push(ListedFile { identity: unread_identity, ..ListedFile::new(shard, locator) });
        } else if is_empty && source.selection.is_pruning() {
            // A failed copy or a full disk leaves an empty list, or an archive of zeros.
            let identity = Some(Identity::new(IdentityKind::EmptyDirectory, &file.path.0));
            let locator = Err(Skip::NoImages.to_string());
            files.push(ListedFile { identity, ..ListedFile::new(shard, locator) });
        }
        // The error row for damage counts as a record too. That leaves a gap in the record numbers
        // that have results, which makes a repeated run read the shard again.
        let records = start.records + files.len() as u64;
        let next = section
            .next
            .map(|position| Position { records: records.max(position.records), ..position });
        let next = next.map(|position| Cursor {
            read_bytes: section.read_bytes,
            ..ShardCursor { file: file.clone(), position }.into()
        });
        let findings =
            Findings { next, is_unreadable, skipped: section.skipped, ..Findings::default() };
        let page =
            ListedPage { files, findings, has_images: !images.is_empty(), ..ListedPage::default() };
        ShardPage { page, images, error: None }
    }
}

/// Sets the identities of the `inputs` of `shard` from `start` on. A repeated run finds an input's
/// earlier row by its identity.
fn identify(inputs: &mut [ListedFile], shard: &FilePart, start: Position, is_last_section: bool) {
    let whole = Identity::of_shard(&shard.path.0, shard.stamp);
    let end = start.records + inputs.len() as u64;
    for (position, input) in (start.records..).zip(inputs) {
        input.identity = Some(match &input.locator {
            Ok(Locator::Address(address)) => input.entry_identity(address),
            Ok(_) if is_last_section && position + 1 == end => {
                whole.member(IdentityKind::LastMember, position)
            }
            Ok(_) => whole.member(IdentityKind::Member, position),
            Err(_) => input.identity.unwrap_or(Identity { kind: IdentityKind::Invalid, ..whole }),
        });
    }
}

/// Returns where an input of the shard `file` is, and its image if that was read. `path` is the
/// absolute path or the address of `file`. `member` turns a tar member's byte range into a locator.
fn locate(
    file: &FilePart,
    path: &str,
    content: Content,
    member: impl Fn(ByteRange) -> Locator,
) -> Result<(Locator, Option<Vec<u8>>), String> {
    match content {
        Content::Member { range, image, .. } => Ok((member(range), image)),
        Content::Row { row, element, image } => {
            let bytes = image.len() as u64;
            Ok((Locator::Row { file: file.clone(), row, element, bytes }, Some(image)))
        }
        Content::Address(entry) => match address::resolve(path, &entry) {
            Ok(address) => Ok((Locator::Address(address.into()), None)),
            Err(error) => Err(error.to_string()),
        },
        Content::Invalid { cause, .. } | Content::Malformed { cause, .. } => Err(cause),
    }
}
