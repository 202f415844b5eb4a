"""Classifies a directory with Ray Data, on the cluster at RAY_ADDRESS or else on this machine.

Usage: with_ray.py MODEL.onnx DIRECTORY OUTPUT_DIRECTORY BATCH_SIZE TASKS_PER_CPU
"""

import os
import sys

import ray

from classifier import classify, classify_shard, cores, is_bucket, list_files, list_shards

# A job runs one task per CPU, but reserves only half of it, so that a second job fits beside it.
RESERVATION = {"num_cpus": 0.5}


def classify_batch(batch, model, batch_size):
    if is_bucket(batch["item"][0]):
        return classify_shard(model, batch["item"][0], batch_size)
    return {"file": batch["item"], **classify(model, batch["item"])}


if __name__ == "__main__":
    model, directory, output = sys.argv[1:4]
    batch_size, tasks_per_cpu = map(int, sys.argv[4:])
    if "RAY_ADDRESS" in os.environ:
        ray.init()
    else:
        ray.init(num_cpus=cores(), include_dashboard=False)
    cpus = int(ray.cluster_resources()["CPU"])
    items = list_shards(directory) if is_bucket(directory) else list_files(directory)
    files = ray.data.from_items(items, override_num_blocks=tasks_per_cpu * cpus)
    rows = files.map_batches(
        classify_batch,
        fn_args=[model, batch_size],
        batch_size=1 if is_bucket(directory) else batch_size,
        compute=ray.data.TaskPoolStrategy(size=cpus),
        **RESERVATION,
    )
    # With equal settings, Ray fuses both steps into one task.
    rows.write_parquet(output, concurrency=cpus, ray_remote_args=RESERVATION)
