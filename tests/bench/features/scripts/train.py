"""Cross-validates a logistic regression in five folds, and then fits it to all embeddings."""

from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import cross_val_score
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from vectors import read_files, read_vectors

if __name__ == "__main__":
    vectors = read_vectors()
    labels = [file.split("/")[0] for file in read_files().to_pylist()]
    probe = make_pipeline(StandardScaler(), LogisticRegression(C=0.02, class_weight="balanced"))
    print(cross_val_score(probe, vectors, labels, cv=5).mean())
    probe.fit(vectors, labels)
