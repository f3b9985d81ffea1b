"""`connect` under gevent, after a raw fork, in a notebook, and on a directory that changes."""

from __future__ import annotations

import asyncio
import decimal
import shutil
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from decimal import Decimal

import pytest
from connect.election_clock import worker_state
from support.applications import builder, node_of
from support.polling import until
from support.site import site

from dengine_sm import ClientError, DataLossError, ManualClock, NodeConfig, connect
from dengine_sm.config import NodeSection, ServerSection, SnapshotSection

SITE = site()
COUNTER = """
from datetime import timedelta
from dengine_sm import Machine, command, connect, query

class Counter(Machine):
    count: int = 0

    @command
    def add(self) -> int:
        self.count += 1
        return self.count

    @command
    def tick(self) -> None:
        self.call_later(timedelta(milliseconds=20), Counter.tick)

    @query
    def total(self) -> int:
        return self.count
"""
GEVENT = """
import asyncio, gevent
counters = [connect(Counter, name) for name in ("one/", "two/")]
gevent.joinall([gevent.spawn(one.serve) for one in counters], raise_error=True)
calls = [gevent.spawn(one.execute, Counter.add) for one in counters * 3]
print(sorted(call.get() for call in calls), counters[0].query(Counter.total))
asyncio.run(asyncio.sleep(0.001))
"""
PATCH = "\nfrom gevent import monkey; monkey.patch_all(ssl=False)\n"
RAW_FORK = """
import ctypes, os, time
counter = connect(Counter, "data/")
counter.serve()
counter.execute(Counter.add)
time.sleep(0.1)  # until no other thread waits for the interpreter
if not (child := ctypes.PyDLL(None).fork()):  # as uWSGI does: no hook of Python runs
    print(counter.execute(Counter.add), flush=True)
    counter.close()
    os._exit(0)
os.waitpid(child, 0)
print(counter.execute(Counter.add))
"""
GEVENT_FORK = """
import os, time
counter = connect(Counter, "data/")
counter.serve()
counter.execute(Counter.tick)
if not (child := os.fork()):
    time.sleep(0.3)  # its copies of the greenlets may run
    os._exit(0)
for _ in range(20):
    counter.execute(Counter.add)
os.waitpid(child, 0)
counter.close()
counter.serve()
print(counter.query(Counter.total))
"""
GEVENT_FORK_IN_A_COMMAND = """
import os, threading, time, gevent
from dengine_sm import connect
from dengine_sm._adapters.simple import thread
thread._BRIEF_S, parent, pwrite = 5, os.getpid(), os.pwrite
os.pwrite = lambda *args: pwrite(*args) if os.getpid() == parent else os.write(1, b"the child ")
has_begun = threading.Event()

class Echo:
    snapshot_format = "echo/1"
    def apply(self, command):
        has_begun.set()
        time.sleep(0.01)
        return command
    def query(self, query): return b""
    def save(self, path): path.write_text("")
    def load(self, path): pass

with connect(Echo, "data/").serve() as echo:
    has_begun.clear()
    call = gevent.spawn(echo.execute, b"once")
    has_begun.wait()
    if not (child := os.fork()):
        time.sleep(0.3)
        os._exit(0)
    os.waitpid(child, 0)
    print(call.get())
"""
GEVENT_FORK_BEFORE_A_WRITE = """
import os, time, gevent
from dengine_sm.log._embedded import writer
counter, children = connect(Counter, "data/"), []
counter.serve()
counter.execute(Counter.add)
writer._BRIEF_S, parent, pwrite, encode = 60, os.getpid(), os.pwrite, writer.encode
os.pwrite = lambda *args: pwrite(*args) if os.getpid() == parent else os.write(1, b"the child ")

def fork():
    children.append(os.fork())
    if not children[-1]:
        gevent.spawn_later(0.3, os._exit, 0)

writer.encode = lambda fields: gevent.spawn(fork).get() or encode(fields)
try:
    total = counter.execute(Counter.add)
finally:
    time.sleep(0 if children[0] else 60)
print(total)
writer.encode = encode
os.waitpid(children[0], 0)
"""
AT_EXIT = """
import atexit
from dengine_sm import NodeConfig
from dengine_sm.config import ServerSection, StateMachineSection
on_sqlite = StateMachineSection(storage="sqlite")
counter = connect(Counter, NodeConfig(state_machine=on_sqlite, server=ServerSection(enabled=False)))
atexit.register(lambda: print(counter.execute(Counter.add), counter.close()))
atexit.register(counter.serve)  # the last handler runs first
"""
WATCH_LEFT_OPEN = """
with connect(Counter, "data/").serve(), connect(Counter, "data/").serve() as standby:
    totals = standby.watch(Counter.total)
    print(next(totals))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (PATCH + COUNTER + GEVENT, "[1, 1, 2, 2, 3, 3] 3\n"),
        (COUNTER + PATCH + GEVENT, "[1, 1, 2, 2, 3, 3] 3\n"),  # as with gunicorn --preload
        (PATCH + COUNTER + GEVENT_FORK, "20\n"),
        (PATCH + GEVENT_FORK_IN_A_COMMAND, "b'once'\n"),
        (PATCH + COUNTER + GEVENT_FORK_BEFORE_A_WRITE, "2\n"),
        (COUNTER + RAW_FORK, "2\n3\n"),
        (COUNTER + WATCH_LEFT_OPEN, "0\n"),
    ],
    ids=[
        "gevent",
        "gevent after the import",
        "a fork under gevent",
        "a fork under gevent during a custom command",
        "a fork under gevent within a turn of the loop",
        "a fork without hooks",
        "a watch left open",
    ],
)
@pytest.mark.full_exit
def test_a_program_runs_without_a_message(tmp_path, text, expected):
    if PATCH in text:
        pytest.importorskip("gevent")

    (tmp_path / "app.py").write_text(text)

    ran = subprocess.run(
        [sys.executable, "app.py"], cwd=tmp_path, capture_output=True, text=True, timeout=120
    )

    assert (ran.stdout, ran.stderr) == (expected, "")


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info >= (3, 12), reason="starts no thread at exit")
@pytest.mark.full_exit
def test_a_process_takes_over_while_it_exits(tmp_path):
    test_a_program_runs_without_a_message(tmp_path, COUNTER + AT_EXIT, "1 None\n")


@pytest.mark.slow
def test_a_cell_that_runs_again_has_its_edits(tmp_path):
    names, counts = {"__name__": "__main__"}, []
    field = "count: int = 0\n", "count: int = 0\n    more: int = 0\n"

    with ExitStack() as stack:
        for cell in (COUNTER, COUNTER.replace(*field), COUNTER.replace("+= 1", "+= 100")):
            exec(cell, names)
            counter = stack.enter_context(connect(names["Counter"], tmp_path).serve())
            counts.append(counter.execute(names["Counter"].add))

    assert counts == [1, 2, 102]


async def test_a_call_runs_in_its_callers_decimal_context(tmp_path):
    third = "self.queue.append(User(str(Decimal(2) / 3)))"

    async with node_of(SITE, tmp_path) as node:
        with decimal.localcontext(prec=2):
            await node.execute(SITE.do, third)
    with connect(SITE, tmp_path).serve() as primary, connect(SITE, tmp_path).serve() as standby:
        for digits, connection in enumerate([primary, standby, standby.once("key")], 3):
            with decimal.localcontext(prec=digits, rounding=decimal.ROUND_DOWN):
                connection.execute(SITE.do, third)
                assert primary.query(SITE.show, "Decimal(2) / 3") == repr(Decimal(2) / 3)
        primary.execute(SITE.do, "import decimal; decimal.getcontext().prec = 1")
        primary.execute(SITE.do, third)

        observed = primary.query(SITE.show, "[one.name for one in self.queue]")

    assert observed == repr(["0.67", "0.666", "0.6666", "0.66666", str(Decimal(2) / 3)])


async def test_a_query_has_the_present_time(tmp_path):
    clock = ManualClock(1_000_000)
    async with builder(SITE, tmp_path).clock(clock).build() as node:
        clock.advance(5)

        assert await node.query(SITE.show, "self.now.timestamp()") == "1005.0"


async def test_slow_queries_hold_up_nothing_else(tmp_path):
    released = sys.modules[SITE.__module__].released = threading.Event()
    async with node_of(SITE, tmp_path) as node:
        slow = [asyncio.create_task(node.query(SITE.show, "released.wait()")) for _ in range(40)]
        await asyncio.sleep(0)
        try:
            await asyncio.gather(
                node.query(SITE.show, "0"), node.describe_machine(), node.take_snapshot()
            )
        finally:
            released.set()

        assert await asyncio.gather(*slow) == ["True"] * 40


# The directory

ADD = "self.queue.append(User(''))"


@pytest.mark.slow
@pytest.mark.parametrize("part", ["", "log"])
def test_no_write_is_acknowledged_into_a_replaced_directory(tmp_path, part):
    data, acknowledged = tmp_path / "data", 1

    async def replace():
        (data / part).rename(tmp_path / "old")
        (tmp_path / "copy").rename(data / part)

    with connect(SITE, data).serve() as service:
        service.execute(SITE.do, ADD)
        shutil.copytree(data / part, tmp_path / "copy", ignore=shutil.ignore_patterns(".connect"))
        service._dispatcher().run(replace())  # in the node's thread, so that it sees no gap

        while acknowledged < 3:
            try:
                service.execute(SITE.do, ADD)
                acknowledged += 1
            except ClientError as exc:
                assert "was deleted, moved or replaced" in str(exc)

        assert connect(SITE, data, readonly=True).query(SITE.show, "len(self.queue)") == "3"


def test_no_write_is_acknowledged_into_files_that_were_overwritten(tmp_path):
    with connect(SITE, data := tmp_path / "data").serve() as service:
        service.execute(SITE.do, ADD)
        shutil.copytree(data / "log", tmp_path / "copy")
        service.execute(SITE.do, ADD)
        with connect(SITE, data, readonly=True) as reader:
            shutil.copytree(tmp_path / "copy", data / "log", dirs_exist_ok=True)

            with suppress(ClientError):
                service.execute(SITE.do, "pass")
            for name in "ab":
                service.execute(SITE.do, f"self.queue.append(User({name!r} * 200))")

            assert (
                reader.query(SITE.show, "[len(one.name) for one in self.queue]") == "[0, 200, 200]"
            )


def test_a_directory_that_is_gone_is_not_begun_anew(tmp_path):
    with connect(SITE, tmp_path / "data").serve() as service:
        service.execute(SITE.do, ADD)
        (tmp_path / "data").rename(tmp_path / "moved")

        # A command that meets the node as it stops has an unknown outcome, which is a ClientError.
        with pytest.raises((ClientError, DataLossError)):
            while True:
                service.execute(SITE.do, ADD)
        until(lambda: worker_state(service).own.failure)
        with pytest.raises(DataLossError, match="was deleted or emptied while this process"):
            service.once("key").execute(SITE.do, ADD)

        assert not (tmp_path / "data").exists()


@pytest.mark.slow
def test_short_runs_take_snapshots(tmp_path):
    config = NodeConfig(
        node=NodeSection(data_dir=tmp_path),
        snapshot=SnapshotSection(min_log_bytes=8192),
        server=ServerSection(enabled=False),
    )

    for _ in range(2):
        with connect(SITE, config).serve() as script:
            script.execute(SITE.do, "self.owner = User(os.urandom(8192).hex())")

    assert any((tmp_path / "snapshots").iterdir())
