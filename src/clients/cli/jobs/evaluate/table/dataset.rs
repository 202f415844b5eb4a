//! The dataset that gives the rows of a table their true labels.

use dlc_client::ErrorKind;
use dlc_datasets::{GroundTruth, GroundTruthError, RecordedJob, SavedTable, Shards};
use dlc_evaluation::{Picture, Thumbnails};
use dlc_os::progress;
use dlc_os::terminal::notice;
use dlc_storage::RootError;
use dlc_types::row::RowImage;
use dlc_types::source::address::is_in_bucket;
use dlc_types::source::listing::RelativePath;
use dlc_types::source::selection::{Format, split_root};

use super::images::DatasetImages;
use crate::CommandError;
use crate::error::Failure;

/// The number of rows that show how a table names the images of a dataset.
const SAMPLE_ROWS: usize = 1_000;

/// The true labels and the images of a dataset.
pub(crate) struct LabelledDataset {
    /// The dataset, as the user has named it.
    name: String,
    /// Its absolute path or its address.
    address: String,
    truth: GroundTruth,
    images: DatasetImages,
}

impl LabelledDataset {
    /// Lists the dataset `name`, whose images or addresses are in `column`, for the rows of
    /// `table`.
    ///
    /// # Errors
    /// The dataset or the table is missing or unreadable.
    pub(crate) fn list(
        name: &str,
        column: Option<&str>,
        table: &SavedTable,
        job: &RecordedJob,
    ) -> Result<LabelledDataset, CommandError> {
        let images = DatasetImages::open(name, column)?;
        let truth = list_truth(name, &images)?;
        LabelledDataset::new(name, truth, images, table, job)
    }

    /// Lists the dataset from which `table` was computed, whose true labels the user may have
    /// corrected since. Returns `None` if the labels that the table records must count, as below a
    /// missing mount.
    ///
    /// # Errors
    /// The table is unreadable, the dataset's `labels.csv` is unusable, or a Parquet shard has
    /// changed.
    pub(crate) fn list_own(
        table: &SavedTable,
        job: &RecordedJob,
    ) -> Result<Option<LabelledDataset>, CommandError> {
        if let Some(name) = job.lasting_dataset()
            && job.column.is_none()
            && !job.is_appending
            && SavedTable::has_embeddings(name)
        {
            // The table has the labels of these embeddings, and thus their names.
            let Ok(embeddings) = SavedTable::open(name) else { return Ok(None) };
            let Ok(job) = embeddings.recorded_job() else { return Ok(None) };
            return LabelledDataset::list_recorded(&embeddings, &job);
        }
        LabelledDataset::list_recorded(table, job)
    }

    fn list_recorded(
        table: &SavedTable,
        job: &RecordedJob,
    ) -> Result<Option<LabelledDataset>, CommandError> {
        // With `--append`, the dataset may have only the newest images.
        let Some(name) = job.lasting_dataset().filter(|_| !job.is_appending) else {
            return Ok(None);
        };
        let Ok(images) = DatasetImages::open(name, job.column.as_deref()) else { return Ok(None) };
        let shards = table.compare_shards(images.source())?;
        // Listing shards means reading them, with all their images.
        if matches!(shards, Shards::Unchanged) {
            return Ok(None);
        }
        let truth = match list_truth(name, &images) {
            Ok(truth) if truth.labelled() == 0 => return Ok(None),
            Ok(truth) => truth,
            Err(error) if matches!(error.cause, GroundTruthError::Root(RootError::Dataset(_))) => {
                return Err(error.into());
            }
            Err(error) => {
                notice(&format!("the true labels are those that the table records: {error}"));
                return Ok(None);
            }
        };
        if let Shards::Changed(shard) = shards
            && truth.selection().format() == Format::Parquet
        {
            return Err(ChangedShard { dataset: name.into(), shard }.into());
        }
        let dataset = LabelledDataset::new(name, truth, images, table, job)?;
        Ok(Some(dataset).filter(|dataset| dataset.truth.has_rows()))
    }

    fn new(
        name: &str,
        truth: GroundTruth,
        images: DatasetImages,
        table: &SavedTable,
        job: &RecordedJob,
    ) -> Result<LabelledDataset, CommandError> {
        let root = job.lasting_dataset().and_then(split_root).map(|(root, _)| root);
        let truth = truth.prepare_for(&table.sample_names(SAMPLE_ROWS)?, root.as_deref());
        let address = images.address().into();
        let mut images = images.with_selection(truth.selection().clone());
        // Only the table's own dataset finds the images by the names of such rows.
        if !truth.has_names_of_rows()
            && let Some(own) = job.lasting_dataset()
            && let Ok(own) = DatasetImages::open(own, job.column.as_deref())
        {
            images = own;
        }
        Ok(LabelledDataset { name: name.into(), address, truth, images })
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    pub(crate) fn truth(&self) -> &GroundTruth {
        &self.truth
    }

    pub(crate) fn into_images(self) -> DatasetImages {
        self.images
    }

    /// Returns an image file or a shard that was modified after `time_ms`, in milliseconds since
    /// 1970. The objects of a bucket are not examined.
    pub(crate) fn find_newer_file(&self, time_ms: i64) -> Option<&RelativePath> {
        if is_in_bucket(self.images.root()) {
            return None;
        }
        let file = self.truth.newest_file()?;
        (file.stamp.revision > time_ms).then_some(&file.path)
    }
}

fn list_truth(name: &str, images: &DatasetImages) -> Result<GroundTruth, UnreadableDataset> {
    let bar = progress::files(0, "listing the dataset");
    bar.unset_length();
    GroundTruth::list(images.source().clone(), |inputs| bar.set_position(inputs))
        .map_err(|cause| UnreadableDataset { name: name.into(), cause })
}

impl Thumbnails for LabelledDataset {
    fn picture(&mut self, image: &RowImage, side: u32) -> Option<Picture> {
        self.images.picture(image, side)
    }
}

/// The true labels of a dataset cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the true labels of {name}: {cause}")]
struct UnreadableDataset {
    name: String,
    cause: GroundTruthError,
}

impl Failure for UnreadableDataset {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}

/// The rows of a Parquet shard are named by their positions, which may have changed with it.
#[derive(Debug, thiserror::Error)]
#[error(
    "{shard:?} of {dataset} has changed since the table was computed, so its labels may belong to \
     other rows now: run the table's job again. If all rows have kept their places, give `train` or \
     `evaluate` that dataset with --dataset"
)]
struct ChangedShard {
    dataset: String,
    shard: RelativePath,
}

impl Failure for ChangedShard {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Conflict
    }
}
