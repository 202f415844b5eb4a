//! The layouts in which earlier releases have stored the types of this crate, and their
//! conversions.
//!
//! A name ends with the last version that had the layout, and version N is that of release 0.N.
//! Bincode writes the fields of a struct one after another, so a type here may also stand for a
//! field together with a neighbor that is gone. See `src/FORMATS.md`.

use std::ops::Range;
use std::sync::Arc;

use serde::Deserialize;

use crate::Digest;
use crate::encode;
use crate::encoding::stored::{Stored, since};
use crate::job::{IdempotencyKey, JobSpec, OutputSpec, SinkSpec, SourceSpec};
use crate::metrics::accuracy::ClassSample;
use crate::model::precision::DefaultScale;
use crate::model::{FileRef, ModelIdentity, ModelKey};
use crate::outcome::{Outcome, RowBytes};
use crate::parts::{
    Identity, MissingParts, Opened, PartsSpec, SettingsTag, SourceColumns, TableChange,
};
use crate::source::kept::Extent;
use crate::source::listing::ListedFile;
use crate::source::omissions::{Group, Tally};
use crate::source::selection::{Format, has_shards};

/// The dataset that stands for the images of an *ephemeral* job of release 0.1, whose client has
/// supplied them. Such a job has taken an id, so its log entries cannot be skipped.
pub const EPHEMERAL_DATASET: &str = "/dev/null/ephemeral";

/// A [`JobSpec`], when a client could be the source and the sink.
#[derive(Deserialize)]
pub struct JobSpecV1 {
    dataset: String,
    source: SourceSpecV1,
    column: Option<String>,
    uploaded: Option<FileRef>,
    model: ModelKey,
    output: OutputSpec,
    sink: SinkSpecV1,
    batch_size: Option<u32>,
    weight: u32,
    idempotency_key: Option<IdempotencyKey>,
}

#[derive(Deserialize)]
enum SourceSpecV1 {
    Sdfs,
    Share,
    Client { _expected: u32 },
}

#[derive(Deserialize)]
enum SinkSpecV1 {
    Sdfs,
    Client,
    Parts(Box<PartsSpec>),
}

impl From<JobSpecV1> for JobSpec {
    fn from(old: JobSpecV1) -> JobSpec {
        let has_columns = old.column.is_some() || !old.output.kept.is_empty();
        let (dataset, source) = match old.source {
            SourceSpecV1::Sdfs => (old.dataset, SourceSpec::Sdfs),
            // Columns of a directory were refused, so this job must not take an id now.
            SourceSpecV1::Share if has_columns && !has_shards(&old.dataset) => {
                (old.dataset, SourceSpec::Sdfs)
            }
            SourceSpecV1::Share => (old.dataset, SourceSpec::Share),
            SourceSpecV1::Client { .. } => (EPHEMERAL_DATASET.into(), SourceSpec::Share),
        };
        let sink = match old.sink {
            SinkSpecV1::Sdfs | SinkSpecV1::Client => SinkSpec::Sdfs,
            SinkSpecV1::Parts(parts) => SinkSpec::Parts(parts),
        };
        JobSpec {
            source,
            sink,
            column: old.column,
            uploaded: old.uploaded,
            output: old.output,
            batch_size: old.batch_size,
            weight: old.weight,
            idempotency_key: old.idempotency_key,
            is_migrated: true,
            ..JobSpec::new(old.model, &dataset)
        }
    }
}

/// Takes no bytes, and sets [`JobSpec::is_migrated`].
#[derive(Deserialize)]
pub(crate) struct IsMigratedV2;

impl From<IsMigratedV2> for bool {
    fn from(_: IsMigratedV2) -> bool {
        true
    }
}

/// Takes no bytes. Large JPEG files were decoded at a reduced scale.
#[derive(Deserialize)]
pub(crate) struct DefaultScaleV5;

impl From<DefaultScaleV5> for DefaultScale {
    fn from(_: DefaultScaleV5) -> DefaultScale {
        DefaultScale::Reduced
    }
}

/// Only whether the model knew any true label.
#[derive(Deserialize)]
pub(crate) struct ClassSampleV1(bool);

impl From<ClassSampleV1> for ClassSample {
    fn from(ClassSampleV1(has_known_label): ClassSampleV1) -> ClassSample {
        let mut sample = ClassSample::default();
        sample.add("", has_known_label);
        sample
    }
}

/// The count of 16-bit images that use at most 12 bits, which was the only kind of warning.
#[derive(Deserialize)]
pub struct WarningsV1 {
    count: u64,
    example: Option<String>,
}

impl From<WarningsV1> for Tally {
    fn from(WarningsV1 { count, example }: WarningsV1) -> Tally {
        let cause = "a 16-bit image uses at most 12 bits, so the model sees it as nearly black: \
                     scale its values to the full range";
        let mut tally = Tally::default();
        if count > 0 {
            tally.add_group(Group {
                cause: cause.into(),
                count,
                example: example.unwrap_or_default(),
            });
        }
        tally
    }
}

/// An [`Outcome`], when the same type was also a worker's report.
#[derive(Deserialize)]
#[expect(missing_docs, reason = "the conversion below says what each variant means now")]
pub enum OutcomeV4 {
    Row(RowBytes),
    Error(String),
    Unavailable(String),
    Postponed(String),
    Retained,
    Unreadable(String),
    Undecodable(String),
}

impl From<OutcomeV4> for Outcome {
    fn from(old: OutcomeV4) -> Outcome {
        match old {
            OutcomeV4::Row(row) => Outcome::Row(row),
            OutcomeV4::Error(reason) => Outcome::Error(reason),
            OutcomeV4::Undecodable(reason) => Outcome::Undecodable(reason),
            OutcomeV4::Unavailable(reason)
            | OutcomeV4::Postponed(reason)
            | OutcomeV4::Unreadable(reason) => Outcome::Unread(reason),
            // The true label had changed, and the writer was to copy the earlier result.
            OutcomeV4::Retained => {
                Outcome::Unread("dlc was upgraded during the job: run the command again".into())
            }
        }
    }
}

/// [`PartsSpec::model`], and the digest that [`PartsSpec::files_digest`] has again.
#[derive(Deserialize)]
pub(crate) struct ModelIdentityV2 {
    #[serde(deserialize_with = "since::<2, _, _>")]
    identity: ModelIdentity,
    #[serde(deserialize_with = "since::<2, _, _>")]
    _digest: Option<Digest>,
}

impl From<ModelIdentityV2> for ModelIdentity {
    fn from(old: ModelIdentityV2) -> ModelIdentity {
        old.identity
    }
}

#[derive(Deserialize)]
pub(crate) struct TableChangesV5(
    #[serde(deserialize_with = "since::<2, _, _>")] Vec<TableChangeV5>,
);

#[derive(Deserialize)]
enum TableChangeV5 {
    Model,
    Dataset,
    Size,
}

impl From<TableChangesV5> for Vec<TableChange> {
    fn from(TableChangesV5(old): TableChangesV5) -> Vec<TableChange> {
        let convert = |change| match change {
            TableChangeV5::Model => Some(TableChange::Model),
            TableChangeV5::Dataset => Some(TableChange::Dataset),
            TableChangeV5::Size => None,
        };
        old.into_iter().filter_map(convert).collect()
    }
}

/// [`Opened`], with what a table had of a job's SDFS files.
#[derive(Deserialize)]
pub struct OpenedV5 {
    first_epoch: u32,
    tag: SettingsTag,
    earlier_columns: Option<SourceColumns>,
    /// A bitmap of the files that the job has left out.
    #[serde(with = "crate::encoding::bytes")]
    unchanged_files: Arc<[u8]>,
    #[serde(deserialize_with = "since::<2, _, _>")]
    _retained_and_claimed: (Vec<u8>, Vec<Range<u64>>),
    #[serde(deserialize_with = "since::<3, _, _>")]
    earlier_format: Option<Format>,
    #[serde(deserialize_with = "since::<3, _, _>")]
    root_index: u64,
    #[serde(deserialize_with = "since::<3, _, _>")]
    _replaced: Vec<(Range<u32>, u64)>,
}

impl From<OpenedV5> for Opened {
    fn from(old: OpenedV5) -> Opened {
        Opened {
            first_epoch: old.first_epoch,
            tag: old.tag,
            earlier_columns: old.earlier_columns,
            unchanged: old.unchanged_files.iter().map(|byte| u64::from(byte.count_ones())).sum(),
            earlier_format: old.earlier_format,
            root_index: old.root_index,
            default_scale: DefaultScaleV5.into(),
            has_sent_size: false,
        }
    }
}

#[derive(Deserialize)]
pub(crate) struct MissingPartsV5 {
    #[serde(deserialize_with = "since::<4, _, _>")]
    _damaged_parts: u64,
    #[serde(deserialize_with = "since::<5, _, _>")]
    missing: MissingParts,
}

impl From<MissingPartsV5> for MissingParts {
    fn from(old: MissingPartsV5) -> MissingParts {
        old.missing
    }
}

#[derive(Deserialize)]
pub(crate) struct ExtentV5(#[serde(deserialize_with = "since::<2, _, _>")] Option<Extent>);

impl From<ExtentV5> for Extent {
    /// Without an extent, any integer may occur, so that no wider type rounds a value.
    fn from(ExtentV5(old): ExtentV5) -> Extent {
        old.unwrap_or(Extent::of_integer(u64::MAX.into()))
    }
}

/// The end of a [`ListedFile`].
#[derive(Deserialize)]
pub(crate) struct ListedIdentityV5 {
    identity: Option<Identity>,
    #[serde(deserialize_with = "since::<2, _, _>")]
    _is_retained: bool,
}

impl From<ListedIdentityV5> for Option<Identity> {
    fn from(old: ListedIdentityV5) -> Option<Identity> {
        old.identity
    }
}

/// Returns whether `digest` is that of this `page`, as the release that has begun its job has
/// stored it. Only the jobs from version 3 on are resumed.
pub fn is_digest_of_page(page: &Vec<ListedFile>, digest: Digest) -> bool {
    let is_digest_in = |version: u8| {
        let mut files = Vec::new();
        for ListedFile { key, truth, locator, kept, identity } in page {
            let identity = identity
                .map(|new| (new.key, new.kind, new.number, new.revision, new.content, new.variant));
            files.push((key, truth, locator, kept, identity, false));
        }
        digest == Digest::of(&encode(&(Vec::<ListedFile>::FORMAT.tag, version, files)))
    };
    digest == Digest::of(&page.to_stored()) || (3..=5).any(is_digest_in)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_keeps_its_content_and_its_digest() {
        let page = vec![ListedFile::new("a".into(), Err("b".into()))];
        let stored = b"inp\x05\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0a\0\
            \x01\0\0\0\x01\0\0\0\0\0\0\0b\0\0\0";
        assert_eq!(Vec::<ListedFile>::from_stored(stored).unwrap(), page);
        assert!(is_digest_of_page(&page, Digest::of(stored)));
        assert!(is_digest_of_page(&page, Digest::of(&page.to_stored())));
        assert!(!is_digest_of_page(&Vec::new(), Digest::of(stored)));
    }
}
