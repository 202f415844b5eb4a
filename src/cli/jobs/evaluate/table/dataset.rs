//! The dataset of `evaluate TABLE`, which this process reads with the rights of a temporary node.

use dlc_client::ErrorKind;
use dlc_client::jobs::Unshared;
use dlc_image::isolated;
use dlc_protocol::results::RowImage;
use dlc_protocol::source::address::is_in_bucket;
use dlc_protocol::source::listing::RelativePath;
use dlc_protocol::source::selection::{Selection, split_root};
use dlc_source::{GroundTruth, GroundTruthError, Lookup, RootError, ShareError, Shares, Source};
use dlc_util::progress;

use crate::CommandError;
use crate::error::Failure;
use crate::jobs::infer::dataset::{Dataset, resolve_without_node};

/// The true labels and the images of a dataset.
pub(super) struct LabelledDataset {
    /// The dataset, as the user has named it.
    name: String,
    root: String,
    truth: GroundTruth,
    shares: Shares,
    lookup: Lookup,
}

impl LabelledDataset {
    /// Lists the dataset `name`, whose images or addresses are in `column`.
    ///
    /// # Errors
    /// The dataset is missing or unreadable.
    pub(super) fn list(name: &str, column: Option<&str>) -> Result<LabelledDataset, CommandError> {
        let Dataset { name: address, unshared } = resolve_without_node(name)?;
        let failed = |cause| UnreadableDataset { name: name.into(), cause };
        let invalid = RootError::Share(ShareError::InvalidAddress);
        let (root, glob) = split_root(&address).ok_or_else(|| failed(invalid.into()))?;
        let shares = Shares::of_private_node(&[root.as_str().into()])
            .map_err(|error| failed(RootError::Share(error).into()))?;
        let selection = Selection { glob, column: column.map(Into::into), ..Selection::default() };
        let source = match unshared {
            Some(Unshared::List(list)) => Source::in_memory(&root, selection.into(), list.into()),
            _ => Source::open(&shares, &root, selection.into())
                .map_err(|error| failed(error.into()))?,
        };
        let bar = progress::files(0, "listing the dataset");
        bar.unset_length();
        let truth = GroundTruth::list(source, |inputs| bar.set_position(inputs)).map_err(failed)?;
        Ok(LabelledDataset { name: name.into(), root, truth, shares, lookup: Lookup::default() })
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn truth(&self) -> &GroundTruth {
        &self.truth
    }

    /// Returns an image file or a shard that was modified after `time_ms`, in milliseconds since
    /// 1970. The objects of a bucket are not examined.
    pub(super) fn find_newer_file(&self, time_ms: i64) -> Option<&RelativePath> {
        if is_in_bucket(&self.root) {
            return None;
        }
        let file = self.truth.newest_file()?;
        (file.stamp.revision > time_ms).then_some(&file.path)
    }

    /// Returns `image` as a JPEG whose longer side has `side` pixels, if it can be read.
    pub(super) fn thumbnail(&self, image: &RowImage, side: u32) -> Option<Vec<u8>> {
        let selection = self.truth.selection().clone();
        let content = self.lookup.read(&self.shares, &self.root, selection, image).ok()?;
        isolated::thumbnail(&content, side).ok()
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
