"""Finds the cores and the GPUs that Ray or Spark has assigned to the current task."""

from __future__ import annotations

import os
import sys


def settings() -> dict[str, str]:
    """Returns the environment variables that limit `dlc predict` to the task's cores and GPUs."""
    allocation = _from_ray() or _from_spark()
    # Dask, joblib and job schedulers announce the cores of a worker this way.
    threads = os.environ.get("OMP_NUM_THREADS", "")
    variables = {"DLC_THREADS": threads} if threads.isdecimal() and int(threads) else {}
    if allocation:
        cores, gpus = allocation
        variables = {"DLC_THREADS": str(max(1, int(cores))), "CUDA_VISIBLE_DEVICES": ",".join(gpus)}
        if not gpus:
            variables["DLC_DEVICE"] = "cpu"
    if "DLC_THREADS" in os.environ:
        variables["DLC_THREADS"] = os.environ["DLC_THREADS"]
    return variables


def _from_ray() -> tuple[float, list[str]] | None:
    """Returns the cores and the GPU ids of the current Ray task, or `None` outside a task.

    Ray leaves all GPUs visible to a task that has asked for none, so the caller must hide them.
    """
    ray = sys.modules.get("ray")
    if ray is None or not ray.is_initialized():
        return None
    context = ray.get_runtime_context()
    if context.worker.mode != ray.WORKER_MODE:
        return None
    return context.get_assigned_resources().get("CPU", 1), [str(gpu) for gpu in ray.get_gpu_ids()]


def _from_spark() -> tuple[float, list[str]] | None:
    module = sys.modules.get("pyspark.taskcontext")
    task = module and module.TaskContext.get()
    if not task:
        return None
    gpus = task.resources()["gpu"].addresses if "gpu" in task.resources() else []
    # Spark may name a GPU by its index among the GPUs that the executor can see.
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")
    by_index = {str(index): gpu for index, gpu in enumerate(visible) if gpu}
    return task.cpus(), [by_index.get(gpu, gpu) for gpu in gpus]
