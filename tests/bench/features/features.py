"""Each feature, as a call through each interface that has it, and as a script."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path

from interfaces import Node, run_dlc, run_python, run_script

# The ways to do the same work, by the name of the interface or `script`.
Calls = dict[str, Callable[[], object]]

DATASETS = {
    **dict.fromkeys(["classification", "multi-label", "embedding", "raw"], "photos"),
    **dict.fromkeys(["detection", "segmentation", "matting", "depth"], "scenes"),
}


def compare(node: Node, command: str, python: str, script: str) -> Calls:
    return {
        "command": partial(run_dlc, *command.split()),
        "console": partial(node.type, command),
        "python": partial(run_python, python),
        "script": partial(run_script, *script.split()),
    }


def infer(node: Node, task: str) -> Calls:
    images = DATASETS[task]
    calls = compare(
        node,
        f"infer {task}.onnx {images} --out out.parquet",
        f"dlc.infer('{task}.onnx', '{images}', out='out.parquet')",
        f"infer {task} {images}",
    )
    predict = f"""import glob, pyarrow.parquet
table = dlc.Predictor('{task}.onnx')(glob.glob('{images}/*/*'))
pyarrow.parquet.write_table(table, 'out.parquet')"""
    calls["predictor"] = partial(run_python, predict)
    calls["http"] = partial(node.submit, model=task, dataset=str(Path(images).absolute()))
    return calls


def rerun(node: Node) -> Calls:
    calls = compare(
        node,
        "infer icons.onnx icons --out tables/icons/",
        "dlc.infer('icons.onnx', 'icons', out='tables/icons/')",
        "rerun",
    )
    paths = {"dataset": f"{Path.cwd()}/icons", "out": f"{Path.cwd()}/tables/icons/"}
    return {**calls, "http": partial(node.submit, model="icons", **paths)}


def search(node: Node) -> Calls:
    return compare(
        node,
        "search embeddings.parquet --like query.jpg",
        "dlc.search('embeddings.parquet', like='query.jpg')",
        "search",
    )


def train(node: Node) -> Calls:
    calls = compare(
        node,
        "train kinds embeddings.parquet --dataset icons",
        "dlc.train('kinds', 'embeddings.parquet', dataset='icons')",
        "train",
    )
    # The console would ask before it replaces a model.
    calls["console"] = lambda: node.type(f"train {uuid.uuid4()} embeddings.parquet --dataset icons")
    return calls


def label(node: Node) -> Calls:
    return compare(
        node,
        "infer probe embeddings.parquet --out out.parquet",
        "dlc.infer('probe', 'embeddings.parquet', out='out.parquet')",
        "label",
    )


def duplicates(node: Node) -> Calls:
    return compare(
        node,
        "duplicates embeddings.parquet --threshold 0.9 --out out.parquet",
        "dlc.duplicates('embeddings.parquet', threshold=0.9)",
        "duplicates",
    )


def accuracy(node: Node) -> Calls:
    return compare(
        node,
        "evaluate icons.parquet --dataset icons",
        "dlc.evaluate('icons.parquet', 'icons')",
        "accuracy",
    )


def mean_average_precision(node: Node) -> Calls:
    return compare(
        node,
        "evaluate boxes.parquet --annotations instances.json",
        "dlc.evaluate('boxes.parquet', annotations='instances.json')",
        "mean_average_precision",
    )


def report(node: Node) -> Calls:
    return compare(
        node,
        "evaluate photos.parquet --dataset photos --report out.html",
        "dlc.evaluate('photos.parquet', 'photos', report='out.html')",
        "report",
    )


FEATURES: dict[str, Callable[[Node], Calls]] = {
    **{task: partial(infer, task=task) for task in DATASETS},
    "rerun": rerun,
    "search": search,
    "train": train,
    "label": label,
    "duplicates": duplicates,
    "accuracy": accuracy,
    "map": mean_average_precision,
    "report": report,
}
