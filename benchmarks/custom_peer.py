"""The dict of `custom_machine.py` in PySyncObj, and a process that calls it."""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from itertools import count
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from typing import Any

from pysyncobj import SyncObj, SyncObjConf, SyncObjException, replicated

from benchmarks.custom_machine import (
    MOST_THREADS,
    VALUE,
    in_threads,
    next_key,
    rows_of,
)

_LOST_S = 5
"""A call may get no answer when the leader changes."""
SETTINGS = [
    {"appendEntriesUseBatch": is_batched, "appendEntriesPeriod": period_s, "autoTickPeriod": tick_s}
    for is_batched, period_s, tick_s in [
        (False, 0.1, 0.001),
        (False, 0.1, 0.0001),
        (True, 0.001, 0.001),
        (True, 0.001, 0.0001),
        (True, 0.01, 0.005),
    ]
]


class Peer(SyncObj):
    """The node with the first of some addresses. It writes a journal, but does not sync it."""

    def __init__(
        self, folder: Path, addresses: Sequence[str], settings: dict[str, Any], keys: int
    ) -> None:
        folder.mkdir(exist_ok=True)
        files = {"journalFile": str(folder / "journal"), "fullDumpFile": str(folder / "dump")}
        # By default, a node that starts before the others waits for 5 s.
        conf = SyncObjConf(**files, **settings, connectionRetryTime=0.1, bindAddress=addresses[0])
        conf.logCompactionMinEntries = 10**9  # our rounds are too short for a snapshot, too
        super().__init__(addresses[0], addresses[1:], conf)
        self.rows = rows_of(keys)

    @replicated
    def set(self, key: bytes, value: bytes) -> None:
        self.rows[key] = value


def free_addresses(nodes: int) -> list[str]:
    with ExitStack() as stack:
        probes = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(nodes)]
        return [f"127.0.0.1:{one.getsockname()[1]}" for one in probes]


def _with_callbacks(peer: Peer, keys: int, callers: int, round_s: float) -> float:
    def done(_: object, error: int) -> None:
        if not error:
            next(committed)
        room.release()

    room, committed, began_s = threading.Semaphore(callers), count(), time.perf_counter()
    while time.perf_counter() < began_s + round_s and room.acquire(timeout=_LOST_S):
        peer.set(next_key(keys), VALUE, callback=done)
    all(room.acquire(timeout=_LOST_S) for _ in range(callers))
    return next(committed) / (time.perf_counter() - began_s)


def serve_peer(
    pipe: Pipe, folder: Path, addresses: Sequence[str], settings: dict[str, Any], keys: int
) -> None:
    """Answer `(callers, seconds)` with a rate of writes."""

    def write(_: int) -> None:
        while True:
            with suppress(SyncObjException):  # the leader has changed
                return peer.set(next_key(keys), VALUE, sync=True, timeout=_LOST_S)

    peer = Peer(folder, addresses, settings, keys)
    pipe.send(None)
    for callers, round_s in iter(pipe.recv, None):
        write(0)  # waits for a leader
        if callers > MOST_THREADS:
            pipe.send(_with_callbacks(peer, keys, callers, round_s))
        else:
            pipe.send(in_threads(write, callers, round_s))
    peer.destroy_synchronous()
    with suppress(ChildProcessError):
        os.wait()  # for the fork that writes a snapshot
