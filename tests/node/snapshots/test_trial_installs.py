"""What the trial install of a snapshot accepts, refuses and leaves behind."""

import asyncio
import errno
import json
import shutil
from itertools import count
from types import SimpleNamespace

import pytest
from node.scripted_snapshots import add_snapshots, stored
from node.snapshotting_nodes import start as start
from support.sums import Hundreds, Sum
from support.wallets import total, wallet

from dengine_sm import Entry, SnapshotError, StorageError, Survives
from dengine_sm.files import identity_of
from dengine_sm.node._internal import core_of, machine_of
from dengine_sm.node._snapshots.trial_install import NoRoomError, NotCheckedError, try_install
from dengine_sm.plugins._loader.source import MachineSource, snapshot_into
from dengine_sm.snapshots import SnapshotStore

pytestmark = pytest.mark.usefixtures("virtual_time")


def source_of(machine, **facts):
    return MachineSource("tested", machine, Survives.NOTHING, **facts)


@pytest.fixture
def snapshot_of(tmp_path):
    async def snapshot_after_a_command(machine_class, command=b"1"):
        (tmp_path / "writer").mkdir()
        machine = source_of(machine_class).create(tmp_path / "writer")
        store = SnapshotStore(tmp_path / "snapshots")
        directory = store.new_directory("taken")

        machine.start()
        try:
            await machine.apply_chunk([Entry(1, 1, 0, 0, command)])
            return store.publish(directory, await snapshot_into(directory, machine))
        finally:
            machine.stop()

    return snapshot_after_a_command


def noting(calls, base):
    class Noting(base):
        def start(self):
            calls.append("start")
            super().start()

        def stop(self):
            calls.append("stop")
            super().stop()

    return Noting


def raising(error):
    def fail(*_):
        raise error

    return fail


def start_at_an_entry(machine):
    machine.state = [1, 1, []]


# The second machine


@pytest.mark.parametrize(
    ("members", "expected", "text"),
    [
        ({"start": raising(KeyError())}, NotCheckedError, "does not start: KeyError"),
        ({"start": start_at_an_entry}, NotCheckedError, "not in its directory"),
        ({"load": raising(OSError(errno.ENOSPC, "full"))}, NoRoomError, "no room"),
        ({"load": raising(MemoryError())}, NoRoomError, "no room"),
        ({"load": raising(KeyError("lost"))}, SnapshotError, "cannot install.*KeyError: 'lost'"),
        ({"load": lambda *_: [1, 2, []]}, SnapshotError, r"last_applied\(\) is .* afterwards"),
        ({"load": lambda *_: [1, 1, []]}, SnapshotError, r"len\(\) is 0 afterwards, and was 1"),
        ({"load": lambda *_: [1, 1, [[2, ""]]]}, SnapshotError, "gives another snapshot"),
        ({"snapshot_format": "wallet/2"}, SnapshotError, "does not list in readable_formats"),
    ],
)
async def test_a_failed_trial_names_its_cause_and_cleans_up(
    snapshot_of, tmp_path, members, expected, text
):
    snapshot = await snapshot_of(wallet(1))
    calls = []
    source = source_of(noting(calls, wallet(1, **members)))

    with pytest.raises(SnapshotError, match=text) as raised:
        await try_install(source, snapshot, tmp_path / "trial", length=1)

    assert raised.type is expected
    assert calls == ["start", "stop"]
    assert not (tmp_path / "trial").exists()


async def test_a_state_on_a_server_has_an_identity_and_is_destroyed_afterwards(
    snapshot_of, tmp_path
):
    class OnServer(wallet(1)):
        def start(self):
            states.add(identity_of(self.directory).id)
            super().start()

        def destroy_state(self):
            destroyed.add(identity_of(self.directory).id)

    states = set()
    destroyed = set()
    snapshot = await snapshot_of(wallet(1))

    await try_install(source_of(OnServer, destroys=True), snapshot, tmp_path / "trial")

    assert len(states) == 1
    assert destroyed == states


async def test_a_machine_that_runs_already_is_left_alone(snapshot_of, tmp_path):
    snapshot = await snapshot_of(wallet(1))
    calls = []
    running = noting(calls, wallet(1))(tmp_path)
    running.start()

    with pytest.raises(NotCheckedError, match="not in its directory"):
        await try_install(source_of(lambda _: running), snapshot, tmp_path / "trial")

    assert calls == ["start"]


async def test_a_trial_needs_room_for_three_snapshots_and_for_the_log(
    snapshot_of, tmp_path, monkeypatch
):
    snapshot = await snapshot_of(wallet(1))
    usage = SimpleNamespace(free=3 * snapshot.size_bytes + (32 << 20))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    await try_install(source_of(wallet(1)), snapshot, tmp_path / "trial")

    usage.free -= 1
    with pytest.raises(NotCheckedError, match="the disk has no room"):
        await try_install(source_of(wallet(1)), snapshot, tmp_path / "trial")


async def test_a_failure_without_free_descriptors_is_not_blamed_on_the_snapshot(
    snapshot_of, tmp_path, monkeypatch
):
    snapshot = await snapshot_of(wallet(1))
    source = source_of(wallet(1, load=raising(KeyError("unable to open"))))
    monkeypatch.setattr("dengine_sm._base.system.shortage.has_free_descriptors", lambda _: False)

    with pytest.raises(StorageError, match="Too many open files"):
        await try_install(source, snapshot, tmp_path / "trial")


# What the installed state is compared with


class Stamped(Sum):
    """No two of its snapshots are equal."""

    STAMPS = count()

    def save(self, path):
        path.write_text(f"{self.total} {next(self.STAMPS)}")

    def load(self, path):
        self.total = int(path.read_text().split()[0])


class Growing(Sum):
    """A machine that saves another snapshot after a load, and cannot save its empty state."""

    def save(self, path):
        if not self.total:
            raise SnapshotError("there is nothing to save")
        super().save(path)

    def load(self, path):
        self.total = int(path.read_text()) + 1


class Resetting(Hundreds):
    def load(self, path):
        """Begin the new version with the empty state."""


@pytest.mark.parametrize(
    ("writer", "command", "reader"),
    [
        (wallet(1), b"1", wallet(2, load=lambda *_: [1, 1, [[100, "converted"]]])),
        (Sum, b"add 1", Resetting),
        (Sum, b"add 0", Sum),
        (Stamped, b"add 1", Stamped),
        (Growing, b"add 1", Growing),
    ],
    ids=["converted", "reset by a new version", "empty", "never equal", "never empty"],
)
async def test_a_difference_that_proves_no_fault_passes(
    snapshot_of, tmp_path, writer, command, reader
):
    snapshot = await snapshot_of(writer, command)

    await try_install(source_of(reader), snapshot, tmp_path / "trial")


async def test_a_load_without_effect_is_noticed_without_public_attributes(snapshot_of, tmp_path):
    snapshot = await snapshot_of(Sum, b"add 1")
    source = source_of(type("Forgetful", (Sum,), {"load": lambda *_: None}))

    with pytest.raises(SnapshotError, match="load has no effect"):
        await try_install(source, snapshot, tmp_path / "trial")


async def test_a_machine_cannot_change_the_snapshot_that_it_loads(snapshot_of, tmp_path):
    def load(_, path):
        state = json.loads(path.read_text())
        path.write_text("changed")
        return state

    snapshot = await snapshot_of(wallet(1))

    await try_install(source_of(wallet(1, load=load)), snapshot, tmp_path / "trial")

    snapshot.verify()


# In a running node


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_the_code_is_blamed_only_for_a_sound_snapshot(start, caplog, is_damaged):
    async def with_wrong_checksum(directory, last_included):
        await machine.generate_snapshot_data(machine_of(node), directory, last_included)
        return bytes(32)

    machine = wallet(1)
    node = await start("a", machine, is_shared=False)
    machine.load = raising(KeyError())
    if is_damaged:
        machine_of(node).generate_snapshot_data = with_wrong_checksum

    with pytest.raises(SnapshotError):
        await add_snapshots(node)

    assert ("until the code is fixed" in caplog.text) == (not is_damaged)
    assert stored(node) == []


async def test_a_machine_without_a_length_is_tried_too(start, caplog):
    machine = wallet(1)
    node = await start("a", machine, is_shared=False)
    machine.len = raising(NotImplementedError())
    machine.load = raising(KeyError())

    with pytest.raises(SnapshotError, match="cannot install"):
        await add_snapshots(node)

    assert "could not check" not in caplog.text


def sharing_rows(*, is_emptied_by_start):
    """Return a machine whose instances share their rows, which the loader's trial does not see."""
    rows = []

    class Sharing(wallet(1)):
        def start(self):
            if is_emptied_by_start:
                rows.clear()
            self.state = [0, 0, rows]

        def store(self, state):
            rows[:] = state[2]
            self.state = [*state[:2], rows]

    return Sharing


@pytest.mark.parametrize("is_emptied_by_start", [False, True])
async def test_shared_rows_are_noticed_even_if_the_first_trial_had_none(
    start, caplog, is_emptied_by_start
):
    calls = []
    machine = noting(calls, sharing_rows(is_emptied_by_start=is_emptied_by_start))
    node = await start("a", machine, is_shared=False)
    await add_snapshots(node, command=b"")
    calls.clear()

    await add_snapshots(node)
    await node.propose(b"")

    assert "not in its directory" in caplog.text
    assert await total(node) == 1
    assert "stop" not in calls

    calls.clear()
    await add_snapshots(node)
    assert calls == []


async def test_commands_do_not_wait_for_a_trial_once_the_states_are_known_to_be_separate(start):
    def start_and_note(self):
        is_applying.append(core_of(node).manager.applying.locked())
        wallet(1).start(self)

    machine = wallet(1)
    node = await start("a", machine, is_shared=False)
    is_applying = []
    machine.start = start_and_note

    await add_snapshots(node, 2)

    assert is_applying == [True, False]


async def test_a_trial_that_is_cancelled_while_it_compares_stops_its_machine(start):
    def cancel(self):
        if self is not live:
            loop.call_soon_threadsafe(taking.cancel)
        return 0

    calls = []
    machine = noting(calls, wallet(1))
    node = await start("a", machine, is_shared=False)
    await node.propose(b"1")
    live = machine_of(node)
    loop = asyncio.get_running_loop()
    machine.len = cancel
    calls.clear()

    taking = asyncio.create_task(node.take_snapshot())
    with pytest.raises(asyncio.CancelledError):
        await taking

    assert calls == ["start", "stop"]
