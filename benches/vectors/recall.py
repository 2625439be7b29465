#!/usr/bin/env python3
"""Compares the recall and the speed of an HNSW index with faiss, before and after half of the vectors are replaced.

It needs `pip install faiss-cpu hiredis numpy redis`, and the embeddings that embed.py makes.
Both sides answer one query after another. Quorate is a member of its own, and gets the queries through a socket as one
pipeline. faiss runs in this process.
"""

import argparse
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass

import faiss
import numpy
import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry

INDEX = "recall"
NEIGHBORS = 10
QUERIES = 1000
LINKS = 16
EF_CONSTRUCTION = 200
EF_RUNTIMES = (10, 32, 100, 300)
ROUNDS = 5
WRITES_PER_PIPELINE = 500


@dataclass
class Round:
    """The numbers of the vectors that each query has found, and the time of all queries."""

    found: list[list[int]]
    seconds: float

    def recall(self, expected: numpy.ndarray) -> float:
        hits = sum(len(set(own) & set(exact)) for own, exact in zip(self.found, expected, strict=True))
        return hits / expected.size


def index_field(client: redis.Redis, name: bytes) -> bytes | int:
    reply = client.execute_command("FT.INFO", INDEX)
    return reply[reply.index(name) + 1]


def store(client: redis.Redis, vectors: numpy.ndarray) -> None:
    """Writes the vectors under the keys from 0 on, and waits until the graph has all of them."""
    began = time.perf_counter()
    for start in range(0, len(vectors), WRITES_PER_PIPELINE):
        pipeline = client.pipeline(transaction=False)
        for number, vector in enumerate(vectors[start : start + WRITES_PER_PIPELINE], start):
            pipeline.hset(f"{INDEX}:{number}", "vector", vector.tobytes())
        pipeline.execute()

    while unlinked := index_field(client, b"unlinked_vectors"):
        print(f"\r{unlinked} vectors are left to link ", end="", flush=True)
        time.sleep(1)

    seconds = time.perf_counter() - began
    megabytes = float(index_field(client, b"total_index_memory_sz_mb"))
    print(f"\rQuorate has linked {len(vectors)} vectors in {seconds:.0f} s, and needs {megabytes:.0f} MB")


def build_faiss_graph(vectors: numpy.ndarray) -> faiss.IndexHNSWFlat:
    began = time.perf_counter()
    graph = faiss.IndexHNSWFlat(vectors.shape[1], LINKS, faiss.METRIC_INNER_PRODUCT)
    graph.hnsw.efConstruction = EF_CONSTRUCTION
    graph.add(vectors)
    print(f"faiss has linked {len(vectors)} vectors in {time.perf_counter() - began:.0f} s")
    return graph


def ask_quorate(client: redis.Redis, queries: numpy.ndarray, ef: int) -> Round:
    text = f"*=>[KNN {NEIGHBORS} @vector $query EF_RUNTIME {ef}]"
    pipeline = client.pipeline(transaction=False)
    for query in queries:
        pipeline.execute_command(
            "FT.SEARCH", INDEX, text, "NOCONTENT", "PARAMS", 2, "query", query.tobytes(), "DIALECT", 2
        )

    began = time.perf_counter()
    replies = pipeline.execute()
    seconds = time.perf_counter() - began
    return Round([[int(key.split(b":")[1]) for key in reply[1:]] for reply in replies], seconds)


def ask_faiss(graph: faiss.IndexHNSWFlat, queries: numpy.ndarray, ef: int) -> Round:
    graph.hnsw.efSearch = ef
    began = time.perf_counter()
    _, found = graph.search(queries, NEIGHBORS)
    return Round(found.tolist(), time.perf_counter() - began)


def median_of(pairs: list[tuple[Round, Round]], figure: Callable[[Round, Round], float]) -> float:
    return statistics.median(figure(*pair) for pair in pairs)


def compare(client: redis.Redis, vectors: numpy.ndarray, queries: numpy.ndarray) -> None:
    """Prints a table. faiss cannot remove vectors from a graph, so it always builds a new one."""
    _, expected = faiss.knn(queries, vectors, NEIGHBORS, faiss.METRIC_INNER_PRODUCT)
    graph = build_faiss_graph(vectors)

    print("| ef | recall, faiss | Quorate | queries a second, faiss | Quorate | ratio |")
    for ef in EF_RUNTIMES:
        pairs = [(ask_faiss(graph, queries, ef), ask_quorate(client, queries, ef)) for _ in range(ROUNDS)]
        recalls = " | ".join(f"{side.recall(expected):.3f}" for side in pairs[-1])

        faiss_rate = median_of(pairs, lambda theirs, _: QUERIES / theirs.seconds)
        own_rate = median_of(pairs, lambda _, ours: QUERIES / ours.seconds)
        ratio = median_of(pairs, lambda theirs, ours: theirs.seconds / ours.seconds)
        print(f"| {ef} | {recalls} | {faiss_rate:.0f} | {own_rate:.0f} | {ratio:.2f} |", flush=True)


def measure(client: redis.Redis, rows: numpy.ndarray) -> None:
    indexed_count = (len(rows) - QUERIES) * 2 // 3
    queries, vectors, replacements = numpy.split(rows, [QUERIES, QUERIES + indexed_count])

    attributes = f"TYPE FLOAT32 DIM {rows.shape[1]} DISTANCE_METRIC COSINE M {LINKS} EF_CONSTRUCTION {EF_CONSTRUCTION}"
    client.execute_command(*f"FT.CREATE {INDEX} PREFIX 1 {INDEX}: SCHEMA vector VECTOR HNSW 10 {attributes}".split())
    store(client, vectors)
    compare(client, vectors, queries)

    print("\nHalf of the vectors are replaced.")
    store(client, replacements)
    compare(client, numpy.concatenate([replacements, vectors[len(replacements) :]]), queries)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="a release build of quorate")
    parser.add_argument("file", help="the embeddings; two thirds are indexed, and the rest replace half of those")
    options = parser.parse_args()

    rows = numpy.random.default_rng(1).permutation(numpy.load(options.file))
    faiss.normalize_L2(rows)
    faiss.omp_set_num_threads(1)

    with tempfile.TemporaryDirectory() as folder:
        port = free_port()
        flags = f"--bootstrap --port {port} --peer 127.0.0.1:{free_port()} --admin 127.0.0.1:{free_port()}"
        member = subprocess.Popen([options.binary, "serve", "--dir", folder, *flags.split()], stderr=subprocess.DEVNULL)
        try:
            redis.Redis(port=port, retry=Retry(ConstantBackoff(0.1), 100)).ping()
            measure(redis.Redis(port=port, protocol=2, socket_timeout=None), rows)
        finally:
            member.kill()
            member.wait()


if __name__ == "__main__":
    main()
