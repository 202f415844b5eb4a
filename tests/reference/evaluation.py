"""Checks the output of `evaluate` against scikit-learn. tests/cluster/evaluation.rs runs it.

Usage: evaluation.py LABELS.csv ROWS.csv EVALUATION.json

The files are a dataset's labels, the rows of its job, and the output of `dlc --json evaluate`.
"""

import csv
import json
import sys

from numpy.testing import assert_allclose, assert_array_equal
from sklearn.metrics import accuracy_score, confusion_matrix, precision_recall_fscore_support

# No label has a control character.
OTHER = "\tother"


def read_labels(path):
    with open(path, encoding="utf-8", newline="") as file:
        return {row["file"]: row["label"] for row in csv.DictReader(file)}


def main(labels_path, rows_path, evaluation_path):
    truths = {file: label for file, label in read_labels(labels_path).items() if label}
    rows = read_labels(rows_path)
    y_true = list(truths.values())
    y_pred = [rows[file] for file in truths]
    with open(evaluation_path, encoding="utf-8") as file:
        evaluation = json.load(file)

    def column(name):
        return [entry[name] for entry in evaluation["classes"]]

    classes = sorted(set(y_true))
    assert_array_equal(column("label"), classes)
    assert_array_equal(evaluation["labelled"], len(y_true))
    assert_array_equal(evaluation["correct"], accuracy_score(y_true, y_pred, normalize=False))
    assert_allclose(evaluation["accuracy"], accuracy_score(y_true, y_pred), rtol=1e-12)

    precision, recall, _, support = precision_recall_fscore_support(
        y_true, y_pred, labels=classes, zero_division=0
    )
    assert_allclose(column("precision"), precision, rtol=1e-12)
    assert_allclose(column("recall"), recall, rtol=1e-12)
    assert_array_equal(column("support"), support)

    merged = [label if label in classes else OTHER for label in y_pred]
    matrix = confusion_matrix(y_true, merged, labels=[*classes, OTHER])
    assert_array_equal(evaluation["confusion"], matrix[:-1])
    print(f"scikit-learn agrees on {len(y_true)} labelled rows in {len(classes)} classes")


if __name__ == "__main__":
    main(*sys.argv[1:])
