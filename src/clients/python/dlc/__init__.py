"""Batch inference on images, on this machine or on a cluster.

    import dlc

    table = dlc.infer("facebook/dinov2-small", "photos/")  # a pyarrow.Table

    cluster = dlc.connect("node1:7000")
    job = cluster.submit("facebook/dinov2-small", "s3://photos/2026", out="s3://tables/2026/")
    cluster.job(job.id).wait().to_arrow()

    dataset.map_batches(dlc.Predictor("facebook/dinov2-small"), batch_format="pyarrow")  # in Ray

Each call runs the bundled command line, which has all of the logic. pyarrow and tqdm are imported
only when they are needed, because the command `dlc` starts through this package.
"""

from ._cluster import Cluster, Job, Status, connect
from ._curation import duplicates, train
from ._errors import (
    DlcError,
    DlcWarning,
    ErrorRowsWarning,
    InvalidInputError,
    JobCancelledError,
    JobFailedError,
    NotFoundError,
    SkippedFilesWarning,
    StaleRowsWarning,
    UnavailableError,
    UnsupportedModelError,
    VanishedRowsWarning,
)
from ._evaluate import evaluate
from ._gallery import Gallery, show
from ._infer import infer, infer_batches
from ._model import Model
from ._options import Options
from ._parts import open_table
from ._predictor import Predictor
from ._search import search
from ._summary import Summary
from ._texts import embed_text

__all__ = [
    "Cluster",
    "DlcError",
    "DlcWarning",
    "ErrorRowsWarning",
    "Gallery",
    "InvalidInputError",
    "Job",
    "JobCancelledError",
    "JobFailedError",
    "Model",
    "NotFoundError",
    "Options",
    "Predictor",
    "SkippedFilesWarning",
    "StaleRowsWarning",
    "Status",
    "Summary",
    "UnavailableError",
    "UnsupportedModelError",
    "VanishedRowsWarning",
    "connect",
    "duplicates",
    "embed_text",
    "evaluate",
    "infer",
    "infer_batches",
    "open_table",
    "search",
    "show",
    "train",
]
