"""The rows of a backend that applies small puts, without a node or a log."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from benchmarks.costs.bench import BACKENDS, Bench, Row

_BARE_LIBRARIES = {"rocksdb": "RocksDB", "lmdb": "LMDB", "sqlite": "SQLite"}
"""The library of each backend that has one in Python. Any other backend is compared with a dict."""


def _apply(side: str, is_one_chunk: bool, backend: str, bench: Bench, size: int) -> float:
    chunk_size = size if is_one_chunk else 1
    return bench.ask_program("chunks", side, backend, bench.new_path("state"), size, chunk_size)


def rows() -> Iterator[Row]:
    for name, is_one_chunk in ("one chunk", True), ("chunks of one entry", False):
        for backend in BACKENDS:
            library = _BARE_LIBRARIES.get(backend, "a dict")
            ours = partial(_apply, "backend", is_one_chunk, backend)
            theirs = partial(_apply, "bare", is_one_chunk, backend)
            yield Row(f"{name}, {backend}", ours, f"batches of {library}", theirs)
