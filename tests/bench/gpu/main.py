"""`make bench SUITE=gpu`: dlc and a PyTorch script on one GPU, from the command to the table.

The arguments name the parts. SIZE sets the number of images, and WORK a directory that keeps the
generated inputs for the next run. README.md has the method and the results.
"""

from __future__ import annotations

import os
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import agreement
import engines
import inputs
from runs import Job, run_dlc, run_peer

SIZE = int(os.environ.get("SIZE") or 100_000)
BATCH_SIZE = min(256, SIZE // 4)
ALL_CORES = len(os.sched_getaffinity(0))
WEB = inputs.Dataset("web", SIZE, 2_048, (500, 375))
FEWER = inputs.Dataset("fewer", SIZE // 4, 512, (500, 375))
CAMERA = inputs.Dataset("camera", max(SIZE // 25, 2), 32, (4_000, 3_000))
MODELS = ["resnet50", "vit-b16", "dinov2-small", "clip-l14"]


@dataclass(frozen=True)
class Part:
    """One job. Only the parts that are named after a model also time the engines."""

    model: str
    dataset: inputs.Dataset = WEB
    cores: int = ALL_CORES
    batch_size: int = BATCH_SIZE


PARTS = {
    **{model: Part(model) for model in MODELS},
    "camera": Part("dinov2-small", CAMERA, batch_size=16),
    "four-cores": Part("resnet50", FEWER, cores=4),
}


def compare(name: str, part: Part, work: Path, rates: engines.EngineRates | None) -> str | None:
    """Prints the figures of one part. Returns how the tables differ, if they do."""
    job = Job(work / part.model, work / part.dataset.name, part.cores, part.batch_size)
    ours = work / "table"
    theirs = work / "eager.parquet"
    # The first run imports the model and times it, as the compiled script has filled its cache.
    first = run_dlc(job, work / "few.parquet", "--limit", "16")
    start = run_dlc(job, work / "few.parquet", "--limit", "16")
    run = run_dlc(job, ours)
    eager = run_peer(job, "eager", theirs)
    assert eager is not None, "it has no time limit"
    # The compiled script is stopped once it can no longer be the faster one.
    compiled = run_peer(job, "compiled", work / "compiled.parquet", eager) if rates else None
    print(f"{name}, {part.dataset.files:,} images, {part.cores} cores")
    print(f"  16 images        {start.seconds:.1f} s, and {first.seconds:.1f} s the first time")
    print(f"  dlc              {run.seconds:.1f} s, {run.rate:,.0f} images/s after the start")
    print(f"  limited by       {run.limited_by}, with the GPU {run.gpu_busy or 0:.0f} % busy")
    print(f"  eager script     {eager:.1f} s")
    if rates:
        print(f"  compiled script  {f'{compiled:.1f} s' if compiled else 'slower, and stopped'}")
    print(f"  dlc is           {min(eager, compiled or eager) / run.seconds:.2f} times as fast")
    if rates and run.engine_rate:
        print(
            f"  engines alone    dlc {run.engine_rate:,.0f}, eager {rates.eager:,.0f}, "
            f"compiled {rates.compiled:,.0f} images/s; "
            f"the job reaches {run.rate / run.engine_rate:.0%} of dlc's"
        )
    if not run.engine_rate:
        print("  dlc has not run in float16 on a GPU")
    return agreement.find_difference(ours, theirs)


def run_all(names: list[str], work: Path) -> None:
    parts = [PARTS[name] for name in names]
    models = sorted({part.model for part in parts})
    inputs.write_missing(models, list({part.dataset for part in parts}), work)
    timed = [name for name in names if name in MODELS]
    measured = engines.measure([work / name for name in timed], BATCH_SIZE) if timed else []
    rates = dict(zip(timed, measured))
    differences = []
    for name, part in zip(names, parts):
        if difference := compare(name, part, work, rates.get(name)):
            differences.append(f"error: the tables of {name} do not agree: {difference}")
    if differences:
        sys.exit("\n".join(differences))


def main() -> None:
    names = sys.argv[1:] or MODELS
    if unknown := set(names) - PARTS.keys():
        sys.exit(f"error: there is no part {', '.join(unknown)}: choose from {', '.join(PARTS)}")
    os.environ.update(
        HF_HUB_OFFLINE="1", HF_HUB_DISABLE_PROGRESS_BARS="1", TRANSFORMERS_VERBOSITY="error"
    )
    with tempfile.TemporaryDirectory() as temporary:
        work = Path(os.environ.get("WORK") or temporary).absolute()
        work.mkdir(parents=True, exist_ok=True)
        run_all(names, work)


if __name__ == "__main__":
    main()
