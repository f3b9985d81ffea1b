"""One caller beside a thread that computes, as in a web worker that renders pages.

    python -m benchmarks.busy [--programs custom machine client] [--seconds 3] [--scratch DIR]

A thread that releases the GIL gets it back from a busy thread only after the switch interval of
5 ms. So the time of a command, in switch intervals, counts its hand-offs. A busy thread that waits
for a core misses some, which flatters the figures. So it gets a core to itself, and a row is
refused if it had under 93% of that core in each of three attempts.

On free-threaded Python, the rows go to a table of their own, with the ratio of the two rates. The
busy thread needs 80% of its core there, and the benchmark fails if a program turns the GIL on.

Each row has new processes. A command sets one of 100 keys to 100 bytes, and all programs but
PySyncObj sync it. Needs the `bench` extra, and an idle Linux host with two cores or more.

PySyncObj runs unbatched, with a tick of 1 ms.
"""

from __future__ import annotations

import argparse
import os
import sqlite3
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from multiprocessing.connection import Connection as Pipe
from pathlib import Path

from benchmarks.custom_machine import Store
from benchmarks.measure import (
    command_line,
    in_new_process,
    process,
    report,
)
from dengine_sm import (
    CustomConnection,
    Machine,
    Table,
    command,
    connect,
)
from dengine_sm._base.system.platform import IS_FREE_THREADED

_KEYS, _ROUND_S = 100, 3.0
_LEAST_SHARE, _ATTEMPTS = 0.93, 3
_LEAST_SHARE_WITHOUT_GIL = 0.8
"""Without the GIL, a program syncs so often that the disk's interrupts take a part of that core."""
_PRAGMAS = "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;"

Put = Callable[[int, bytes], object]


class Typed(Machine):
    rows: Table[int, bytes]

    @command
    def put(self, key: int, value: bytes) -> None:
        self.rows[key] = value


def _put_through(store: CustomConnection) -> Put:
    return lambda key, value: store.execute(b"%d=%b" % (key, value))


def _custom(stack: ExitStack, folder: Path) -> Put:
    return _put_through(stack.enter_context(connect(Store, folder).serve()))


def _machine(stack: ExitStack, folder: Path) -> Put:
    return partial(stack.enter_context(connect(Typed, folder).serve()).execute, Typed.put)


def _only_serve(pipe: Pipe, folder: Path) -> None:
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:-1])
    with connect(Store, folder) as store, store.serve():
        store.execute(b"0=")
        if IS_FREE_THREADED:
            require_no_gil()
        pipe.send(None)
        pipe.recv()


def _client(stack: ExitStack, folder: Path) -> Put:
    stack.enter_context(process(folder, _only_serve, folder))
    return _put_through(stack.enter_context(connect(Store, folder)))


def _sqlite(stack: ExitStack, folder: Path) -> Put:
    db = stack.enter_context(closing(sqlite3.connect(folder / "db", isolation_level=None)))
    db.executescript(f"{_PRAGMAS} CREATE TABLE rows (key INTEGER PRIMARY KEY, value BLOB)")
    return lambda *row: db.execute("REPLACE INTO rows VALUES (?, ?)", row)


def _sqlalchemy(stack: ExitStack, folder: Path) -> Put:
    """Not the ORM, which computes so much that the busy thread stays under 93% on an idle host."""
    import sqlalchemy as sa

    def put(key: int, value: bytes) -> None:
        with engine.begin() as connection:
            connection.execute(replace, {"key": key, "value": value})

    columns = sa.Column("key", sa.Integer, primary_key=True), sa.Column("value", sa.LargeBinary)
    rows = sa.Table("rows", sa.MetaData(), *columns)
    replace = rows.insert().prefix_with("OR REPLACE")
    engine = sa.create_engine(f"sqlite:///{folder}/db")
    stack.callback(engine.dispose)
    sa.event.listen(engine, "connect", lambda db, _: db.executescript(_PRAGMAS))
    rows.create(engine)
    return put


def _pysyncobj(stack: ExitStack, folder: Path) -> Put:
    from benchmarks.custom_peer import SETTINGS, Peer, free_addresses

    peer = Peer(folder, free_addresses(1), SETTINGS[0], 0)
    stack.callback(peer.destroy_synchronous)
    return partial(peer.set, sync=True)


_PROGRAMS = {
    "custom": ("a custom state machine", _custom),
    "machine": ("a `Machine`", _machine),
    "client": ("a client of a process that only serves", _client),
    "sqlite3": ("`sqlite3`", _sqlite),
    "sqlalchemy": ("SQLAlchemy Core on SQLite", _sqlalchemy),
    "pysyncobj": ("PySyncObj", _pysyncobj),
}


def _rate(put: Put, round_s: float) -> float:
    calls, began_s = 0, time.perf_counter()
    while (took_s := time.perf_counter() - began_s) < round_s:
        put(calls % _KEYS, b"%0100d" % time.time_ns())  # a new value, so that nothing skips it
        calls += 1
    return calls / took_s


def _render(core: int, stop: threading.Event) -> float:
    """Compute until the event, and return this thread's share of the core."""
    os.sched_setaffinity(0, [core])
    began_s, cpu_s = time.perf_counter(), time.thread_time()
    while not stop.is_set():
        "".join(f"<li>{number}</li>" for number in range(500))
    return (time.thread_time() - cpu_s) / (time.perf_counter() - began_s)


def require_no_gil() -> None:
    """Fail unless this process runs without the GIL."""
    if not IS_FREE_THREADED or sys._is_gil_enabled():
        raise SystemExit("the GIL is on, so these would be no figures of free-threaded Python")


def _measure(program: str, root: Path, round_s: float) -> tuple[float, float, float]:
    """Return the rate alone, the rate beside the busy thread, and that thread's share of a core."""
    *others, last = sorted(os.sched_getaffinity(0))
    with tempfile.TemporaryDirectory(dir=root) as folder, ExitStack() as stack:
        put = _PROGRAMS[program][1](stack, Path(folder))
        # At first, a new log makes one more system call for each append, and a service imports its
        # server in the background.
        _rate(put, 6)
        alone, stop = _rate(put, round_s / 3), threading.Event()
        for thread in os.listdir("/proc/self/task"):
            with suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread), others)
        share = stack.enter_context(ThreadPoolExecutor(1)).submit(_render, last, stop)
        try:
            beside = _rate(put, round_s)
        finally:
            stop.set()
        if IS_FREE_THREADED:
            require_no_gil()
        return alone, beside, share.result()


def report_row(name: str, measure: Callable[[], tuple[float, float, float]]) -> bool:
    """Print the first attempt in which the busy thread had its core, and tell if there was one."""
    for _ in range(_ATTEMPTS):
        alone, beside, share = measure()
        if share >= (_LEAST_SHARE_WITHOUT_GIL if IS_FREE_THREADED else _LEAST_SHARE):
            cells = {"Alone": f"{alone:,.0f}/s", "Beside the thread": f"{beside:,.0f}/s"}
            if IS_FREE_THREADED:
                report("busy_without_gil", name, cells | {"Ratio": f"{beside / alone:.2f}"})
            else:
                intervals = 1 / beside / sys.getswitchinterval()
                report("busy", name, cells | {"Switch intervals": f"{intervals:.1f}"})
            return True
        print(f"{name}: refused, because the busy thread had {share:.1%} of a core", flush=True)
    return False


def run(root: Path, programs: Sequence[str] = tuple(_PROGRAMS), round_s: float = _ROUND_S) -> None:
    """Print a row for each program, and fail if one is refused."""
    if sys.platform != "linux" or len(os.sched_getaffinity(0)) < 2:
        raise SystemExit("this benchmark needs Linux, and two cores or more")
    refused = [
        one
        for one in programs
        if not report_row(_PROGRAMS[one][0], partial(in_new_process, _measure, one, root, round_s))
    ]
    if refused:
        raise SystemExit(f"repeat on an idle host, with --programs {' '.join(refused)}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.busy", description=__doc__)
    parser.add_argument("--programs", nargs="+", choices=_PROGRAMS, default=tuple(_PROGRAMS))
    parser.add_argument("--seconds", type=float, default=_ROUND_S, help="beside the thread")
    with command_line(parser) as (scratch, asked):
        run(scratch, asked.programs, asked.seconds)
