"""Detects objects in the files of a directory with Spark, and counts them.

    spark-submit in_spark.py facebook/detr-resnet-50 /data/photos /data/boxes

The executors need dlc, but neither torch nor the hub. `python in_spark.py` runs it on this machine.
"""

import sys

from pyspark.sql import SparkSession
from pyspark.sql.functions import inline

import dlc

model, source, output = sys.argv[1:]
predictor = dlc.Predictor(model, column="content")

spark = SparkSession.builder.getOrCreate()
files = spark.read.format("binaryFile").load(source).select("path", "content")
rows = files.mapInArrow(predictor.batches, predictor.spark_schema(files.schema))
rows.write.parquet(output)

boxes = spark.read.parquet(output).select(inline("boxes"))
for label, count in boxes.groupBy("label").count().sort("count", ascending=False).collect():
    print(f"{label}: {count}")
