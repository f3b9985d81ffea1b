"""SNAP-1 applies each kind of command during a snapshot, whatever the seed."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from conformance.plugins.broken import Machine
from conformance.plugins.lists import Lists, commands_in
from conformance.trials import after
from support.effort import EFFORT

from dengine_sm import Outcome, Survives, in_thread
from dengine_sm.conformance import Workload
from dengine_sm.conformance._checks.each_command import snapshot_before_each_command
from dengine_sm.conformance._subject.key_value_model import KeyValueModel
from dengine_sm.conformance._subject.key_value_workload import WRITES
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.contract import Entry
from dengine_sm.kv import MemoryEngine

EXAMPLES = [b"new a", b"add a x", b"add a y", b"turn a", b"take a x", b"trim a", b"drop a"]


class InItsOwnPool(Lists):
    async def start(self):
        await super().start()
        self.pool = ThreadPoolExecutor(1)
        self.pool.submit(int).result()

    async def stop(self):
        self.pool.shutdown()

    async def in_background(self, write):
        await asyncio.wrap_future(self.pool.submit(write))


class InItsOwnThread(Lists):
    async def in_background(self, write):
        (thread := threading.Thread(target=write)).start()
        await in_thread(thread.join)


class InTheEventLoop(Lists):
    async def in_background(self, write):
        await asyncio.sleep(0)
        write()

    async def apply_chunk(self, chunk):
        await in_thread(int)
        return await super().apply_chunk(chunk)


class FailsInTheBackground(Lists):
    async def in_background(self, write):
        await in_thread(int, "no number")


class CopiesOnlyForItsFirstSnapshot(Lists):
    """A machine that copies a list only before its first change.

    A later snapshot shares that copy, and so sees the changes that follow.
    """

    copied = frozenset()

    def own(self, lists, name, verb):
        if name in self.copied:
            return lists[name]
        self.copied |= {name} if self.has_snapshot else set()
        return super().own(lists, name, verb)

    has_snapshot = False

    async def in_background(self, write):
        self.has_snapshot = True
        await super().in_background(write)


class WaitsForItsSnapshot(InItsOwnPool):
    forgets = "add"

    async def apply_chunk(self, chunk):
        await self.in_background(int)
        return await super().apply_chunk(chunk)


def findings_of(machine, root, forgets=None, seed=0):
    cls = type(machine.__name__, (machine,), {"forgets": forgets} if forgets else {})
    workload = Workload("lists", EXAMPLES, {"all": lambda one: one.get(b"all")})
    subject = Subject(cls, Survives.NOTHING, workload)
    return after(snapshot_before_each_command, subject, root, seed=seed)[0]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(EFFORT))
@pytest.mark.parametrize(
    ("verb", "commands"),
    [
        ("add", ["new", "add"]),
        ("turn", ["new", "add", "add", "turn"]),
        ("take", ["new", "add", "take"]),
        ("trim", ["new", *["add"] * 4, "trim"]),
    ],
)
def test_a_command_that_changes_a_shared_object_is_found(verb, commands, seed, tmp_path):
    (finding,) = findings_of(Lists, tmp_path, verb, seed)

    assert commands_in(finding) == commands
    assert sum("generate_snapshot_data" in line for line in finding.history) == 1


@pytest.mark.slow
@pytest.mark.parametrize("machine", [InItsOwnPool, InItsOwnThread, InTheEventLoop])
def test_every_way_to_work_in_the_background_is_delayed(machine, tmp_path):
    (finding,) = findings_of(machine, tmp_path, "take")

    assert commands_in(finding) == ["new", "add", "take"]


def test_an_error_of_a_delayed_snapshot_is_reported(tmp_path):
    (finding,) = findings_of(FailsInTheBackground, tmp_path)

    assert finding.what == "generate_snapshot_data fails"
    assert finding.observed.startswith("ValueError")


@pytest.mark.slow
def test_a_mistake_may_need_an_earlier_snapshot(tmp_path):
    (finding,) = findings_of(CopiesOnlyForItsFirstSnapshot, tmp_path)

    assert sum("generate_snapshot_data" in line for line in finding.history) > 1


@pytest.mark.slow
@pytest.mark.parametrize("machine", [InItsOwnThread, WaitsForItsSnapshot])
def test_a_sound_machine_passes(machine, tmp_path):
    assert findings_of(machine, tmp_path) == []


def test_each_kind_of_key_value_write_is_accepted():
    model = KeyValueModel()

    outcomes = {model.apply(Entry(1, 1, 1, 1, command))[0] for command in WRITES}

    assert outcomes == {Outcome.APPLIED}


class HidesDeletedRowsFromViews(Machine):
    class Engine(MemoryEngine):
        def view(self):
            view = super().view()
            scan = view.scan
            view.scan = lambda *ends: (row for row in scan(*ends) if self.get(row[0]) is not None)
            return view


@pytest.mark.slow
def test_a_key_value_machine_gets_each_kind_of_write(tmp_path):
    subject = Subject(HidesDeletedRowsFromViews, Survives.NOTHING)

    (finding,), _ = after(snapshot_before_each_command, subject, tmp_path)

    assert "begins" in "\n".join(finding.history)
