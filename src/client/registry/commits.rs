//! Decides which commit a name on Hugging Face stands for, and publishes the model of that commit.

use std::time::Duration;

use dlc_model::postprocess::OutputRequest;
use dlc_protocol::client::PublishedModel;
use dlc_protocol::model::ModelOrigin;
use dlc_util::terminal::notice;

use super::hub::Repository;
use super::{export, import, published, read_manifest};
use crate::error::RegistryError;
use crate::{Client, ClientError};

/// How long the hub may take to resolve a revision, if an earlier commit can stand in.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

/// Finds the newest commit. If the hub does not answer, the published or cached model stands in.
pub(super) fn find_newest(
    client: &mut Client,
    repository: Repository,
    request: &OutputRequest,
) -> Result<PublishedModel, ClientError> {
    let origin = ModelOrigin::Hub(repository.to_string());
    let earlier = published(client)?.into_iter().find(|entry| entry.model.origin == origin);
    let cached = export::last_commit(repository);
    let timeout = (earlier.is_some() || cached.is_some()).then_some(REFRESH_TIMEOUT);
    let cause = match repository.commit(timeout) {
        Ok(commit) => return find_commit(client, repository, commit.as_deref(), request),
        Err(cause) => cause,
    };
    let unchecked = format!("{repository}: cannot check for a newer commit ({cause})");
    if let Some(model) = earlier {
        notice(&format!("{unchecked}. Using the published model {}", model.model.name));
        return Ok(model);
    }
    let Some(commit) = cached else {
        return Err(RegistryError::Download { repository: repository.to_string(), cause }.into());
    };
    notice(&format!("{unchecked}. Using the cached commit {commit}"));
    find_commit(client, repository, Some(&commit), request)
}

/// Finds the commit that a table has `recorded`.
pub(super) fn find_recorded(
    client: &mut Client,
    repository: Repository,
    recorded: &str,
    request: &OutputRequest,
) -> Result<PublishedModel, ClientError> {
    let pinned = repository.at(recorded);
    // Whoever can write the table could otherwise choose a part of URLs and paths.
    if pinned.pinned_commit().is_none() {
        return find_newest(client, repository, request);
    }
    if let Ok(Some(newest)) = repository.commit(Some(REFRESH_TIMEOUT)) {
        if newest == recorded {
            return find_commit(client, repository, Some(recorded), request);
        }
        notice(&format!(
            "{repository} has a newer commit, {newest}, but the table keeps commit {recorded}: \
             add `--allow-change model` to continue with the newer one"
        ));
    }
    find_commit(client, pinned, Some(recorded), request)
}

/// Without a `commit`, which a mirror may not name, nothing shows that a published model is
/// current, so the files are downloaded each time.
fn find_commit(
    client: &mut Client,
    repository: Repository,
    commit: Option<&str>,
    request: &OutputRequest,
) -> Result<PublishedModel, ClientError> {
    let name = repository.to_string();
    let origin = ModelOrigin::Hub(name.clone());
    let pinned = commit.map_or(repository, |commit| repository.at(commit));
    let mut exported = None;
    if let Some(commit) = commit {
        let main_branch = ModelOrigin::Hub(repository.id());
        for entry in published(client)? {
            if [&origin, &main_branch].contains(&&entry.model.origin)
                && read_manifest(client, &entry)?.source.commit == pinned.pinned_commit()
            {
                return Ok(entry);
            }
        }
        exported = export::of_repository(client, repository, commit)?;
    }
    let mut prepared = match exported {
        Some(prepared) => prepared,
        None => {
            let (_directory, path) = pinned.download_onnx()?;
            import::read(client, &path, &name, request)?
        }
    };
    prepared.manifest.source.commit = pinned.pinned_commit();
    import::import(client, prepared, &name, &origin)
}
