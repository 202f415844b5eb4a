//! Reads the file list of a dataset or a pattern from the coordinator, in pages.
//!
//! The list comes in several replies. A name that belongs to no uploaded dataset is a *pattern*
//! over the SDFS files, in which `cat.jpg` means `cat*.jpg`.

use dlc_messages::client::{ReadRequest, Reply};
use dlc_messages::datasets::DatasetFile;
use dlc_types::{FileName, RequestId};

use crate::error::{ErrorKind, OperationError};
use crate::{Client, ClientError, ask};

/// A position in a dataset's file list, at which a [`Page`] begins.
#[derive(Clone, Debug)]
pub(super) enum Cursor {
    /// The beginning of an uploaded dataset if there is one, or else of the SDFS files that match
    /// the name as a pattern.
    Start,
    /// An offset in an uploaded dataset. `upload` changes if the dataset is replaced.
    Uploaded { upload: RequestId, offset: usize },
    /// The matching SDFS files after this name, or from the first if it is `None`.
    Matching { after: Option<FileName> },
}

/// Consecutive files of a dataset. An empty page marks the end of the list.
pub(super) struct Page {
    /// The prefix to remove from an SDFS name to get the file's relative path.
    pub(super) prefix: String,
    pub(super) files: Vec<DatasetFile>,
    /// The cursor that reads this page again, with the current locations of its files.
    pub(super) again: Cursor,
    pub(super) next: Cursor,
}

impl Cursor {
    /// Asks the coordinator for the files of `dataset` from this position on, as many as one reply
    /// holds.
    pub(super) fn read(&self, client: &mut Client, dataset: &str) -> Result<Page, ClientError> {
        let offset = match self {
            Cursor::Start => 0,
            Cursor::Uploaded { offset, .. } => *offset,
            Cursor::Matching { after } => return read_matching(client, dataset, after.clone()),
        };
        let request = ReadRequest::LocateDataset { dataset: dataset.into(), offset };
        let page = ask!(client.request(request), Reply::DatasetPage)?;
        if let Cursor::Uploaded { upload, .. } = self
            && page.as_ref().is_none_or(|page| page.upload != *upload)
        {
            return Err(DatasetReplaced(dataset.into()).into());
        }
        let Some(page) = page else {
            return read_matching(client, dataset, None);
        };
        Ok(Page {
            again: Cursor::Uploaded { upload: page.upload, offset },
            next: Cursor::Uploaded { upload: page.upload, offset: offset + page.files.len() },
            prefix: page.prefix,
            files: page.files,
        })
    }

    /// Reads all files from this position on.
    pub(super) fn for_each(
        mut self,
        client: &mut Client,
        dataset: &str,
        mut visit: impl FnMut(DatasetFile),
    ) -> Result<(), ClientError> {
        loop {
            let page = self.read(client, dataset)?;
            if page.files.is_empty() {
                return Ok(());
            }
            page.files.into_iter().for_each(&mut visit);
            self = page.next;
        }
    }
}

fn read_matching(
    client: &mut Client,
    pattern: &str,
    after: Option<FileName>,
) -> Result<Page, ClientError> {
    let request = ReadRequest::LocateMatching { pattern: pattern.into(), after: after.clone() };
    let versions = ask!(client.request(request), Reply::Located)?;
    let last = versions.last().map(|located| located.file.blob.name.clone());
    let fixed = pattern.split('*').next().unwrap_or_default();
    Ok(Page {
        prefix: fixed[..fixed.rfind('/').map_or(0, |slash| slash + 1)].into(),
        files: versions.into_iter().map(|located| DatasetFile { located, truth: None }).collect(),
        next: Cursor::Matching { after: last.or_else(|| after.clone()) },
        again: Cursor::Matching { after },
    })
}

/// Calls `visit` with each file of a dataset. An empty name means all SDFS files.
///
/// # Errors
/// Nothing matches, the dataset is incomplete or is replaced meanwhile, or a request fails.
pub fn files(
    client: &mut Client,
    dataset: &str,
    visit: impl FnMut(DatasetFile),
) -> Result<(), ClientError> {
    Cursor::Start.for_each(client, dataset, visit)
}

/// This dataset changed between two pages of its file list.
#[derive(Debug, thiserror::Error)]
#[error("dataset {0:?} was replaced or deleted while it was read: run the command again")]
struct DatasetReplaced(String);

impl OperationError for DatasetReplaced {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Conflict
    }
}
