"""Embeds the files of a directory or a bucket with Ray Data.

    python in_ray.py facebook/dinov2-small /data/photos /data/embeddings

It uses the cluster at RAY_ADDRESS, whose workers need dlc, but neither torch nor the hub.
"""

import sys

import ray

import dlc

model, source, output = sys.argv[1:]
predictor = dlc.Predictor(model, column="bytes", normalize=True)

files = ray.data.read_binary_files(source, include_paths=True)
# On GPUs, add `num_gpus=1, num_cpus=8, batch_size=256`: the predictor uses what its task gets.
rows = files.map_batches(predictor, batch_format="pyarrow")
rows.write_parquet(output)
