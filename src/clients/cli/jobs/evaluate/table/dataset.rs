//! The dataset that gives the rows of a table their true labels.

use dlc_client::ErrorKind;
use dlc_datasets::{GroundTruth, GroundTruthError};
use dlc_evaluation::Thumbnails;
use dlc_os::progress;
use dlc_storage::RootError;
use dlc_types::row::RowImage;
use dlc_types::source::address::is_in_bucket;
use dlc_types::source::listing::RelativePath;

use super::images::DatasetImages;
use crate::CommandError;
use crate::error::Failure;

/// The true labels and the images of a dataset.
pub(crate) struct LabelledDataset {
    /// The dataset, as the user has named it.
    name: String,
    truth: GroundTruth,
    images: DatasetImages,
}

impl LabelledDataset {
    /// Lists the dataset `name`, whose images or addresses are in `column`.
    ///
    /// # Errors
    /// The dataset is missing or unreadable.
    pub(crate) fn list(name: &str, column: Option<&str>) -> Result<LabelledDataset, CommandError> {
        Ok(LabelledDataset::of_images(name, DatasetImages::open(name, column)?)?)
    }

    /// Like [`LabelledDataset::list`], but returns `None` if the files cannot be listed, as below a
    /// missing mount. An unusable `labels.csv` is still an error.
    pub(crate) fn list_if_readable(
        name: &str,
        column: Option<&str>,
    ) -> Result<Option<LabelledDataset>, CommandError> {
        let Ok(images) = DatasetImages::open(name, column) else { return Ok(None) };
        match LabelledDataset::of_images(name, images) {
            Err(
                error @ UnreadableDataset {
                    cause: GroundTruthError::Root(RootError::Dataset(_)),
                    ..
                },
            ) => Err(error.into()),
            listed => Ok(listed.ok()),
        }
    }

    fn of_images(name: &str, images: DatasetImages) -> Result<LabelledDataset, UnreadableDataset> {
        let bar = progress::files(0, "listing the dataset");
        bar.unset_length();
        let truth = GroundTruth::list(images.source().clone(), |inputs| bar.set_position(inputs))
            .map_err(|cause| UnreadableDataset { name: name.into(), cause })?;
        let images = images.with_selection(truth.selection().clone());
        Ok(LabelledDataset { name: name.into(), truth, images })
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn address(&self) -> &str {
        self.images.address()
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

impl Thumbnails for LabelledDataset {
    fn thumbnail(&mut self, image: &RowImage, side: u32) -> Option<Vec<u8>> {
        self.images.thumbnail(image, side)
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
