"""The lag of a continuous backup, and the requests that object storage charges for.

    python -m benchmarks.backup [--commits 10000] [--seconds 8] [--scratch DIR]

First, a key-value node takes puts at full speed, and uploads them to a directory.

Then a node commits once a second, and uploads to a bucket in memory. The backup's clock is manual,
so hours take seconds. Each commit replaces one of 2,000 rows of 100 bytes. The backup has its
default interval, and a retention of 30 days. The bucket counts requests as S3 does. Each takes
30 ms, plus its size at 20 MB/s. The restore runs in the same process, and waits for these times.
"""

from __future__ import annotations

import argparse
import asyncio
import io
import math
import shutil
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any
from unittest.mock import patch

from benchmarks.measure import command_line, report
from dengine_sm import Machine, NodeBuilder, NodeConfig, Table, command, connect
from dengine_sm.backup import ObjectExistsError, ObjectMissingError
from dengine_sm.cli import main
from dengine_sm.config import BackupSection, HistorySection, NodeSection
from dengine_sm.kv import Put, encode_command
from dengine_sm.node._backup import shipper, targets

_COMMITS, _FULL_SPEED_S = 10_000, 8.0
_REQUEST_S, _BYTES_PER_S, _PAGE_NAMES = 0.03, 20e6, 1000


class Notes(Machine):
    texts: Table[int, str]

    @command
    def write(self, number: int) -> None:
        self.texts[number] = f"{number:100}"


def _report(figure: str, text: str) -> None:
    report("backup", figure, {"Measured": text})


class Bucket:
    """A `BackupTarget` that counts requests as S3 does, and spends the time of each."""

    name = "memory://notes"

    def __init__(self, objects: dict[str, bytes], spend: Callable[[float], object]) -> None:
        self.objects, self._spend = objects, spend
        self.requests: list[str] = []
        self.on_shipment: Callable[[Callable[[], None]], None] = lambda upload: upload()

    def _request(self, kind: str, size_bytes: int = 0) -> None:
        self.requests.append(kind)
        self._spend(_REQUEST_S + size_bytes / _BYTES_PER_S)

    def create(self, name: str, data: bytes) -> None:
        if name.startswith("log/") and "-" not in name:
            self.on_shipment(lambda: self._request("shipment", len(data)))
        else:
            self._request("other PUT", len(data))
        if self.objects.setdefault(name, data) is not data:
            raise ObjectExistsError(name)

    def read(self, name: str) -> bytes:
        self._request("GET", len(data := self.objects.get(name, b"")))
        if not data:
            raise ObjectMissingError(name)
        return data

    def list(self, prefix: str) -> Sequence[str]:
        return self.list_from(prefix, "")

    def list_from(self, prefix: str, after: str) -> Sequence[str]:
        names = sorted(one for one in self.objects if one.startswith(prefix) and one > after)
        for _ in range(math.ceil(len(names) / _PAGE_NAMES) or 1):
            self._request("LIST")
        return names

    def delete(self, name: str) -> None:
        self.delete_many([name])

    def delete_many(self, names: Sequence[str]) -> None:
        self._request("bulk delete")
        for name in names:
            self.objects.pop(name, None)

    def close(self) -> None:
        pass


class Service:
    """The `BackupClock` of a service that commits whenever the backup lets a second pass."""

    def __init__(self, last_s: int) -> None:
        self.bucket = Bucket({}, self._advance)
        self.bucket.on_shipment = self._ship
        self.write: Callable[[int], object] | None = None
        self.has_ended = threading.Event()
        self._now_s, self._began_s, self._last_s = 0.0, time.time(), last_s
        self._commits = self._shipped = 0
        self.worst_lag_s = 0.0

    def now(self) -> float:
        return self._now_s

    def wall(self) -> float:
        return self._began_s + self._now_s

    def sleep(self, seconds: float, wake: threading.Event) -> None:
        if self._shipped == self._last_s:
            self.has_ended.set()
        if not wake.wait(0.01 if self.write is None or self.has_ended.is_set() else 0):
            self._advance(seconds)

    async def wait(self, seconds: float, future: asyncio.Future[Any]) -> None:
        await asyncio.wait([future], timeout=seconds)

    def _advance(self, seconds: float) -> None:
        self._now_s += seconds if self.write else 0
        while self.write and self._commits < min(int(self._now_s), self._last_s):
            self._commits += 1
            self.write(self._commits)

    def _ship(self, upload: Callable[[], None]) -> None:
        oldest_s, self._shipped = self._shipped + 1, self._commits
        upload()
        self.worst_lag_s = max(self.worst_lag_s, self._now_s - oldest_s)


def _simulate(directory: Path, seconds: int) -> Service:
    service = Service(seconds)
    with (
        patch.object(shipper, "RealClock", lambda: service),
        patch.object(targets, "load_target", lambda *_: service.bucket),
        connect(Notes, directory, backup=Bucket.name, history=HistorySection("30d")) as notes,
        notes.serve(),
    ):
        notes.execute(Notes.write, 0)
        service.write = lambda number: notes.execute(Notes.write, number % 2000)
        service.has_ended.wait()
    shutil.rmtree(directory)
    return service


def _restore(title: str, objects: dict[str, bytes], directory: Path) -> None:
    source = directory.with_name("backup")
    (source / "branches").mkdir(parents=True, exist_ok=True)
    (source / "branches" / "00000001").touch()  # so that the command opens it as a backup
    bucket, began_s = Bucket(objects, time.sleep), time.perf_counter()
    with patch.object(targets, "DirectoryTarget", lambda _: bucket), redirect_stdout(io.StringIO()):
        arguments = ["restore", str(source), "--target", str(directory)]
        if main(arguments, standalone_mode=False):
            raise RuntimeError("the restore has failed")
    _report(title, f"{len(bucket.requests)} requests, {time.perf_counter() - began_s:.1f} s")
    shutil.rmtree(directory)


async def _report_full_speed(directory: Path, seconds: float) -> None:
    (target := directory / "backup").mkdir(parents=True)
    config = NodeConfig(NodeSection(data_dir=directory / "data"), backup=BackupSection(target))
    puts = [encode_command(Put(b"%d" % number, bytes(100))) for number in range(1000)]
    async with NodeBuilder(config).build() as node:
        count, worst_s, end_s = 0, 0.0, time.monotonic() + seconds
        while (is_writing := time.monotonic() < end_s) or node.status().backup.lag_entries:
            count += len(await node.propose_many(puts)) if is_writing else 0
            await asyncio.sleep(0 if is_writing else 0.01)
            worst_s = max(worst_s, node.status().backup.lag_s)
    _report("worst lag at full speed", f"{worst_s:.2f} s, at {count / seconds:,.0f}/s")


def run(directory: Path, commits: int = _COMMITS, seconds: float = _FULL_SPEED_S) -> None:
    """Print every figure."""
    asyncio.run(_report_full_speed(directory / "puts", seconds))
    service = _simulate(data := directory / "data", commits)
    counts = Counter(service.bucket.requests)
    reads, uploads = counts.pop("GET"), counts["shipment"]
    _report("worst lag at one commit a second", f"{service.worst_lag_s:.2f} s")
    _report("writes, listings and deletes for each upload", f"{counts.total() / uploads:.2f}")
    _report("reads for each upload", f"{reads / uploads:.2f}")
    _restore("a restore of those commits", service.bucket.objects, data)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.backup", description=__doc__)
    parser.add_argument("--commits", type=int, default=_COMMITS, help="to simulate")
    parser.add_argument("--seconds", type=float, default=_FULL_SPEED_S, help="at full speed")
    with command_line(parser) as (scratch, asked):
        run(scratch, asked.commits, asked.seconds)
