//! Selects the client requests for the audit log: those that stop, delete or replace something.

use dlc_messages::client::{NodeRequest, Request};
use dlc_messages::datasets::DatasetCommand;
use dlc_messages::log::Change::{Catalog, Dataset, Job};
use dlc_messages::scheduler::{JobCommand, JobControl};
use dlc_messages::sdfs::CatalogCommand;
use dlc_types::FileRole;

/// Describes `request` as a verb phrase, or returns `None` if it is not audited.
pub(crate) fn describe(request: &Request) -> Option<String> {
    Some(match request {
        Request::Node(NodeRequest::Leave) => "leave".into(),
        Request::Node(NodeRequest::ForceNewCluster) => "rebuild the cluster".into(),
        Request::Change(_, change) => match change {
            Catalog(CatalogCommand::Delete(names)) => match (names.len(), names.first()?) {
                (1, first) => format!("delete {first:?}"),
                (count, first) => format!("delete {count} files, starting with {first:?}"),
            },
            Catalog(CatalogCommand::SetRetention(Some(newest))) => {
                format!("keep only the newest {newest} versions of each file")
            }
            // A temporary dataset only carries the local images of a job, and replaces nothing.
            Dataset(DatasetCommand::Commit { upload, total, .. })
                if upload.name.role() != FileRole::Temporary =>
            {
                format!("create or replace dataset {:?} (files: {total})", upload.name)
            }
            Dataset(DatasetCommand::Delete(name)) => format!("delete dataset {name:?}"),
            Job(JobCommand::Publish { model, .. }) => {
                format!("publish model {:?}", model.name)
            }
            Job(JobCommand::RemoveModel(name)) => format!("remove model {name:?}"),
            Job(JobCommand::Control { job, control: JobControl::Cancel }) => {
                format!("cancel job {job}")
            }
            Job(JobCommand::CancelAll) => "cancel all jobs".into(),
            _ => return None,
        },
        _ => return None,
    })
}
