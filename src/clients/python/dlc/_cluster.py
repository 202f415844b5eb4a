"""A cluster and its jobs."""

from __future__ import annotations

import os
import uuid
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any, Iterator, Mapping, NamedTuple

from . import _command, _inputs, _temporary
from ._errors import InvalidInputError, NotFoundError, UnavailableError
from ._options import Options, model_argument, to_arguments
from ._summary import Summary, summarize

if TYPE_CHECKING:
    import pyarrow as pa
    from typing_extensions import Unpack

    PathLike = str | os.PathLike[str]

BATCH_ROWS = 4096
# An `out` with such an ending is meant as a file, and not as a directory of parts.
_OTHER_FORMATS = tuple(
    ".arrow .feather .gz .h5 .json .ndjson .npy .npz .pkl .pq .pt .tsv .txt .xlsx .zip .zst".split()
)


def connect(node: str | None = None, *, cluster_key: PathLike | None = None) -> Cluster:
    """Connects to a cluster through one of its nodes.

    Args:
        node: `HOST:PORT`. The default is `$DLC_NODE`, or else a node on this machine.
        cluster_key: The file with the cluster's key, if it is not where `dlc` looks for it.

    Raises:
        UnavailableError: The node does not answer, or refuses the key.
    """
    cluster = Cluster(node, cluster_key)
    cluster._run("list_self")
    return cluster


class Cluster:
    """A running cluster. `connect` returns it. It holds no connection, and needs no closing."""

    def __init__(self, node: str | None = None, cluster_key: PathLike | None = None) -> None:
        self._arguments = [f"--node={node}"] if node else []
        if cluster_key:
            self._arguments.append(
                f"--cluster-key={os.path.abspath(os.path.expanduser(cluster_key))}"
            )

    def submit(
        self,
        model: PathLike,
        inputs: Any,
        *,
        out: PathLike | None = None,
        progress: bool | None = None,
        **options: Unpack[Options],
    ) -> Job:
        """Starts a job, which goes on whatever happens to this interpreter.

        The arguments are as for `dlc.infer`. `out` is a directory or an `s3://` prefix, to which
        the cluster writes Parquet files. Without it, the rows stay in the cluster.
        """
        model_name = model_argument(model)
        if out is not None and names_file(out):
            raise InvalidInputError(
                f"a submitted job cannot write the file {out}: pass a directory as `out`, or omit "
                "`out` and call `Job.write_parquet`"
            )
        extra = [] if out is None else [out_argument(out), "--detach"]
        with _temporary.directory() as scratch, ExitStack() as stack:
            dataset = _inputs.prepare(inputs, options, Path(scratch), returns_rows=False)
            if out is not None:
                dataset.check_has_paths()
            # Upload explicitly: nodes that may read $TMPDIR would otherwise read `scratch` in
            # place, and the job outlives that directory.
            if dataset.is_temporary:
                name = f"table-{uuid.uuid4().hex[:12]}"
                self._run("upload_data", dataset.argument, f"--name={name}", progress=progress)
                # The dataset can be deleted once the job is submitted, because a job holds on to
                # its inputs until it ends.
                stack.callback(self._run, "delete", "--dataset", name, progress=False)
                dataset = dataset._replace(argument=name)
            submitted = self._infer(model_name, dataset, extra, Path(scratch), progress)
        job = Job(self, submitted["job"])
        job._cell_errors = dataset.errors
        return job

    def job(self, id: int) -> Job:
        """Returns the job with this id, whichever process has submitted it."""
        return Job(self, id)

    def _run(self, *arguments: str, **settings: Any) -> dict[str, Any]:
        return _command.run([*self._arguments, *arguments], **settings)

    def _infer(
        self,
        model: str,
        dataset: _inputs.Dataset,
        extra: list[str],
        scratch: Path,
        progress: bool | None,
    ) -> dict[str, Any]:
        arguments = [*to_arguments(dataset.options, scratch), *extra]
        with ExitStack() as stack:
            stdin = dataset.list_file and stack.enter_context(dataset.list_file.open("rb"))
            arguments = ["infer", model, dataset.argument, *arguments]
            return self._run(*arguments, progress=progress, stdin=stdin)


class Status(NamedTuple):
    """The state and the progress of a job."""

    # QUEUED, IN_PROGRESS, PAUSED, COMPLETED, CANCELLED or FAILED.
    state: str
    # The rows so far, including error rows.
    rows: int
    # The number of inputs, or `None` while they are listed.
    total: int | None
    errors: int
    # How long the job has run.
    seconds: float
    # Why the job waits, or has failed.
    problem: str | None


class Job:
    """A job in a cluster. Its methods raise `NotFoundError` if the cluster has no such job."""

    def __init__(self, cluster: Cluster, id: int) -> None:
        self.id = id
        self._cluster = cluster
        self._summary: Summary | None = None
        # By row: why a value of the input table is no usable image. Only the process that has
        # submitted the job knows that.
        self._cell_errors: Mapping[int, str] = {}

    def __repr__(self) -> str:
        return f"<dlc.Job {self.id}>"

    def status(self) -> Status:
        """Returns the job's state and progress, without waiting for the job."""
        cluster = self._cluster._run("status", progress=False)
        if cluster["coordinator"] is None:
            raise UnavailableError("the cluster has no coordinator: `dlc status` shows its nodes")
        for job in cluster["jobs"]:
            if job["job"] == self.id:
                total = None if job["listing"] else job["total"]
                details = [job[name] for name in ["errors", "seconds", "problem"]]
                return Status(job["status"], job["count"], total, *details)
        raise NotFoundError(f"there is no job {self.id}: `dlc job_info` lists the jobs")

    def wait(self, *, progress: bool | None = None) -> Job:
        """Blocks until the job has ended, and returns it. An interrupt does not cancel it.

        It warns of error rows and of skipped files.

        Raises:
            JobFailedError: The job has failed or was cancelled.
        """
        if self._summary is None:
            ended = self._cluster._run("wait", str(self.id), progress=progress)
            self._summary = summarize(ended, self._cell_errors)
        return self

    def summary(self) -> Summary:
        """Waits for the job, and returns its counts."""
        summary = self.wait()._summary
        assert summary
        return summary

    def cancel(self) -> None:
        """Ends the job. `dlc results --partial` writes the rows that it has."""
        self._cluster._run("cancel", str(self.id))

    def write_parquet(self, path: PathLike) -> None:
        """Waits for the job, and writes its rows to `NAME.parquet` on this machine."""
        if not os.fspath(path).endswith(".parquet"):
            raise InvalidInputError(f"the name of {path} must end with .parquet")
        self.wait()._cluster._run("results", str(self.id), os.path.expanduser(path))

    def to_arrow(self) -> pa.Table:
        """Waits for the job, and returns all of its rows."""
        with _temporary.directory() as scratch:
            self.write_parquet(Path(scratch, "rows.parquet"))
            return read_table(Path(scratch, "rows.parquet"))

    def to_batches(self, rows: int = BATCH_ROWS) -> Iterator[pa.RecordBatch]:
        """Waits for the job, and yields its rows in batches of at most `rows`.

        Memory does not grow with the table, which passes through a file in `$TMPDIR`.
        """
        check_rows(rows)
        with _temporary.directory() as scratch:
            self.write_parquet(Path(scratch, "rows.parquet"))
            yield from read_batches(Path(scratch, "rows.parquet"), rows)


def names_file(out: PathLike) -> bool:
    """Returns whether `out` is a single file, and not a directory of parts."""
    name = os.fspath(out).lower()
    if name.endswith(_OTHER_FORMATS) and not os.path.isdir(os.path.expanduser(out)):
        raise InvalidInputError(
            f"dlc cannot write the format of {out}: use a name that ends in .parquet, .csv or "
            ".jsonl, or add a final slash for a directory of Parquet files"
        )
    return name.endswith((".parquet", ".csv", ".jsonl"))


def out_argument(out: PathLike) -> str:
    """Returns `--out=PATH`. A directory gets the final slash that `pathlib` drops."""
    text = os.path.expanduser(out)
    return f"--out={text}" if names_file(out) else f"--out={text.rstrip('/')}/"


def check_rows(rows: Any) -> None:
    if not hasattr(rows, "__index__") or rows < 1:
        raise InvalidInputError(f"`rows` must be a positive integer, not {rows!r}")


def read_table(file: Path) -> pa.Table:
    import pyarrow.parquet as pq

    with pq.ParquetFile(file) as reader:
        return reader.read()


def read_batches(file: Path, rows: int) -> Iterator[pa.RecordBatch]:
    import pyarrow.parquet as pq

    with pq.ParquetFile(file, pre_buffer=False) as reader:
        # Read one row group at a time: an iterator over all groups would keep them all in memory.
        for group in range(reader.num_row_groups):
            yield from reader.iter_batches(rows, row_groups=[group], use_threads=False)
