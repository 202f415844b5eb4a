//! Decides which commit a name on Hugging Face stands for.

use std::time::Duration;

use dlc_protocol::model::HubCommit;
use dlc_util::terminal::notice;

use crate::export;
use crate::hub::{DownloadError, HubError, Repository};

/// How long the hub may take to resolve a revision, if an earlier commit can stand in.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

/// The hub has not said in time which commit is the newest.
#[derive(Debug, thiserror::Error)]
#[error("{repository}: cannot check for a newer commit ({cause})")]
pub struct RefreshError {
    repository: String,
    cause: HubError,
}

/// A repository, and the commit that it stands for.
pub struct Snapshot<'a> {
    /// Its name in messages, and in the model's origin.
    pub repository: Repository<'a>,
    /// A mirror may name no commit.
    pub(crate) commit: Option<String>,
}

impl<'a> Snapshot<'a> {
    /// Finds the newest commit. If the hub does not answer, the cached export stands in.
    ///
    /// # Errors
    /// The hub is unreachable or lacks the repository, and no export is cached.
    pub fn newest(repository: Repository<'a>) -> Result<Snapshot<'a>, DownloadError> {
        let Some(cached) = export::last_commit(repository) else {
            let commit = repository.commit(None).map_err(|cause| repository.error(cause))?;
            return Ok(Snapshot { repository, commit });
        };
        Snapshot::refresh(repository).or_else(|error| {
            notice(&format!("{error}. Using the cached commit {cached}"));
            Ok(Snapshot { repository, commit: Some(cached) })
        })
    }

    /// Finds the newest commit, for a caller that has an earlier one to fall back on.
    ///
    /// # Errors
    /// The hub does not answer within a few seconds, or lacks the repository.
    pub fn refresh(repository: Repository<'a>) -> Result<Snapshot<'a>, RefreshError> {
        match repository.commit(Some(REFRESH_TIMEOUT)) {
            Ok(commit) => Ok(Snapshot { repository, commit }),
            Err(cause) => Err(RefreshError { repository: repository.to_string(), cause }),
        }
    }

    /// Keeps the commit that a table has `recorded`, with a notice if the hub has a newer one.
    /// Returns `None` if that text is not a commit.
    pub fn recorded(repository: Repository<'a>, recorded: &'a str) -> Option<Snapshot<'a>> {
        let pinned = repository.at(recorded);
        // Whoever can write the table could otherwise choose a part of URLs and paths.
        let commit = Some(pinned.pinned_commit()?.commit);
        if let Ok(Some(newest)) = repository.commit(Some(REFRESH_TIMEOUT)) {
            if newest == recorded {
                return Some(Snapshot { repository, commit });
            }
            notice(&format!(
                "{repository} has a newer commit, {newest}, but the table keeps commit \
                 {recorded}: add `--allow-change model` to continue with the newer one"
            ));
        }
        Some(Snapshot { repository: pinned, commit })
    }

    /// Returns the commit, unless the hub has named none.
    pub fn commit(&self) -> Option<HubCommit> {
        self.pinned().pinned_commit()
    }

    /// Returns the revision from which the files are downloaded.
    pub(crate) fn pinned(&self) -> Repository<'_> {
        self.commit.as_ref().map_or(self.repository, |commit| self.repository.at(commit))
    }
}
