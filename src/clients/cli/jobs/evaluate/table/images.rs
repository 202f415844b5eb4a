//! The images of a report about a table. This process reads them with the rights of a temporary
//! node.

use std::sync::{Arc, OnceLock};

use dlc_client::ErrorKind;
use dlc_client::jobs::Unshared;
use dlc_datasets::{Lookup, Source, address_of_file, address_of_shard};
use dlc_evaluation::{Picture, Thumbnails};
use dlc_storage::{RootError, ShareError, Shares};
use dlc_types::row::RowImage;
use dlc_types::source::selection::{Selection, split_root};

use crate::CommandError;
use crate::error::Failure;
use crate::jobs::infer::dataset::{Dataset, resolve_without_node};

/// Finds the images of a dataset by their names in the column `file`.
pub(crate) struct DatasetImages {
    /// The absolute path or the address, with any glob.
    address: String,
    root: String,
    shares: Shares,
    source: Source,
    /// The selection with its format, which is detected when it is first needed.
    selection: OnceLock<Arc<Selection>>,
    lookup: Lookup,
}

impl DatasetImages {
    /// Opens the dataset `name`, whose images or addresses are in `column`. It is not listed.
    ///
    /// # Errors
    /// The dataset is missing or unreadable.
    pub(crate) fn open(name: &str, column: Option<&str>) -> Result<DatasetImages, CommandError> {
        let Dataset { name: address, unshared } = resolve_without_node(name)?;
        let failed = |cause| UnreadableImages { name: name.into(), cause };
        let invalid = RootError::Share(ShareError::InvalidAddress);
        let (root, glob) = split_root(&address).ok_or_else(|| failed(invalid))?;
        let shares = Shares::of_private_node(&[root.as_str().into()])
            .map_err(|error| failed(RootError::Share(error)))?;
        let selection = Selection { glob, column: column.map(Into::into), ..Selection::default() };
        let source = match unshared {
            Some(Unshared::List(list)) => Source::in_memory(&root, selection.into(), list.into()),
            _ => Source::open(&shares, &root, selection.into()).map_err(failed)?,
        };
        Ok(DatasetImages {
            address,
            root,
            shares,
            source,
            selection: OnceLock::new(),
            lookup: Lookup::default(),
        })
    }

    /// Takes the `selection` that a listing has found.
    pub(crate) fn with_selection(self, selection: Arc<Selection>) -> DatasetImages {
        DatasetImages { selection: selection.into(), ..self }
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    pub(crate) fn root(&self) -> &str {
        &self.root
    }

    pub(crate) fn source(&self) -> &Source {
        &self.source
    }

    pub(crate) fn shares(&self) -> &Shares {
        &self.shares
    }

    /// Returns the path or the S3 address of a row's `file`, if it has one that is known.
    pub(crate) fn address_of_file(&self, file: &str) -> Option<String> {
        address_of_file(&self.root, self.selection(), file).ok()?
    }

    /// Returns the path or the S3 address of the shard of a row's `file`, if it is in one.
    pub(crate) fn address_of_shard(&self, file: &str) -> Option<String> {
        address_of_shard(&self.root, self.selection(), file)
    }

    /// Returns whether a row's `file` is relative to a list whose directory is unknown.
    pub(crate) fn is_ambiguous(&self, file: &str) -> bool {
        address_of_file(&self.root, self.selection(), file).is_err()
    }

    fn selection(&self) -> &Arc<Selection> {
        self.selection.get_or_init(|| {
            let detected = self.source.clone().detect_format();
            detected.as_ref().unwrap_or(&self.source).selection().clone()
        })
    }
}

impl Thumbnails for DatasetImages {
    fn picture(&mut self, image: &RowImage, _: u32) -> Option<Picture> {
        let selection = self.selection().clone();
        let content = self.lookup.read(&self.shares, &self.root, selection, image).ok()?;
        Some(Picture::File(content))
    }
}

/// A dataset cannot be opened.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the dataset {name}: {cause}")]
struct UnreadableImages {
    name: String,
    cause: RootError,
}

impl Failure for UnreadableImages {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidInput
    }
}
