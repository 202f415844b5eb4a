"""The exceptions and the warnings. Their messages come from the `dlc` program."""

from __future__ import annotations


class DlcError(Exception):
    """The base of all exceptions of this package."""


class InvalidInputError(DlcError, ValueError):
    """The model, the inputs or an option cannot be used. Trying again does not help."""


class UnsupportedModelError(InvalidInputError):
    """`Model` cannot export the model, or reproduce its preprocessing."""


class NotFoundError(DlcError, LookupError):
    """There is no such job, model or dataset."""


class UnavailableError(DlcError, ConnectionError):
    """No node answers, or the cluster has no coordinator. Trying again may help."""


class JobFailedError(DlcError):
    """A job has ended without a row for each input. `job` is its id."""

    def __init__(self, message: str, job: int | None = None) -> None:
        super().__init__(message)
        self.job = job


class JobCancelledError(JobFailedError):
    """Somebody has cancelled the job."""


class DlcWarning(UserWarning):
    """The base of all warnings of this package."""


class ErrorRowsWarning(DlcWarning):
    """Some rows have an `error` instead of a result."""


class SkippedFilesWarning(DlcWarning):
    """Some files below the dataset's directory are not inputs, and have no row."""


class StaleRowsWarning(DlcWarning):
    """The table `out` keeps earlier results of unreadable inputs, or with `append` changed ones."""


class VanishedRowsWarning(DlcWarning):
    """A table has results whose inputs are no longer in its dataset. `prune=True` removes them."""
