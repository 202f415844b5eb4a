"""Groups the similar embeddings with an inverted index, and writes `out.parquet`."""

import math

import faiss
import numpy
import pyarrow
import pyarrow.parquet
from faiss.contrib import ivf_tools
from scipy.sparse import csr_array
from scipy.sparse.csgraph import connected_components

from vectors import read_files, read_vectors

THRESHOLD = 0.9
# The fewest with which the index finds 95 % of the planted pairs.
PROBES = 2


def main() -> None:
    vectors = read_vectors()
    rows, length = vectors.shape
    faiss.normalize_L2(vectors)

    lists = 2 * math.isqrt(rows)
    index = faiss.index_factory(length, f"IVF{lists},Flat", faiss.METRIC_INNER_PRODUCT)
    index.cp.niter = 4
    index.train(vectors[:: max(rows // (40 * lists), 1)])
    # Each row is assigned once, for both adding and searching. Rows of one list are searched
    # together, so that the list stays in the cache.
    index.nprobe = PROBES
    cosines, nearest = index.quantizer.search(vectors, index.nprobe)
    ivf_tools.add_preassigned(index, vectors, numpy.ascontiguousarray(nearest[:, 0]))
    queries, neighbors = [], []
    for chunk in numpy.array_split(numpy.argsort(nearest[:, 0]), 100):
        limits, _, found = ivf_tools.range_search_preassigned(
            index, vectors[chunk], THRESHOLD, nearest[chunk], cosines[chunk]
        )
        queries.append(numpy.repeat(chunk, numpy.diff(limits).astype(int)))
        neighbors.append(found)

    links = (numpy.concatenate(queries), numpy.concatenate(neighbors))
    graph = csr_array((numpy.ones(len(links[0]), bool), links), (rows, rows))
    _, groups = connected_components(graph, directed=False)
    table = pyarrow.table({"file": read_files(), "group": groups})
    pyarrow.parquet.write_table(table, "out.parquet")


if __name__ == "__main__":
    main()
