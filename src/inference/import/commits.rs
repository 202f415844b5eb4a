//! Decides which commit a name on Hugging Face stands for.

use std::time::Duration;

use dlc_os::terminal::notice;
use dlc_types::model::HubCommit;

use crate::export;
use crate::hub::{DownloadError, HubError, Repository};

/// How long the hub may take to resolve a revision, if there is an earlier commit to fall back on.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

/// The check for a repository's newest commit has failed or timed out.
#[derive(Debug, thiserror::Error)]
#[error("{repository}: cannot check for a newer commit ({cause})")]
pub struct RefreshError {
    repository: String,
    cause: HubError,
}

/// A Hugging Face repository whose revision has been resolved to a commit.
pub struct Snapshot<'a> {
    /// The repository with the revision that messages show, which may be a branch instead of
    /// `commit`.
    pub repository: Repository<'a>,
    /// The commit hash, or `None` if the server does not report it, as some mirrors do not.
    pub(crate) commit: Option<String>,
}

impl<'a> Snapshot<'a> {
    /// Resolves the repository's newest commit. If the hub does not answer, falls back on the
    /// commit of the model in dlc's cache, or else in the cache of the Hugging Face libraries.
    ///
    /// # Errors
    /// The hub is unreachable or lacks the repository, and neither cache has the model.
    pub fn newest(repository: Repository<'a>) -> Result<Snapshot<'a>, DownloadError> {
        let Some(cached) = export::last_commit(repository) else {
            return Snapshot::newest_or_fallback(repository);
        };
        Snapshot::refresh(repository).or_else(|error| {
            notice(&format!("{error}. Using the cached commit {cached}"));
            Ok(Snapshot { repository, commit: Some(cached) })
        })
    }

    /// Resolves the repository's newest commit. If the hub does not answer, falls back on a
    /// complete copy in the cache of the Hugging Face libraries.
    pub(crate) fn newest_or_fallback(
        repository: Repository<'a>,
    ) -> Result<Snapshot<'a>, DownloadError> {
        let cached = repository.complete_cached_commit();
        let error = match repository.commit(cached.as_ref().map(|_| REFRESH_TIMEOUT)) {
            Ok(commit) => return Ok(Snapshot { repository, commit }),
            Err(cause) => repository.error(cause),
        };
        let repository = repository.fall_back_after(&error).ok_or(error)?;
        Ok(Snapshot { repository, commit: cached })
    }

    /// Resolves the repository's newest commit with a short timeout, for a caller that has an
    /// earlier commit to fall back on.
    ///
    /// # Errors
    /// The hub does not answer within a few seconds, or lacks the repository.
    pub fn refresh(repository: Repository<'a>) -> Result<Snapshot<'a>, RefreshError> {
        match repository.commit(Some(REFRESH_TIMEOUT)) {
            Ok(commit) => Ok(Snapshot { repository, commit }),
            Err(cause) => Err(RefreshError { repository: repository.to_string(), cause }),
        }
    }

    /// Returns the snapshot at the commit that an existing result table has `recorded`, so that a
    /// rerun uses the same model. Prints a notice if the hub has a newer commit. Returns `None` if
    /// `recorded` is not a commit hash.
    pub fn recorded(repository: Repository<'a>, recorded: &'a str) -> Option<Snapshot<'a>> {
        let pinned = repository.at(recorded);
        // Accept only a commit hash, so that whoever can write the table cannot inject text into
        // URLs and paths.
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

    /// Returns the commit, or `None` if the server did not report it.
    pub fn commit(&self) -> Option<HubCommit> {
        self.pinned().pinned_commit()
    }

    /// Returns the repository to download from: at the resolved commit if that is known, and
    /// otherwise at the requested revision.
    pub(crate) fn pinned(&self) -> Repository<'_> {
        self.commit.as_ref().map_or(self.repository, |commit| self.repository.at(commit))
    }
}
