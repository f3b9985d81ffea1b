from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Mapping
from importlib.machinery import PathFinder
from pathlib import Path

from support.nodes import JournalEngine

from dengine_sm import Entry
from dengine_sm.conformance._faults.nondeterminism import NondeterminismDetector
from dengine_sm.kv import KeyValueStateMachine


class DatingEngine(JournalEngine):
    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        self.written_at = time.time()
        super().write(rows)


def test_a_storage_engine_may_look_at_the_clock(tmp_path: Path) -> None:
    machine = KeyValueStateMachine(tmp_path, DatingEngine(tmp_path))
    machine.start()
    detector = NondeterminismDetector(tmp_path)

    with detector:
        asyncio.run(machine.apply_chunk([Entry(1, 1, 0, 0, b"")]))

    assert detector.found == {}
    machine.stop()


def test_a_lazy_import_is_no_look_at_files(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "imported_late.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("sys.meta_path", [PathFinder])  # without pytest's, as in the kit's process
    detector = NondeterminismDetector(tmp_path / "state")

    with detector:
        __import__("imported_late")

    assert detector.found == {}


def test_a_callback_of_the_garbage_collector_is_not_the_machines_code(tmp_path: Path) -> None:
    detector, times = NondeterminismDetector(tmp_path), []
    gc.callbacks.append(callback := lambda *_: times.append(time.perf_counter()))
    try:
        with detector:
            gc.collect(0)
    finally:
        gc.callbacks.remove(callback)

    assert times
    assert detector.found == {}
