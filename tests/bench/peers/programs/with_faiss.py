"""Groups the similar embeddings of a table with an inverted index, and writes `groups.parquet`.

Usage: with_faiss.py TABLE THRESHOLD PROBES
"""

# mypy: disable-error-code="import-not-found,import-untyped"
import math
import sys

import faiss
import numpy
import pyarrow
import pyarrow.parquet
from faiss.contrib import ivf_tools
from scipy.sparse import csr_array
from scipy.sparse.csgraph import connected_components


def main() -> None:
    path, threshold, probes = sys.argv[1:]
    file = pyarrow.parquet.ParquetFile(path)
    rows = file.metadata.num_rows
    length = file.schema_arrow.field("embedding").type.list_size
    vectors = numpy.empty((rows, length), numpy.float32)
    first = 0
    for batch in file.iter_batches(8_192, columns=["embedding"]):
        vectors[first : first + len(batch)].flat = batch["embedding"].flatten().to_numpy()
        first += len(batch)
    faiss.normalize_L2(vectors)

    lists = 2 * math.isqrt(rows)
    index = faiss.index_factory(length, f"IVF{lists},Flat", faiss.METRIC_INNER_PRODUCT)
    index.cp.niter = 4
    index.train(vectors[:: max(rows // (40 * lists), 1)])
    # Each row is assigned once, for both adding and searching. Rows of one list are searched
    # together, so that the list stays in the cache.
    index.nprobe = int(probes)
    cosines, nearest = index.quantizer.search(vectors, index.nprobe)
    ivf_tools.add_preassigned(index, vectors, numpy.ascontiguousarray(nearest[:, 0]))
    queries, neighbors = [], []
    for chunk in numpy.array_split(numpy.argsort(nearest[:, 0]), 100):
        limits, _, found = ivf_tools.range_search_preassigned(
            index, vectors[chunk], float(threshold), nearest[chunk], cosines[chunk]
        )
        queries.append(numpy.repeat(chunk, numpy.diff(limits).astype(int)))
        neighbors.append(found)

    links = (numpy.concatenate(queries), numpy.concatenate(neighbors))
    graph = csr_array((numpy.ones(len(links[0]), bool), links), (rows, rows))
    _, groups = connected_components(graph, directed=False)
    table = pyarrow.table({"file": file.read(["file"])["file"], "group": groups})
    pyarrow.parquet.write_table(table, "groups.parquet")


if __name__ == "__main__":
    main()
