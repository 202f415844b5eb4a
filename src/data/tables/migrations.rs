//! The tables of earlier releases. [`dlc_types::migrations`] explains the names.
//!
//! A part stays as it is until its rows change. Only the first run over a table of release 0.1
//! rewrites its parts, whose indexes lack what a lookup needs.

use std::collections::VecDeque;

use dlc_types::Digest;
use dlc_types::encoding::stored::VERSION;
use dlc_types::model::precision::DefaultScale;
use dlc_types::parts::{Identity, IdentityKind, PartName, SourceColumns};
use dlc_types::row::Row;
use dlc_types::source::address::is_url;
use dlc_types::source::listing::{ListedFile, Locator};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use crate::error::WriteError;
use crate::orders::WriterOrders;
use crate::part::PartIndex;
use crate::part::index::{Lengths, Span, per_row};
use crate::settings::recipe::Recipe;
use crate::settings::{Settings, normalize};
use crate::table::destination::{Editor, PartRows};

/// The beginnings of the names that releases 0.2 to 0.4 may have left in a table.
pub(crate) const LEFTOVERS: [&str; 3] = ["_removed", "_damaged", "_notes-"];
/// The aspect under which releases 0.2 to 0.5 have recorded their decoder. It is no part of a
/// model.
pub const DECODER_ASPECT: &str = "decoder";

/// Returns the scale of a table that records none.
pub(crate) fn default_scale() -> DefaultScale {
    DefaultScale::Reduced
}

/// Returns whether an index of this `version` is read.
pub(crate) fn is_known_version(version: u8) -> bool {
    (1..=VERSION).contains(&version)
}

#[derive(Deserialize)]
pub(crate) struct PartIndexV1 {
    columns: SourceColumns,
    lengths: Lengths,
    declared_length: Option<u32>,
    /// The input of each row, and whether the row is an error.
    #[serde(deserialize_with = "per_row")]
    rows: Vec<(Identity, bool)>,
    #[serde(deserialize_with = "per_row")]
    truths: Vec<Option<String>>,
}

impl From<PartIndexV1> for PartIndex {
    fn from(old: PartIndexV1) -> PartIndex {
        let PartIndexV1 { columns, lengths, declared_length, rows, truths } = old;
        let span = |(first, is_error)| Span {
            first,
            rows: 1,
            is_error,
            refused_by: None,
            is_unread: false,
            is_update: false,
        };
        let spans = rows.into_iter().map(span).collect();
        let incomplete = PartIndex { is_incomplete: true, ..PartIndex::default() };
        PartIndex { columns, lengths, declared_length, spans, truths, ..incomplete }
    }
}

/// Converts the revisions of URLs in an `index` of this `version`. Up to version 4, they depend on
/// the signatures.
pub(crate) fn revise_urls(index: &mut PartIndex, version: u8) {
    if version > 4 {
        return;
    }
    let content_of_url = Identity::content_of_url();
    let mut position = 0;
    for Span { first, rows, .. } in &mut index.spans {
        if first.kind == IdentityKind::Entry && first.content == content_of_url {
            let truth = index.truths.get(position).and_then(Option::as_deref);
            *first = first.with_url_revision(truth);
        }
        position += *rows as usize;
    }
}

/// Rewrites the parts of release 0.1, the oldest first. Each rewrite is atomic, so the next writer
/// continues after a crash.
pub(crate) struct Upgrade {
    parts: VecDeque<PartName>,
    /// The next serial of a file. No run has the epoch 0, so the small serials are free.
    next_serial: u64,
}

impl Upgrade {
    pub(crate) fn new(editor: &Editor) -> Upgrade {
        let parts = || editor.destination.earlier_parts();
        let incomplete = parts().filter(|part| part.index.is_incomplete);
        let incomplete = VecDeque::from_iter(incomplete.map(|part| part.file.name));
        let mut next_serial = 1;
        if !incomplete.is_empty() {
            let inputs = parts().flat_map(|part| &part.index.spans).map(|span| span.first);
            let files = inputs.filter(|input| input.kind == IdentityKind::File);
            next_serial += files.map(|file| file.serial()).max().unwrap_or(0);
        }
        Upgrade { parts: incomplete, next_serial }
    }

    pub(crate) fn parts_left(&self) -> usize {
        self.parts.len()
    }

    /// Rewrites one part.
    pub(crate) fn step(&mut self, editor: &mut Editor) -> Result<(), WriteError> {
        let Some(&name) = self.parts.front() else { return Ok(()) };
        let mut rows = editor.read_rows(name)?;
        for row in &mut rows {
            row.identity = row.identity.map(|old| self.complete(old, row));
        }
        editor.rewrite(vec![PartRows { name, rows }], None)?;
        self.parts.pop_front();
        Ok(())
    }

    /// Adds to the `old` identity of `row` what release 0.1 has not recorded.
    fn complete(&mut self, old: Identity, row: &Row) -> Identity {
        match old.kind {
            IdentityKind::File => {
                self.next_serial += 1;
                old.with_serial(self.next_serial - 1)
            }
            IdentityKind::Entry => {
                let address = row.file.trim();
                let entry = ListedFile::new(row.file.clone(), Ok(Locator::Address(address.into())));
                let entry =
                    ListedFile { truth: row.truth.clone(), kept: row.kept.clone(), ..entry };
                let new = entry.entry_identity(address);
                if is_url(address) {
                    new.with_serial(old.serial())
                } else {
                    Identity { variant: new.variant, ..old }
                }
            }
            _ => old,
        }
    }
}

/// Deserializes the settings in a table lease or a manifest.
pub(crate) fn settings<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Settings, D::Error> {
    let mut settings = Value::deserialize(deserializer)?;
    if settings.get("tag").is_none() {
        complete_settings(&mut settings);
    }
    Settings::deserialize(settings).map_err(D::Error::custom)
}

/// Like [`settings`], for a manifest that may lack them.
pub(crate) fn optional_settings<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Settings>, D::Error> {
    Ok(settings(deserializer).ok())
}

/// Release 0.1 has recorded only the model, its digest and the options. The root was among these,
/// unless the dataset was a list.
fn complete_settings(settings: &mut Value) -> Option<()> {
    let digest = Digest::of(
        json!([settings.get("digest")?, settings.get("options")?]).to_string().as_bytes(),
    );
    let tag = u64::from_le_bytes(*digest.0.first_chunk()?);
    let root = settings["options"].as_object_mut()?.remove("root");
    let mut added = json!({
        "identity": {},
        "earlier_models": [],
        "tag": format!("{tag:016x}"),
        "dataset": "",
        "append": false,
        "has_several_datasets": false,
        "roots": Vec::from_iter(root),
        "root_index": 0,
    });
    settings.as_object_mut()?.append(added.as_object_mut()?);
    Some(())
}

/// If `settings` are of release 0.1, takes what they lack from a run with this `recipe`, as far as
/// that release would have accepted the run.
pub(crate) fn adopt_run(settings: &mut Settings, recipe: &Recipe, orders: &WriterOrders) {
    if !settings.dataset.is_empty() {
        return;
    }
    let (root, dataset) = normalize(orders);
    settings.dataset = match settings.roots.first() {
        Some(recorded) if *recorded != root => recorded.clone(),
        _ => dataset,
    };
    if settings.roots.is_empty() {
        settings.roots.push(root);
    }
    let digests = [Some(orders.spec.model.digest), orders.parts.files_digest];
    if digests.iter().flatten().any(|digest| digest.to_string() == settings.recipe.digest) {
        settings.recipe.identity.clone_from(&recipe.identity);
    }
}
