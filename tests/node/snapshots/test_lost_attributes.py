"""A node discards a snapshot that loses an attribute, and corrected code recovers everything."""

import asyncio
import json
import shutil
from collections import defaultdict
from types import SimpleNamespace

import pytest
from node.scripted_snapshots import add_snapshots, stored
from node.snapshotting_nodes import published
from node.snapshotting_nodes import start as start
from support.cli import cli
from support.polling import until_async
from support.wallets import accepted_index, crash, node_of, wallet

from dengine_sm import Rejected, SimpleStateMachine, SnapshotError, Survives, connect
from dengine_sm.client import Client
from dengine_sm.errors import StorageFormatError
from dengine_sm.server import NodeServer
from dengine_sm.server._metrics import metrics_text, node_families

LOST = "self.sold has changed, but loads as in the empty state"


class Plain:
    """A machine that saves only its count of commands, and not the seats that it has sold."""

    snapshot_format = "seats/1"

    def __init__(self):
        self.count = 0
        self.sold = set()

    def apply(self, command):
        if command.decode() in self.sold:
            raise Rejected("taken")
        if command != b"visit":
            self.sold.add(command.decode())
        self.count += 1

    def query(self, query):
        return json.dumps([self.count, sorted(self.sold)]).encode()

    def save(self, path):
        path.write_text(json.dumps({"count": self.count}))

    def load(self, path):
        saved = json.loads(path.read_text())
        self.count = saved["count"]
        self.sold = {*saved.get("sold", ())}


class Subclass(Plain, SimpleStateMachine):
    pass


def save_all(self, path):
    path.write_text(json.dumps({"count": self.count, "sold": sorted(self.sold)}))


def release(number, base=Plain, **members):
    earlier = [f"seats/{one}" for one in range(1, number)]
    declared = {"snapshot_format": f"seats/{number}", "readable_formats": earlier}
    return type(base)("Seats", (base,), declared | members)


def with_twenty_methods(survives=Survives.NOTHING):
    class Seats(wallet(1, survives)):
        def start(self):
            super().start()
            self.sold = set()

        def accepts(self, entry):
            self.sold.add(entry.data)
            return True

    return Seats


async def seats_of(node):
    return json.loads(await node.query_bytes(b"all"))


def metric_of(node):
    text = metrics_text(node_families(node, True, None), None).decode()
    return float(text.partition("\ndengine_sm_snapshot_discarded ")[2].split()[0])


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("machine", [Plain, Subclass, with_twenty_methods()])
async def test_the_snapshot_is_discarded_and_the_node_serves(
    virtual_time, start, machine, is_shared
):
    node = await start("a", machine, is_shared=is_shared)
    assert (node.status().snapshot_problem, metric_of(node)) == ("", 0)

    with pytest.raises(SnapshotError, match=LOST):
        await add_snapshots(node, command=b"17")

    assert stored(node) == []
    assert not is_shared or await published(node) == []
    assert (await node.propose(b"18")).succeeded
    assert LOST in node.status().snapshot_problem
    assert (metric_of(node), node.status().ready) == (1, True)


class WithStatistics(Plain):
    save = save_all

    def __init__(self):
        super().__init__()
        self.hits = 0
        self.cache = {}

    def query(self, query):
        self.hits += 1
        self.cache[query] = [self.hits]
        return super().query(query)


class SubclassWithStatistics(WithStatistics, SimpleStateMachine):
    def get(self, key):
        self.hits += 1


class WithBookkeeping(wallet(1)):
    def start(self):
        super().start()
        self.hits = self.flushed_index = self.included_index = self.snapshots = 0

    def handle_query(self, query):
        self.hits += 1
        return b"[]"

    def flush(self):
        self.flushed_index = self.last_applied().index

    def update_last_snapshot_metadata(self, metadata):
        super().update_last_snapshot_metadata(metadata)
        self.included_index = metadata.last_included.index

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        checksum = await super().generate_snapshot_data(new_snapshot_dir, last_included)
        await asyncio.sleep(1)
        self.snapshots += 1
        return checksum


@pytest.mark.parametrize("machine", [WithStatistics, SubclassWithStatistics, WithBookkeeping])
async def test_what_no_command_changes_is_not_lost(virtual_time, start, machine):
    for first in 10, 20:
        node = await start("a", machine, is_shared=False)
        for seat in range(first, first + 3):
            await seats_of(node)
            await node.propose(b"%d" % seat)
            await seats_of(node)
            await node.take_snapshot()
        await node.stop()

    assert stored(node)[0] == node.last_applied.index


async def test_a_read_of_a_key_is_no_command(virtual_time, start):
    node = await start("a", SubclassWithStatistics, is_shared=False)
    await node.propose(b"A1")
    await node.read(b"A1")

    await node.take_snapshot()

    assert stored(node) == [1]


class ReadsItsHolds(Subclass):
    """A query creates the list that a command fills, and `save` forgets."""

    save = save_all

    def __init__(self):
        super().__init__()
        self.holds = defaultdict(list)

    def apply(self, command):
        self.query(b"all")
        self.holds["all"].append(1)

    def query(self, query):
        return json.dumps(self.holds[query.decode()]).encode()


async def test_a_query_does_not_hide_a_loss(virtual_time, start):
    node = await start("a", ReadsItsHolds, is_shared=False)
    await seats_of(node)
    await node.propose(b"A1")
    await seats_of(node)

    with pytest.raises(SnapshotError, match=r"self\.holds has changed"):
        await node.take_snapshot()


async def test_twenty_methods_must_keep_what_they_have_installed(virtual_time, start):
    async def install(self, metadata, snapshot_path):
        self.store(self.load(snapshot_path / "state"))
        self.bonus = 5 if metadata.format == "wallet/1" else 0

    node = await start("a", wallet(1), is_shared=False)
    await add_snapshots(node)
    await node.stop()

    machine = wallet(2, bonus=0, apply_snapshot_from_file=install)
    node = await start("a", machine, is_shared=False)

    assert "self.bonus has changed" in node.status().snapshot_problem


async def test_the_attributes_of_a_state_on_disk_are_not_judged(virtual_time, start):
    node = await start("a", with_twenty_methods(Survives.KILL), is_shared=False)

    await add_snapshots(node)

    assert stored(node) == [1]


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("number", [1, 2], ids=["same version", "new version"])
async def test_a_loss_after_sound_snapshots_is_recovered_by_a_corrected_save(
    virtual_time, start, is_shared, number
):
    node = await start("a", Plain, is_shared=is_shared)
    await add_snapshots(node, 3, b"visit")
    await node.propose(b"A1")
    await node.stop()
    node = await start("a", Plain, is_shared=is_shared)
    await node.propose(b"B2")
    await node.stop()

    corrected = release(number, save=save_all, same_commands_as=["seats/1"] * (number > 1))
    for name in "a", "b" if is_shared else "a":
        node = await start(name, corrected, is_shared=is_shared)
        await node.switch_version()
        assert await seats_of(node) == [5, ["A1", "B2"]]
        await node.stop()
        assert stored(node)[0] == node.last_applied.index


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("number", [2, 3], ids=["same version", "new version"])
async def test_the_snapshot_of_an_upgrade_must_keep_what_it_has_loaded(
    virtual_time, start, is_shared, number
):
    node = await start("a", release(1, save=save_all), is_shared=is_shared)
    await add_snapshots(node, command=b"A1")
    await node.stop()

    node = await start("a", release(2), is_shared=is_shared)
    assert LOST in node.status().snapshot_problem
    await node.propose(b"B2")
    await node.stop()

    corrected = release(number, save=save_all, same_commands_as=["seats/2"] * (number > 2))
    node = await start("a", corrected, is_shared=is_shared)
    await node.switch_version()
    await until_async(lambda: not node.status().snapshot_problem and stored(node)[0] > 2)
    assert await seats_of(node) == [2, ["A1", "B2"]]
    assert node.status().snapshot.format == f"seats/{number}"


async def test_a_new_version_replays_for_hosts_that_cannot_save_if_that_is_accepted(
    virtual_time, start
):
    old_nodes = [await start(name, Plain) for name in "ab"]
    await old_nodes[0].propose(b"A1")
    for node in old_nodes:
        await node.stop()

    corrected = release(2, save=save_all)
    with pytest.raises(StorageFormatError, match="lacks the rules") as refused:
        await start("c", corrected)
    await crash(await start("c", corrected, accept=accepted_index(refused.value)))

    assert await seats_of(await start("d", corrected)) == [1, ["A1"]]


async def test_a_known_loss_is_not_accepted_for_want_of_room(virtual_time, start, monkeypatch):
    node = await start("a", Plain, is_shared=False)
    with pytest.raises(SnapshotError):
        await add_snapshots(node, command=b"A1")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))

    with pytest.raises(SnapshotError, match=f"no room.*{LOST}"):
        await node.take_snapshot()

    assert stored(node) == []


async def test_a_sound_snapshot_ends_the_problem(virtual_time, start):
    machine = release(1)
    node = await start("a", machine, is_shared=False)
    with pytest.raises(SnapshotError):
        await add_snapshots(node, command=b"A1")

    machine.save = save_all
    await node.take_snapshot()

    assert (node.status().snapshot_problem, metric_of(node)) == ("", 0)


async def test_a_client_sees_the_problem(tmp_path):
    async with node_of(Plain, tmp_path) as node, NodeServer(node) as server:
        with pytest.raises(SnapshotError):
            await add_snapshots(node, command=b"A1")

        async with Client(server.address) as client:
            assert LOST in (await client.status())["snapshot_problem"]


@pytest.mark.slow
def test_a_backup_gets_the_log_and_no_lossy_snapshot(tmp_path):
    (tmp_path / "backup").mkdir()
    with connect(Plain, tmp_path / "data", backup=tmp_path / "backup") as seats, seats.serve():
        seats.execute(b"A1")

    cli("restore", tmp_path / "backup", "--target", tmp_path / "restored")

    with connect(Plain, tmp_path / "restored") as seats, seats.serve():
        assert json.loads(seats.query(b"all")) == [1, ["A1"]]
