"""What a start commits, records and runs by itself: for a service, a tool, or a trial."""

import asyncio
import shutil
from datetime import timedelta
from functools import cache

import pytest
from node.snapshotting_nodes import published
from node.watched_wallets import host as host
from node.watched_wallets import quick_node, source_of, watched
from support.wallets import crash, rows

from dengine_sm import (
    Machine,
    NodeBuilder,
    NodeConfig,
    StateDivergenceError,
    Survives,
    after_commit,
    command,
    query,
    task,
)
from dengine_sm._base.system.clock import ManualClock
from dengine_sm.application._node_side.commit_loop import Evaluator
from dengine_sm.config import NodeSection
from dengine_sm.node._internal import build_as, core_of
from dengine_sm.node._role import Purpose, Role
from dengine_sm.node._state import noted_options
from dengine_sm.plugins._loader.options import SetOptions

pytestmark = pytest.mark.usefixtures("virtual_time")

SERVICE = Role()
TOOL = Role(purpose=Purpose.TEMPORARY)
TRIAL = Role(purpose=Purpose.TRIAL)

sent = []


@task
async def send(text: str) -> None:
    sent.append(text)


class Alarm(Machine):
    rings: int = 0

    @command
    def set(self, seconds: int) -> None:
        self.call_at(self.now + timedelta(seconds=seconds), Alarm.ring)

    @command
    def ring(self) -> None:
        self.rings += 1

    @command
    def post(self, text: str) -> None:
        after_commit(send, text)

    @query
    def count(self) -> int:
        return self.rings


@cache
def alarm_source():
    return NodeBuilder(NodeConfig()).state_machine(Alarm).source()


@pytest.fixture
def clock():
    return ManualClock()


@pytest.fixture
def alarm(tmp_path, clock):
    def alarm(role=SERVICE, **options):
        config = NodeConfig(NodeSection(data_dir=tmp_path, **options))
        return build_as(role, NodeBuilder(config).clock(clock), alarm_source())

    sent.clear()
    return alarm


# A `Machine`


@pytest.mark.parametrize(("role", "rings"), [(SERVICE, 1), (TOOL, 0)])
async def test_only_a_service_runs_the_overdue_timers_and_the_tasks(alarm, clock, role, rings):
    async with alarm(run_tasks=False) as node:
        await node.execute(Alarm.set, 5)
        await node.execute(Alarm.post, "hello")
        await asyncio.sleep(1)
    left_at = node.last_applied
    assert sent == []
    clock.advance(10)

    async with alarm(role) as node:
        assert await node.query(Alarm.count) == rings
        await asyncio.sleep(1)

        assert sent == ["hello"] * rings
        assert (node.last_applied == left_at) == (role is not SERVICE)


@pytest.mark.parametrize(("stopped_s", "rings"), [(4, 0), (5, 1), (10, 1)])
async def test_a_timer_that_is_due_has_run_when_the_start_returns(
    alarm, clock, monkeypatch, stopped_s, rings
):
    async def never(*_):
        await asyncio.Future()

    async with alarm() as node:
        await node.execute(Alarm.set, 5)
    clock.advance(stopped_s)
    monkeypatch.setattr("dengine_sm.node._start.steps.run_timer", never)

    async with alarm() as node:
        assert await node.query(Alarm.count) == rings


async def test_a_snapshot_covers_a_log_of_format_1_when_the_start_returns(alarm, monkeypatch):
    async def report_old_entries(evaluator):
        await start(evaluator)
        return 1

    start = Evaluator.start
    monkeypatch.setattr(Evaluator, "start", report_old_entries)

    async with alarm() as node:
        assert node.status().snapshot is not None


async def test_a_start_without_timers_commits_nothing(alarm):
    async with alarm() as node:
        await node.execute(Alarm.ring)
    left_at = node.last_applied

    async with alarm() as node:
        assert node.last_applied == left_at


async def test_a_service_runs_a_timer_when_it_is_due(alarm, clock):
    async with alarm() as node:
        await node.execute(Alarm.set, 5)

        clock.advance(5)
        await asyncio.sleep(6)

        assert await node.query(Alarm.count) == 1


async def test_a_tool_commits_on_request(alarm):
    async with alarm():
        pass

    async with alarm(TOOL) as node:
        await node.execute(Alarm.ring)

        assert await node.query(Alarm.count) == 1


# The settings of a machine


def with_settings(**members):
    """Return a wallet whose settings are always due, as the command 7."""
    return watched(settings_command=lambda _, node: b"7", **members)


@pytest.mark.parametrize(
    ("role", "repeats", "at_start", "later"),
    [(SERVICE, True, 1, 3), (SERVICE, False, 1, 1), (TOOL, True, 0, 0)],
)
async def test_a_service_commits_its_settings_and_may_repeat_them_each_minute(
    tmp_path, role, repeats, at_start, later
):
    async with quick_node(with_settings(repeats_settings=repeats), tmp_path, role) as node:
        assert len(await rows(node)) == at_start

        await asyncio.sleep(150)

        assert len(await rows(node)) == later


# The version of a custom machine


@pytest.mark.parametrize(("role", "version"), [(SERVICE, 2), (TOOL, 1)])
async def test_a_tool_leaves_the_version_of_a_local_log(tmp_path, role, version):
    async with quick_node(watched(1), tmp_path) as node:
        await node.propose(b"1")

    async with quick_node(watched(2, same_commands_as=["wallet/1"]), tmp_path, role) as node:
        await node.propose(b"2")

        assert (await rows(node))[-1] == [2, f"wallet/{version}"]


async def test_a_tool_upgrades_no_cluster(host):
    service = await host("service", watched(1))
    await service.propose(b"1")

    visitor = await host("visitor", watched(2, same_commands_as=["wallet/1"]), TOOL)
    await visitor.propose(b"2")
    await service.propose(b"3")

    assert await rows(service) == [[1, "wallet/1"], [2, "wallet/1"], [3, "wallet/1"]]
    assert service.status().snapshot is None


@pytest.mark.parametrize(
    ("role", "survives", "is_left"),
    [
        (SERVICE, Survives.NOTHING, True),
        (SERVICE, Survives.KILL, False),
        (TOOL, Survives.NOTHING, False),
    ],
)
async def test_only_a_service_in_memory_leaves_a_local_snapshot(tmp_path, role, survives, is_left):
    async with quick_node(watched(1, survives), tmp_path, role) as node:
        await node.propose(b"1")

    assert bool(core_of(node).manager.snapshots.list()) == is_left


async def test_the_last_host_leaves_a_snapshot_even_of_a_stored_state(host):
    node = await host("a", watched())
    last = await node.propose(b"1")

    await node.stop()

    assert await published(await host("b", watched())) == [last.index]


async def test_a_host_that_has_replayed_leaves_the_snapshot_to_one_that_has_answered(host):
    first = await host("first", watched(has_reproducible_snapshots=False))
    await first.propose(b"1")
    edited = watched(accepts=lambda *_: False, has_reproducible_snapshots=False)

    await (await host("second", edited, Role(is_service=True))).stop()
    await crash(first)

    assert await rows(await host("third", watched())) == [[1, "wallet/1"]]


# The data directory


@pytest.mark.parametrize(
    ("role", "expected"),
    [(SERVICE, {"size"}), (TOOL, {"url"}), (TRIAL, {"url"})],
)
async def test_only_a_service_changes_the_note_without_a_command(tmp_path, role, expected):
    def with_changed(name):
        both = frozenset({"url", "size"})
        return source_of(watched(), options=SetOptions("wallet", frozenset({name}), both, both))

    async with quick_node(with_changed("url"), tmp_path):
        pass

    async with quick_node(with_changed("size"), tmp_path, role):
        pass

    assert noted_options.options_in(tmp_path).names == expected


async def test_a_copy_compares_its_replay_with_the_answers_of_the_original(tmp_path, caplog):
    async with quick_node(watched(1, Survives.NOTHING), tmp_path / "original", TOOL) as node:
        await node.propose(b"1")
    shutil.copytree(tmp_path / "original", tmp_path / "copy", ignore=shutil.ignore_patterns(".*"))
    edited = watched(1, Survives.NOTHING, accepts=lambda *_: False)
    role = Role(purpose=Purpose.TEMPORARY, original=tmp_path / "original")

    with pytest.raises(StateDivergenceError, match="at log index 1 "):
        await quick_node(edited, tmp_path / "copy", role).start()
