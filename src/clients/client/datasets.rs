//! Uploads, lists and downloads datasets.
//!
//! Where a function takes the name of a dataset, it also takes a
//! [pattern](dlc_types::source::patterns::Pattern) over the SDFS files, in which `cat.jpg` means
//! `cat*.jpg`.

mod comparison;
mod download;
mod local;
mod pages;
mod temporary;
mod upload;

use dlc_messages::client::{ReadRequest, Reply};
use dlc_messages::datasets::{DatasetCommand, DatasetInfo, UploadOrigin};
use dlc_types::FileName;

pub use self::comparison::check_same_as_directory;
pub use self::download::{LabelsFile, download};
pub use self::local::{DatasetError, LocalDataset};
pub use self::pages::files;
pub use self::temporary::{TemporaryDataset, TemporaryDatasetError};
pub use self::upload::{UploadReport, upload};
use crate::{Client, ClientError, ask};

/// Describes the uploaded datasets, sorted by name.
///
/// # Errors
/// The request fails.
pub fn list(client: &mut Client) -> Result<Vec<DatasetInfo>, ClientError> {
    ask!(client.request(ReadRequest::Datasets), Reply::Datasets)
}

/// Returns where the files of `dataset` came from, if it is an upload that has recorded that.
///
/// # Errors
/// The request fails.
pub fn origin(client: &mut Client, dataset: &str) -> Result<Option<UploadOrigin>, ClientError> {
    Ok(find(client, dataset)?.and_then(|info| info.origin))
}

/// Describes the complete upload with the name `dataset`, if there is one.
fn find(client: &mut Client, dataset: &str) -> Result<Option<DatasetInfo>, ClientError> {
    let name = dataset.trim_end_matches('/');
    Ok(list(client)?.into_iter().find(|info| info.dataset.as_str() == name && info.files > 0))
}

/// Deletes a dataset and its SDFS files atomically, and returns the number of its files.
///
/// # Errors
/// Nothing matches, `dataset` is a pattern that matches files which belong to an uploaded dataset,
/// or the request fails.
pub fn delete(client: &mut Client, dataset: &FileName) -> Result<u64, ClientError> {
    ask!(client.change(DatasetCommand::Delete(dataset.clone())), Reply::Deleted)
}
