//! `ls`, `ls --dataset` and `delete --dataset`: the commands that act on many files.

use dlc_client::{Client, ClientError, ask};
use dlc_protocol::client::{ReadRequest, Refusal, Reply, StoredVersion};
use dlc_protocol::patterns::compare_natural;
use dlc_protocol::sdfs::{CatalogCommand, LocatedVersion};
use dlc_protocol::types::FileName;
use dlc_util::progress;
use serde_json::json;

use crate::files::describe_versions;
use crate::{CommandError, CommandOutput, command_output, tables};

/// Calls `handle` with each page of a dataset's files. An empty name means all files.
pub(crate) fn for_each_page<E: From<ClientError>>(
    client: &mut Client,
    dataset: &str,
    mut handle: impl FnMut(&mut Client, Vec<LocatedVersion>) -> Result<(), E>,
) -> Result<(), E> {
    let mut after = None;
    loop {
        let dataset = dataset.into();
        let request = ReadRequest::LocateDataset { dataset, after };
        let files = ask!(client.request(request), Reply::Located)?;
        let Some(last) = files.last() else {
            return Ok(());
        };
        after = Some(last.file.blob.name.clone());
        handle(client, files)?;
    }
}

/// `ls` and `ls --dataset`: lists the files in natural order.
pub(crate) fn list(client: &mut Client, dataset: &str) -> Result<CommandOutput, CommandError> {
    let mut files = Vec::new();
    for_each_page(client, dataset, |_, page| {
        files.extend(
            page.into_iter().map(|it| StoredVersion { version: it.version, blob: it.file.blob }),
        );
        Ok::<_, ClientError>(())
    })?;
    files.sort_by(|a, b| compare_natural(a.blob.name.as_str(), b.blob.name.as_str()));
    let files = describe_versions(&files);
    let columns = [("SDFS File Names", "file"), ("Version", "version"), ("Bytes", "bytes")];
    command_output(tables::from_objects(&files, &columns), json!({ "files": files }))
}

/// `delete --dataset`: also deletes the labels, which would not apply to later files with the same
/// names.
pub(crate) fn delete(client: &mut Client, dataset: &str) -> Result<CommandOutput, CommandError> {
    let bar = progress::files(0, "delete");
    let mut labels = FileName::for_labels(dataset).ok();
    for_each_page(client, dataset, |client, files| {
        let count = files.len() as u64;
        bar.inc_length(count);
        let names = files.into_iter().map(|it| it.file.blob.name);
        let names = names.chain(labels.take()).collect();
        match client.change(CatalogCommand::Delete(names)) {
            Ok(_) => bar.inc(count),
            // Another client deleted them concurrently.
            Err(ClientError::Refused(Refusal::NotFound(_))) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    })?;
    let deleted = bar.position();
    let json = json!({ "dataset": dataset, "deleted": deleted });
    command_output(format!("{deleted} files deleted successfully"), json)
}
