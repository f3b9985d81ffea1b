"""The rows of an aged state, a continuous backup's lag, and the memory of an install."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from benchmarks.costs import states
from benchmarks.costs.bench import BACKENDS, Bench, Row
from dengine_sm.config import BackupSection


def _on_new_state(job: str, backend: str, bench: Bench, size: int) -> float:
    return bench.ask_program("node_job", job, backend, bench.new_path("node"), size)


def _on_stored_keys(job: str, backend: str, bench: Bench, size: int) -> float:
    data = bench.copy(states.keys_with_snapshot(bench, size, backend))
    return bench.ask_program("node_job", job, backend, data, size)


def _upload_interval_s(bench: Bench, size: int) -> float:
    return BackupSection().interval_s


def rows() -> Iterator[Row]:
    for backend in BACKENDS:
        aged = partial(_on_new_state, "aged", backend)
        young = partial(_on_new_state, "young", backend)
        yield Row(f"aged queue, {backend}", aged, "a young queue", young)

    lag = partial(_on_new_state, "lag", "file")
    yield Row(
        "lag of a backup", lag, "the interval of uploads", _upload_interval_s, unit="s of lag"
    )

    for backend in BACKENDS:
        install = partial(_on_stored_keys, "install", backend)
        start = partial(_on_stored_keys, "start", backend)
        yield Row(f"memory of an install, {backend}", install, "a plain start", start, unit="MiB")
