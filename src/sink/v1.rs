//! Tables of release 0.1. The first run over one rewrites its parts with the current index.

use std::collections::BTreeMap;

use dlc_protocol::address::is_url;
use dlc_protocol::listing::{ListedFile, Locator};
use dlc_protocol::parts::{Identity, IdentityKind, SettingsTag, SourceColumns};
use dlc_protocol::results::Row;
use dlc_protocol::stored::decode_version;
use dlc_protocol::types::Digest;
use serde::Deserialize;
use serde_json::json;

use crate::index::{Lengths, PartIndex, Span};
use crate::recipe::Recipe;
use crate::table::Part;

pub(crate) const MAGIC: [u8; 8] = *b"dlcpart1";

/// Release 0.1 never removed the row of a vanished input.
pub(crate) fn appends() -> bool {
    true
}

pub(crate) fn tag(recipe: &Recipe) -> SettingsTag {
    let digest = Digest::of(json!([recipe.digest, recipe.options]).to_string().as_bytes());
    SettingsTag(u64::from_le_bytes(std::array::from_fn(|index| digest.0[index])))
}

/// Release 0.1 had the root of the dataset among the options, unless that was a list.
pub(crate) fn take_root(recipe: &mut Recipe) -> Option<String> {
    Some(recipe.options.remove("root")?.as_str()?.into())
}

#[derive(Deserialize)]
struct Index {
    columns: SourceColumns,
    lengths: Lengths,
    declared_length: Option<u32>,
    /// Each with whether it is an error.
    rows: Vec<(Identity, bool)>,
    truths: Vec<Option<String>>,
}

/// Decodes enough of an index to read the rows of its part.
pub(crate) fn decode_index(bytes: &[u8]) -> Option<PartIndex> {
    let Index { columns, lengths, declared_length, rows, truths } =
        decode_version(1, bytes).ok()?;
    let spans =
        rows.into_iter().map(|(first, is_error)| Span { first, rows: 1, is_error }).collect();
    let legacy = PartIndex { is_legacy: true, ..PartIndex::default() };
    Some(PartIndex { columns, lengths, declared_length, spans, truths, ..legacy })
}

/// Adds to the identities of old rows what release 0.1 did not record.
#[derive(Default)]
pub(crate) struct Upgrade {
    /// The serial of each file. An interrupted run may have left two rows, which must share it.
    serials: BTreeMap<[u64; 2], u64>,
    /// The number of parts whose files are in `serials`.
    known_parts: usize,
}

impl Upgrade {
    /// `older` are the parts before that of `rows`, which this or an earlier writer has upgraded.
    pub(crate) fn apply(&mut self, older: &[Part], rows: &mut [Row]) {
        let spans = older[self.known_parts..].iter().flat_map(|part| &part.index.spans);
        let files = spans.map(|span| span.first).filter(|first| first.kind == IdentityKind::File);
        self.serials.extend(files.map(|file| (file.key, file.serial())));
        self.known_parts = older.len();
        // No run has the epoch 0, so these small serials are free.
        let mut next = self.serials.values().max().map_or(1, |serial| serial + 1);
        for row in rows {
            complete_entry(row);
            if let Some(file) = row.identity.as_mut().filter(|file| file.kind == IdentityKind::File)
            {
                *file = file.with_serial(*self.serials.entry(file.key).or_insert(next));
                next += 1;
            }
        }
    }
}

/// Derives the variant of an entry from its row, and for a URL also the key without the signature.
pub(crate) fn complete_entry(row: &mut Row) {
    let is_old_entry = |old: &Identity| old.kind == IdentityKind::Entry && old.variant == 0;
    let Some(old) = row.identity.filter(is_old_entry) else { return };
    let address = row.file.trim();
    let entry = ListedFile::new(row.file.clone(), Ok(Locator::Address(address.into())));
    let entry = ListedFile { truth: row.truth.clone(), kept: row.kept.clone(), ..entry };
    let new = entry.entry_identity(address);
    row.identity = Some(match is_url(address) {
        true => new.with_serial(old.serial()),
        false => Identity { variant: new.variant, ..old },
    });
}
