"""A target that fails, hangs or is slow: what readers and the writer make of it."""

import asyncio
import shutil
import subprocess
import sys
import threading
from collections import Counter
from itertools import count

import pytest
from node.backup.stepped import Backup, MemoryTarget, Watched, restore
from support.cli import cli_async
from support.variants import spread

from dengine_sm._tools.verify import verify_continuous
from dengine_sm.backup import TargetUnavailableError
from dengine_sm.config import HistorySection
from dengine_sm.log._embedded import Tail
from dengine_sm.node._backup import downloads, layout, merging, reader
from dengine_sm.node._backup.schedule import CHECK_S
from dengine_sm.node._backup.targets import SUPPLIED


@pytest.fixture
async def backup(tmp_path, monkeypatch):
    """A writer of a second branch, whose history has snapshots and merged ranges."""
    monkeypatch.setattr(merging, "LEAST_SHIPMENTS", 4)
    target, history = MemoryTarget(), HistorySection("30d")
    async with Backup(tmp_path / "lost", target, history=history) as lost:
        for _ in range(2):
            await lost.ship(6)
            await lost.snapshot()
        await lost.ship(2)
    await asyncio.to_thread(restore, target, tmp_path / "data")
    async with Backup(tmp_path / "data", target, history=history) as backup:
        await backup.ship(3)
        yield backup


def failing(fatal):
    """Return a hook that fails one request, and a list that has its name afterwards."""

    def before(method, name):
        if next(numbers) == fatal:
            failed.append(name)
            raise TargetUnavailableError("it is down")

    numbers, failed = count(), []
    return before, failed


def entries_after_restore(target, data):
    restore(target, data)
    entries = [entry for block in Tail(data / "log").read() for entry in block]
    shutil.rmtree(data)
    return entries


def result_of_verify(target, _):
    SUPPLIED.set({target.name: lambda: target})
    return verify_continuous(target.name, None, lambda _: None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("read", "deadline_s"), spread([entries_after_restore, result_of_verify], [reader.READ_S, 0])
)
async def test_a_reader_repeats_a_failed_request_and_never_takes_it_for_damage(
    backup, read, deadline_s, tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(reader, "READ_S", deadline_s)
    monkeypatch.setattr(reader, "BRIEF_S", deadline_s)
    expected, errors = await asyncio.to_thread(read, backup.target, tmp_path / "new"), 0

    for fatal in count():
        before, failed = failing(fatal)
        try:
            observed = await asyncio.to_thread(
                read, Watched(backup.target, before), tmp_path / "new"
            )
        except TargetUnavailableError as exc:
            assert str(exc) == "it is down"
            errors += 1
        else:
            assert observed == expected
        if not failed:
            break

    assert (fatal > 10, bool(errors), caplog.text) == (True, not deadline_s, "")


@pytest.mark.slow
async def test_the_writer_never_takes_a_failed_request_for_a_loss(backup, caplog):
    snapshots = backup.target.list("snapshots/")
    for fatal in count():
        await backup.ship(5)
        backup.begin()  # it has to read what it would otherwise know
        backup.rounds.patience_s, (backup.before, failed) = 0, failing(fatal)

        await backup.steps(0)

        if not failed:
            break
        assert backup.rounds.error == "it is down"
        await backup.steps(CHECK_S)
        assert backup.rounds.error is None
    assert (fatal > 15, backup.target.list("snapshots/")) == (True, snapshots)
    assert not any(word in caplog.text for word in ("damaged", "missing", "vanished"))


async def test_a_restore_downloads_each_object_once(backup, tmp_path):
    requests = Counter()
    target = Watched(backup.target, lambda *request: requests.update([request]))

    await asyncio.to_thread(restore, target, tmp_path / "new")

    assert {*requests.values()} == {1}
    assert {name for _, name in requests} >= {*backup.target.list("log/")}


async def test_a_restore_downloads_several_ranges_at_a_time(tmp_path):
    def meet(method, name):
        if layout.range_name(1, 1) <= name <= layout.range_name(1, downloads.AT_ONCE):
            barrier.wait()

    barrier = threading.Barrier(downloads.AT_ONCE, timeout=30)
    async with Backup(tmp_path / "data", MemoryTarget()) as backup:
        await backup.steps(0)
        last = await backup.ship(20)

    assert await asyncio.to_thread(restore, Watched(backup.target, meet), tmp_path / "new") == last


_HUNG_UNDER_GEVENT = """
import _thread, sys
hang = _thread.allocate_lock()  # blocks its real thread, as a hung mount does
from gevent import monkey
monkey.patch_all()
from support.journal import Journal
from support.polling import until
from dengine_sm import connect

def like_a_hung_mount(event, arguments):
    if event == "open" and hang.locked() and sys.argv[2] in str(arguments[0]):
        hung.append(arguments[0])
        with hang:
            pass

hung = []
sys.addaudithook(like_a_hung_mount)
with connect(Journal, sys.argv[1], backup=sys.argv[2]).serve() as journal:
    with hang:
        until(lambda: journal.execute(Journal.append, "before") and hung)
        journal.execute(Journal.append, "while it hangs")
"""


@pytest.mark.slow
async def test_a_hung_directory_delays_no_commit_under_gevent(tmp_path, pytestconfig):
    pytest.importorskip("gevent")
    (target := tmp_path / "backup").mkdir()
    command = [sys.executable, "-c", _HUNG_UNDER_GEVENT, tmp_path / "data", target]

    subprocess.run(command, check=True, timeout=60, cwd=pytestconfig.rootpath / "tests")

    assert "while it hangs" in (await cli_async("dump", "--target", target)).stdout
