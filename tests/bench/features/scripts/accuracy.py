"""Prints the metrics of each class and the confusion matrix. A file's directory is its label."""

import pyarrow.parquet
from sklearn.metrics import classification_report, confusion_matrix

if __name__ == "__main__":
    rows = pyarrow.parquet.ParquetFile("icons.parquet").read(["file", "label"]).to_pydict()
    truths = [int(file.split("/")[0]) for file in rows["file"]]
    labels = list(map(int, rows["label"]))
    print(classification_report(truths, labels, zero_division=0))
    print(confusion_matrix(truths, labels))
