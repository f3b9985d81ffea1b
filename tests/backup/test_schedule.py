"""When the backup ships what. Each test calls `step` itself, beside a node without a backup."""

import pytest
from backup.clock import VirtualClock
from support.polling import until_async

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm._backup import layout
from dengine_sm._backup.directory import DirectoryTarget
from dengine_sm._backup.ownership import Note
from dengine_sm._backup.rounds import IDLE_S, INTERVAL_S, SILENT_S, Rounds
from dengine_sm._backup.schedule import BRIEF_CLOSE_S, RETRY_SNAPSHOT_S, Schedule
from dengine_sm._base.clock import ManualClock
from dengine_sm.backup import TargetUnavailableError
from dengine_sm.config import NodeSection
from dengine_sm.errors import StorageError
from dengine_sm.kv import Put, encode_command
from dengine_sm.node._internal import core_of
from dengine_sm.node._shipped import Shipped


class Backup:
    """A schedule on a real directory, which records its requests."""

    def __init__(self, node, node_clock, path):
        self.node, self.node_clock, self.clock = node, node_clock, VirtualClock()
        self.requests = []
        self.before = lambda method, name: None
        """Is called before each request, and may raise."""
        self._path, target = path, DirectoryTarget(path)
        for method in ("create", "read", "list", "delete"):
            setattr(target, method, self._recorded(getattr(target, method)))
        core = core_of(node)
        shipped = Shipped(core.directory, core.log, core.snapshotter, core.applier)
        self.rounds = Rounds(shipped, Note(target.name, "token"), lambda: target, self.clock)
        self.schedule = Schedule(shipped, self.rounds, self.clock)

    def _recorded(self, method):
        def request(name, *data):
            self.requests.append(f"{method.__name__} {name.partition('/')[0]}")
            self.before(method.__name__, name)
            return method(name, *data)

        return request

    def step(self, after_s):
        """Let time pass, take a step, and return its requests."""
        self.clock.advance(after_s)
        self.requests = []
        self.next_s = self.schedule.step(self.clock.now())
        return self.requests

    async def put(self, *ttl_ms):
        return (await self.node.propose(encode_command(Put(b"key", b"value", *ttl_ms)))).index

    async def snapshot(self):
        await self.put()
        return (await self.node.take_snapshot()).last_included.index

    def listing(self):
        return layout.list_branches(DirectoryTarget(self._path))[1]


@pytest.fixture
async def backup(tmp_path):
    (path := tmp_path / "backup").mkdir()
    config, clock = NodeConfig(NodeSection(data_dir=tmp_path / "data")), ManualClock()
    async with NodeBuilder(config).clock(clock).build() as node:
        backup = Backup(node, clock, path)
        await backup.put()
        assert "create branches" in backup.step(0)
        yield backup


def fail(error, prefix=""):
    def before(method, name):
        if name.startswith(prefix):
            raise error

    return before


async def test_commits_wait_for_the_next_round_which_makes_five_requests(backup):
    await backup.put()
    last = await backup.put()

    assert backup.step(INTERVAL_S / 2) == []
    assert backup.next_s == INTERVAL_S
    assert backup.step(INTERVAL_S / 2) == [
        *("read branches", "create log", "create ends", "delete ends", "list branches")
    ]
    assert (backup.rounds.shipped, backup.next_s) == (last, 2 * INTERVAL_S)


async def test_an_idle_node_confirms_its_branch_about_once_a_minute(backup):
    for _ in range(2):
        assert backup.step(IDLE_S - 1) == []
        assert backup.step(1) == ["list branches"]


async def test_heartbeats_take_turns_with_confirmations_and_are_no_lag(backup):
    async def heartbeat():
        index = backup.node.last_applied.index
        backup.node_clock.advance(60)
        core_of(backup.node).applier.has_earlier_deadline.set()  # its timer sleeps in real time
        await until_async(lambda: backup.node.last_applied.index > index)

    await backup.put(3_600_000)
    backup.step(1)

    for expected in ("create log", "list branches", "create log"):
        await heartbeat()
        assert backup.step(1) == []
        assert backup.rounds.waiting(backup.rounds.shipped) == 0
        assert backup.step(IDLE_S) == [expected]


async def test_a_failed_round_is_repeated_after_the_interval(backup):
    last, caught_up_s = await backup.put(), backup.rounds.caught_up_s
    backup.before = fail(TargetUnavailableError("it is down"))

    assert len(backup.step(INTERVAL_S)) == 1
    assert (backup.rounds.error, backup.rounds.caught_up_s) == ("it is down", caught_up_s)
    backup.before = lambda *_: None
    assert backup.step(INTERVAL_S / 2) == []
    backup.step(INTERVAL_S)
    assert (backup.rounds.error, backup.rounds.shipped) == (None, last)
    assert backup.rounds.caught_up_s == backup.clock.wall()


@pytest.mark.parametrize(("taken_s", "is_silent"), [(SILENT_S - 1, False), (SILENT_S + 1, True)])
async def test_a_slow_request_counts_as_an_outage_while_it_lasts(backup, taken_s, is_silent):
    def slowly(method, name):
        backup.clock.advance(taken_s)
        errors.append(backup.rounds.error)

    errors, backup.before = [], slowly

    backup.step(IDLE_S)

    assert errors == [f"{backup.rounds.note.target} does not answer" if is_silent else None]
    assert backup.rounds.error is None


async def test_a_flush_does_not_wait_for_the_interval(backup):
    last = await backup.put()

    done = backup.schedule.flush(erases=False)

    assert backup.schedule.wake.is_set()
    backup.step(0)
    assert (done.result(0), backup.rounds.shipped) == (None, last)
    assert not backup.schedule.wake.is_set()


async def test_a_flush_fails_rather_than_retrying_an_upload(backup):
    await backup.snapshot()
    backup.before = fail(error := TargetUnavailableError("it is down"), "parts/")

    done = backup.schedule.flush(erases=False)
    backup.step(0)

    assert done.result(0) is error


async def test_a_close_ships_the_rest_in_a_last_step(backup):
    last = await backup.put()

    backup.schedule.close()
    backup.step(0)

    assert (backup.rounds.shipped, backup.next_s) == (last, None)


async def test_a_snapshot_that_has_failed_waits_longer_than_the_log(backup):
    index = await backup.snapshot()
    backup.before = fail(StorageError("it is refused"), "parts/")
    assert "create parts" in backup.step(1)
    backup.before, last = lambda *_: None, await backup.put()

    assert "create parts" not in backup.step(RETRY_SNAPSHOT_S - 1)
    assert (backup.rounds.shipped, backup.rounds.error) == (last, "it is refused")
    backup.step(2)
    assert (backup.listing().snapshots, backup.rounds.error) == ([index], None)


async def test_an_upload_goes_on_after_an_outage_and_rounds_run_meanwhile(backup):
    def unreadable(method, name):
        if method == "read" and name.startswith("parts/") and backup.clock.now() < IDLE_S + 5:
            raise TargetUnavailableError("it is down")

    index, backup.before = await backup.snapshot(), unreadable

    requests = backup.step(1)

    during = requests[requests.index("read parts") : requests.index("create snapshots")]
    assert during.count("list branches") == 1
    assert during.count("read parts") == pytest.approx(backup.clock.now() / INTERVAL_S, abs=2)
    assert (requests.count("create parts"), backup.listing().snapshots) == (1, [index])
    assert backup.rounds.error is None


@pytest.mark.parametrize(("taken_s", "count"), [(BRIEF_CLOSE_S / 10, 1), (BRIEF_CLOSE_S, 0)])
async def test_a_close_gives_up_a_slow_upload(backup, taken_s, count):
    index = await backup.snapshot()
    backup.before = lambda _, name: backup.clock.advance(taken_s * name.startswith("parts/"))

    backup.schedule.close()
    backup.step(0)

    assert (len(backup.listing().snapshots), backup.rounds.shipped) == (count, index)
    assert backup.next_s is None
