"""The objects and requests of a backup, at one write a second and a retention of 30 days.

python -m benchmarks.backup_month [--days 3] [--scratch DIR]

A real node ships to a bucket in memory. The backup's clock is manual, so a day takes minutes.

Each write replaces one of 2,000 rows of 100 bytes, and the backup has its default interval. The
bucket counts requests as S3 does. Each takes 30 ms, plus its size at 20 MB/s. The restores run
`dengine-sm restore` in the same process, and wait for these times. Each figure is measured once.

The manual's figures for a month follow from three kinds of objects:

- A day adds 20 MiB, which is five full ranges of the log. Up to 32 days are stored, because history
  expires with a snapshot: 160 objects.
- The node takes a snapshot about every 20 hours, of two objects each: 80 objects.
- At most 105 objects do not depend on the age: the uploads of a minute and a half, ranges that are
  not full yet, and the backup's metadata.

A listing of so few objects is one request, so the cost of an upload does not grow. The newest state
needs only the last kind, one snapshot, and the ranges after it. Larger commits add one object for
each 4 MiB.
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

from benchmarks.backup import Notes
from benchmarks.measure import command_line, report
from dengine_sm import connect
from dengine_sm._backup import shipper, targets
from dengine_sm.backup import ObjectExistsError, ObjectMissingError
from dengine_sm.cli import main
from dengine_sm.config import HistorySection

_DAY_S, _SHORT_S = 86_400, 10_000
_REQUEST_S, _BYTES_PER_S, _PAGE_NAMES = 0.03, 20e6, 1000


def _report(figure: str, text: str) -> None:
    report("requests", figure, {"Measured": text})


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
        self._worst_lag_s, self._requests = 0.0, Counter[str]()
        self.fullest: dict[str, bytes] = {}
        """The objects at the moment at which there were most."""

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
            if not self._commits % _DAY_S:
                self._print_day()

    def _ship(self, upload: Callable[[], None]) -> None:
        oldest_s, self._shipped = self._shipped + 1, self._commits
        upload()
        self._worst_lag_s = max(self._worst_lag_s, self._now_s - oldest_s)
        if len(self.bucket.objects) >= len(self.fullest):
            self.fullest = self.bucket.objects.copy()

    def _print_day(self) -> None:
        counts, self.bucket.requests = Counter(self.bucket.requests), []
        priced = (counts.total() - counts["GET"]) / counts["shipment"]
        size_mib = sum(map(len, self.bucket.objects.values())) / 2**20
        snapshots = sum(name.startswith("snapshots/") for name in self.bucket.objects)
        day = self._commits // _DAY_S
        print(f"day {day}: {size_mib:.1f} MiB, {snapshots} snapshots; {dict(counts)}")
        _report("most objects", f"{len(self.fullest)}, by day {day}")
        _report("writes, listings and deletes for each upload", f"{priced:.2f}")
        _report("reads for each upload", f"{counts['GET'] / counts['shipment']:.2f}")
        _report("worst lag", f"{self._worst_lag_s:.2f} s")


def _simulate(directory: Path, seconds: int) -> Service:
    service = Service(seconds)
    with (
        patch.object(shipper, "RealClock", lambda: service),
        patch.object(targets, "load_target", lambda *_: service.bucket),
        connect(Notes, directory, backup=Bucket.name, history=HistorySection("30d")) as notes,
    ):
        notes.execute(Notes.write, 0)
        service.write = lambda number: notes.execute(Notes.write, number % 2000)
        service.has_ended.wait()
    shutil.rmtree(directory)
    return service


def _restore(title: str, objects: dict[str, bytes], directory: Path, *options: str) -> None:
    source = directory.with_name("backup")
    (source / "branches").mkdir(parents=True, exist_ok=True)
    (source / "branches" / "00000001").touch()  # so that the command opens it as a backup
    bucket, began_s = Bucket(objects, time.sleep), time.perf_counter()
    with patch.object(targets, "DirectoryTarget", lambda _: bucket), redirect_stdout(io.StringIO()):
        arguments = ["restore", str(source), "--target", str(directory), *options]
        if main(arguments, standalone_mode=False):
            raise RuntimeError("the restore has failed")
    _report(title, f"{len(bucket.requests)} requests, {time.perf_counter() - began_s:.1f} s")
    shutil.rmtree(directory)


def run(directory: Path, days: int = 3) -> None:
    """Print the figures of each day, and those of restores."""
    data = directory / "data"
    _restore(f"restore of {_SHORT_S:,} commits", _simulate(data, _SHORT_S).bucket.objects, data)
    fullest = _simulate(data, days * _DAY_S).fullest
    _restore("restore of the most objects, with all history", fullest, data)
    _restore("the same without history", fullest, data, "--since", "0s ago")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.backup_month", description=__doc__)
    parser.add_argument("--days", type=int, default=3, help="to simulate")
    with command_line(parser) as (scratch, asked):
        run(scratch, asked.days)
