"""`MachineManager` without an applier: which machines run, and what is recorded, at each step."""

import errno
import os
from types import SimpleNamespace

import pytest
from node.watched_wallets import host as host
from node.watched_wallets import manager_of as manager_of
from node.watched_wallets import quick_node, replay, source_of, watched
from support.nodes import node_on, put
from support.wallets import crash

from dengine_sm import CorruptionError, LogId, NotRunningError, SnapshotError, Survives
from dengine_sm.errors import DataLossError, StorageError
from dengine_sm.files import identity_of, remove_directory
from dengine_sm.log._abilities import LogAbilities
from dengine_sm.node._internal import core_of
from dengine_sm.node._state.data_directory import _read_record, reached_in
from dengine_sm.node._state.machine_manager import MachineManager, StateDamagedError
from dengine_sm.node._state.session_table import SessionTable

LAST = 3
"""The index of the last entry that `fill` writes."""


async def fill(path, machine, *, has_session=False, is_killed=False):
    async with quick_node(machine, path) as node:
        sender = await node.open_session() if has_session else node
        while node.last_applied.index < LAST:
            await sender.propose(b"1")
        if is_killed:
            await crash(node)


@pytest.fixture
def opened(tmp_path, manager_of):
    """Return a function that fills the directory, and opens a manager that has caught up."""

    async def opened(machine, **options):
        await fill(tmp_path, machine, **options)
        manager = await manager_of(machine)
        await manager.open()
        await replay(manager, LAST)
        assert await manager.finish_rebuild()
        return manager

    return opened


def on_server(**members):
    """Return the source of a wallet that the node takes for one on a database server."""
    members.setdefault("destroy_state", lambda _: None)
    return source_of(watched(**members), destroys=True)


def go_back(machine, index):
    machine.store([machine.state[0] if index else 0, index, machine.state[2][:index]])


def failing_on(state, error):
    def on_start(self):
        if self.directory == state:
            raise error

    return watched(on_start=on_start)


def seal(state):
    (state / "SEAL").touch()
    return state / "SEAL"


# Opening


async def test_a_log_that_converts_old_entries_gets_the_machine_before_it_opens(manager_of):
    manager = await manager_of(watched())
    sources = []
    manager.log.use_machine = sources.append

    MachineManager(manager.source, manager.directory, manager.snapshots, LogAbilities(manager.log))

    assert sources == [manager.source]


async def test_a_machine_that_does_not_open_is_stopped_and_replaced(tmp_path, manager_of):
    await fill(tmp_path, watched())
    machine = failing_on(tmp_path / "state-1", ValueError("page 7"))
    manager = await manager_of(machine)

    await manager.open()

    assert manager.machine is None
    assert machine.running == [manager.target().machine]


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EMFILE])
async def test_a_lack_of_room_or_descriptors_causes_no_rebuild(tmp_path, manager_of, number):
    await fill(tmp_path, watched())
    machine = failing_on(tmp_path / "state-1", OSError(number, os.strerror(number)))
    manager = await manager_of(machine)

    with pytest.raises((OSError, StorageError), match=os.strerror(number)):
        await manager.open()

    assert machine.running == []
    assert manager.directory.states() == [tmp_path / "state-1"]


async def test_a_start_deletes_the_state_of_an_unfinished_rebuild(tmp_path, manager_of):
    await fill(tmp_path, watched())
    manager = await manager_of(watched())
    manager.directory.new_state(remove_directory)

    await manager.open()

    assert manager.directory.states() == [tmp_path / "state-1"]


async def test_a_state_ahead_of_its_log_is_refused_and_recorded(tmp_path, manager_of):
    await fill(tmp_path, watched())
    ahead = LogId(reached_in(tmp_path).term, LAST + 1)
    (tmp_path / "state-1" / "state").write_text(f"[{ahead.term}, {ahead.index}, []]")
    manager = await manager_of(watched())

    with pytest.raises(DataLossError, match="the stored state ends at"):
        await manager.open()

    assert reached_in(tmp_path) == ahead


async def test_a_loss_in_the_log_is_found_before_a_rebuild_hides_it(tmp_path, manager_of):
    machine = watched(survives=Survives.NOTHING)
    await fill(tmp_path, machine)
    manager = await manager_of(machine)
    manager.directory.note_reached(LogId(reached_in(tmp_path).term, LAST + 1))

    with pytest.raises(DataLossError, match="has lost committed entries"):
        await manager.open()

    assert machine.running == []


def head_start(state, *, has_rows=True, fills=True):
    """Return what a waiting worker has prepared; `checked` lists the machines that it was given."""

    def fill(machine):
        assert machine.last_applied() == LogId.ZERO
        if fills:
            machine.store(state)
        return fills

    async def continue_check(machine, _):
        checked.append(machine)

    checked = []
    return SimpleNamespace(
        has_rows_for=lambda _: has_rows, fill=fill, continue_check=continue_check, checked=checked
    )


@pytest.mark.parametrize(
    ("survives", "name", "options", "is_copy", "is_used"),
    [
        (Survives.NOTHING, "wallet", {}, False, True),
        (Survives.NOTHING, "wallet", {"has_rows": False}, False, False),
        (Survives.NOTHING, "wallet", {"fills": False}, False, False),
        (Survives.NOTHING, "another backend", {}, False, False),
        (Survives.NOTHING, "another backend", {}, True, True),
        (Survives.KILL, "another backend", {}, True, False),
    ],
)
async def test_a_head_start_fills_only_a_state_in_memory_and_switches_no_backend(
    tmp_path, manager_of, survives, name, options, is_copy, is_used
):
    await fill(tmp_path, watched())
    prepared = head_start([reached_in(tmp_path).term, 2, [[77, ""]]], **options)
    machine = watched(survives=survives, destroy_state=lambda _: None)
    manager = await manager_of(source_of(machine, name, destroys=True))

    await manager.open(prepared, is_copy=is_copy)

    state = manager.target()
    assert state.machine.state[2] == ([[77, ""]] if is_used else [])
    assert machine.running == prepared.checked == [state.machine]
    assert identity_of(state.directory) is not None
    assert not await manager.finish_rebuild()


async def test_a_head_start_that_fails_gives_way_to_the_snapshot(tmp_path, manager_of):
    machine = watched(survives=Survives.NOTHING)
    await fill(tmp_path, machine)
    manager = await manager_of(machine)

    await manager.open(head_start(None, fills=False))

    assert manager.applied.index == LAST


async def test_a_head_start_ahead_of_the_log_is_refused(tmp_path, manager_of):
    await fill(tmp_path, watched())
    manager = await manager_of(watched(survives=Survives.NOTHING))

    with pytest.raises(DataLossError):
        await manager.open(head_start([reached_in(tmp_path).term, LAST + 1, []]))


# Rebuilding


async def test_the_old_state_serves_until_the_new_one_has_caught_up(opened, tmp_path):
    machine = watched()
    manager = await opened(machine)
    old = manager.machine
    old_seal = seal(old.directory)

    await manager.rebuild("a test", LAST)
    await replay(manager, LAST - 1)

    assert not await manager.finish_rebuild()
    assert manager.machine is old
    assert not old_seal.exists()

    await replay(manager, LAST)

    assert await manager.finish_rebuild()
    assert machine.running == [manager.machine] != [old]
    assert manager.directory.states() == [manager.machine.directory]
    assert _read_record(tmp_path).name == manager.machine.directory.name


async def test_an_overwritten_machine_is_not_stopped_at_the_switch(opened):
    machine = watched()
    manager = await opened(machine)
    manager.overwritten = manager.machine

    await manager.rebuild("a test", 0)
    await manager.finish_rebuild()

    assert machine.running == [manager.overwritten, manager.machine]


async def test_a_given_instance_is_not_refilled_while_it_serves(opened, tmp_path_factory):
    instance = watched()(tmp_path_factory.mktemp("instance"))
    manager = await opened(instance)

    with pytest.raises(CorruptionError, match="start the node again"):
        await manager.rebuild("a test", LAST)

    assert instance.len() == LAST


async def test_a_given_instance_is_stopped_and_emptied_for_a_newer_snapshot(
    opened, tmp_path_factory
):
    instance = watched()(tmp_path_factory.mktemp("instance"))
    manager = await opened(instance)

    await manager.supersede("a test")

    assert manager.machine is None
    assert instance.running == [instance]
    assert instance.len() == 0
    assert not await manager.finish_rebuild()


async def test_a_superseded_rebuild_is_stopped_and_its_goal_is_kept(opened):
    machine = watched()
    manager = await opened(machine)
    await manager.rebuild("a test", LAST)

    await manager.supersede("a test")

    assert machine.running == [manager.machine, manager.target().machine]
    assert not await manager.finish_rebuild()


async def test_an_abandoned_rebuild_is_stopped_before_its_database_is_destroyed(opened):
    def destroy_state(self):
        running = [machine.directory for machine in self.running]
        was_running.append(self.directory in running)

    was_running = []
    manager = await opened(on_server(destroy_state=destroy_state))
    await manager.rebuild("a test", LAST)
    was_running.clear()

    await manager.rebuild("another test", LAST)

    assert was_running == [False]


async def test_a_new_state_whose_server_goes_back_is_damaged(opened):
    manager = await opened(on_server())
    await manager.rebuild("a test", LAST)
    await replay(manager, 2)

    go_back(manager.target().machine, 1)

    with pytest.raises(StateDamagedError):
        await manager.finish_rebuild()


@pytest.mark.parametrize("is_on_server", [False, True])
async def test_only_a_state_on_a_server_has_its_position_watched(opened, is_on_server):
    manager = await opened(on_server() if is_on_server else watched())

    assert (manager.position is not None) == is_on_server


async def test_a_reopened_machine_may_be_at_an_earlier_entry(opened):
    manager = await opened(on_server())
    go_back(manager.machine, 1)
    with pytest.raises(CorruptionError):
        await manager.confirm(manager.position)

    await manager.reopen()

    await manager.confirm(manager.position)
    assert manager.applied.index == 1
    assert manager.machine.running == [manager.machine]


@pytest.mark.parametrize("is_recorded", [True, False])
async def test_an_equal_state_is_used_exactly_if_it_was_recorded(opened, tmp_path, is_recorded):
    manager = await opened(on_server())
    old = manager.machine
    path = manager.directory.new_state(remove_directory)
    new = manager.source.for_node(path)

    if is_recorded:
        await manager.switch_to(new, path)
    else:
        path.rmdir()
        with pytest.raises(FileNotFoundError):
            await manager.switch_to(new, path)

    assert manager.machine is (new if is_recorded else old)
    assert _read_record(tmp_path).name == manager.machine.directory.name
    assert manager.position.reported.index == LAST


@pytest.mark.parametrize("has_finished", [False, True])
async def test_leases_are_renewed_only_beside_the_state_in_use(opened, has_finished):
    manager = await opened(watched())
    await manager.rebuild("a test", 0)
    if has_finished:
        await manager.finish_rebuild()
    manager.in_use.can.renewals_during = lambda entries: "renewals"

    assert manager.renewals_during(None) == ("renewals" if has_finished else None)


async def test_only_a_state_in_its_own_directory_has_a_size(opened, tmp_path):
    manager = await opened(watched())
    assert manager.state_bytes() >= (tmp_path / "state-1" / "state").stat().st_size

    for source in on_server(), source_of(watched(survives=Survives.NOTHING)):
        manager.source = source
        assert manager.state_bytes() is None


async def test_an_engine_in_memory_tells_its_own_size(tmp_path):
    async with node_on(tmp_path, "memory") as node:
        manager = core_of(node).manager
        empty_bytes = manager.state_bytes()

        await put(node, 0, 1)

        assert manager.state_bytes() > empty_bytes + 300


@pytest.mark.usefixtures("virtual_time")
async def test_a_rebuild_stops_comparing_the_answers_of_the_old_state(host):
    node = await host("a", watched())
    await node.propose(b"1")
    manager = core_of(node).manager
    comparison = manager.custom._with_hosts
    assert comparison.last == 1

    await manager.rebuild("a test", 1)

    assert comparison.last == 0


# Sessions


def saved_index(path):
    return SessionTable(_read_record(path).sessions).index


async def test_the_sessions_catch_up_exactly_to_the_state(tmp_path, manager_of):
    async with quick_node(watched(), tmp_path) as node:
        await (await node.open_session()).propose(b"1")
        await core_of(node).manager.save_sessions()
        await node.propose_many([b"1", b"2"])
        await crash(node)
    manager = await manager_of(watched())
    await manager.open()
    go_back(manager.machine, 3)
    assert manager.sessions.index == 2

    await manager.catch_up_sessions()

    assert manager.sessions.index == 3


async def test_the_saved_sessions_replace_those_that_are_ahead_of_the_state(opened):
    manager = await opened(watched(), has_session=True, is_killed=True)
    await manager.catch_up_sessions()
    go_back(manager.machine, LAST - 1)

    await manager.catch_up_sessions()

    assert manager.sessions.index == LAST - 1


@pytest.mark.parametrize("is_rebuilding", [False, True])
async def test_a_state_behind_its_own_sessions_is_damaged(opened, is_rebuilding):
    manager = await opened(watched(), has_session=True, is_killed=is_rebuilding)
    if is_rebuilding:  # the saved sessions belong to the old state
        await manager.rebuild("a test", LAST)
        await replay(manager, LAST)
    go_back(manager.target().machine, LAST - 1)

    with pytest.raises(StateDamagedError, match="its sessions at 3"):
        await manager.catch_up_sessions()


async def test_sessions_are_saved_only_at_the_entry_of_the_state(opened, tmp_path):
    manager = await opened(watched(), has_session=True, is_killed=True)
    before = saved_index(tmp_path)
    await manager.catch_up_sessions()
    go_back(manager.machine, LAST - 1)

    await manager.save_sessions()

    assert saved_index(tmp_path) == before
    with pytest.raises(SnapshotError, match="being repaired"):
        manager.sessions_at(manager.applied)

    await manager.catch_up_sessions()
    await manager.save_sessions()

    assert saved_index(tmp_path) == LAST - 1
    assert manager.sessions_at(manager.applied) == _read_record(tmp_path).sessions


@pytest.mark.parametrize("has_session", [False, True])
async def test_the_state_is_flushed_before_its_version_or_sessions_are_recorded(
    opened, tmp_path, has_session
):
    async def flush_async():
        at_flush.append(_read_record(tmp_path))

    manager = await opened(watched(), has_session=has_session, is_killed=True)
    await manager.catch_up_sessions()
    manager.custom.versions.begin("wallet/2")
    manager.machine.flush_async = flush_async
    before = _read_record(tmp_path)
    at_flush = []

    await (manager.save_sessions() if has_session else manager.record_version())

    assert at_flush == [before]
    assert _read_record(tmp_path).format == "wallet/2"


async def test_a_state_without_sessions_gives_a_snapshot_none(opened):
    manager = await opened(watched())

    assert manager.sessions_at(LogId(1, 99)) == b""


async def test_a_rebuild_records_nothing_for_the_old_state(opened, tmp_path):
    manager = await opened(watched(), has_session=True)
    before = _read_record(tmp_path)
    await manager.rebuild("a test", LAST)
    await replay(manager, LAST - 1)

    await manager.save_sessions()
    await manager.record_version()

    assert _read_record(tmp_path) == before


# Closing


@pytest.mark.parametrize(
    ("is_sound", "is_rebuilding"), [(True, False), (False, False), (True, True)]
)
async def test_a_close_stops_all_machines_and_vouches_only_for_a_sound_state(
    opened, tmp_path, is_sound, is_rebuilding
):
    machine = watched()
    manager = await opened(machine)
    if is_rebuilding:
        await manager.rebuild("a test", LAST)
    state_seal = seal(manager.machine.directory)

    await manager.close(manager.applied, is_sound=is_sound)

    is_trusted = is_sound and not is_rebuilding
    assert machine.running == []
    assert bool(_read_record(tmp_path).was_closed) == state_seal.exists() == is_trusted
    with pytest.raises(NotRunningError):
        manager.target()


async def test_a_state_is_not_recorded_as_closed_if_its_stop_fails(opened, tmp_path):
    def stop():
        raise StorageError("no write")

    manager = await opened(watched())
    manager.machine.stop = stop

    with pytest.raises(StorageError):
        await manager.close(manager.applied, is_sound=True)

    assert not _read_record(tmp_path).was_closed


async def test_a_close_releases_the_file_of_the_answers(opened):
    manager = await opened(watched(survives=Survives.NOTHING))
    answers = manager.custom.answers
    answers.has_note(LAST)
    assert answers._fd is not None

    await manager.close(manager.applied, is_sound=True)

    assert answers._fd is None
