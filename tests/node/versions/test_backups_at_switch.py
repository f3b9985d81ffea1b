"""Backups, purges and a full log, while new code awaits its switch."""

import asyncio
import io
from contextlib import AsyncExitStack, suppress
from functools import partial

import pytest
from node.snapshotting_nodes import settled
from support.polling import until_async
from support.variants import spread
from support.virtual_time import VirtualStore
from support.wallets import crash, node_of, rows, wallet

from dengine_sm import CommitLogError, SnapshotError, Survives
from dengine_sm._tools.purge import purge
from dengine_sm._tools.restore import restore
from dengine_sm.log.shared import SharedLog
from dengine_sm.log.store import StoreFullError
from dengine_sm.node._internal import core_of
from dengine_sm.node._role import DEFAULT_ROLE, Purpose, Role

pytestmark = pytest.mark.usefixtures("virtual_time")
CLIENT = Role(purpose=Purpose.TEMPORARY)
ROLES = {"host": DEFAULT_ROLE, "client": CLIENT}


def second(survives=Survives.NOTHING, **members):
    def accepts(_, entry):
        return int(entry.data) < 1000 or entry.format == "wallet/1"

    return wallet(2, survives, same_commands_as=["wallet/1"], accepts=accepts, **members)


@pytest.fixture
async def start(tmp_path):
    async def start(name, machine, role=DEFAULT_ROLE):
        log = SharedLog(tmp_path / name / "log", VirtualStore(tmp_path / "log"))
        node = node_of(machine, tmp_path / name, log, role)
        stack.push_async_callback(crash, node)
        await node.start()
        return node

    async with AsyncExitStack() as stack:
        yield start


@pytest.fixture
def restored(tmp_path_factory):
    """Back a node up, and return the file's version and the amounts that `machine` finds in it."""

    async def restored(node, machine):
        file = io.BytesIO(b"".join([piece async for piece in node.backup()]))
        copy = tmp_path_factory.mktemp("copy")
        version = restore(file, copy).format
        async with node_of(machine, copy) as started:
            return version, [amount for amount, _ in await rows(started)]

    return restored


def snapshots_in(node):
    return [*(node.config.node.data_dir / "snapshots").iterdir()]


@pytest.mark.parametrize(("role", "is_reproducible"), spread(ROLES, [True, False]))
async def test_new_code_delivers_a_fresh_snapshot_of_an_old_host(
    start, restored, role, is_reproducible
):
    members = {"has_reproducible_snapshots": is_reproducible}
    first = wallet(1, **members)
    old = await start("old", first)
    await start("other", second(**members))
    new = await start("new", second(**members), ROLES[role])
    assert await restored(new, first) == ("wallet/1", [])

    for amounts in [5000], [5000, 6000]:
        await old.propose(b"%d" % amounts[-1])
        backups = await asyncio.gather(restored(new, first), restored(new, second()))
        assert backups == [("wallet/1", amounts)] * 2

    assert snapshots_in(new) == []
    assert (await new.propose(b"7000")).succeeded


@pytest.mark.parametrize(("role", "survives"), spread(ROLES, [Survives.KILL, Survives.NOTHING]))
async def test_without_an_old_host_only_the_file_gets_the_new_version(
    start, restored, role, survives
):
    old = await start("old", wallet(1, survives))
    new = await start("new", second(survives), ROLES[role])
    await old.propose(b"5000")
    await crash(old)  # the log still lists this host for some seconds

    backups = await asyncio.gather(restored(new, second()), restored(new, second()))

    assert backups == [("wallet/2", [5000])] * 2
    assert (snapshots_in(new), await core_of(new).log.newest_published()) == ([], None)
    await crash(new)
    assert await rows(await start("new", wallet(1, survives))) == [[5000, "wallet/1"]]


async def test_the_old_code_deletes_what_an_interrupted_backup_has_left(start):
    old, new = await start("old", wallet(1)), await start("new", second())
    await old.propose(b"5000")
    await crash(old)
    pieces = new.backup()
    await anext(pieces)
    await crash(new)
    (left,) = snapshots_in(new)

    undone = await start("new", wallet(1))

    assert (await rows(undone), left.exists()) == ([[5000, "wallet/1"]], False)
    await pieces.aclose()


async def test_an_old_host_that_cannot_save_fails_the_backup_until_it_stops(start, restored):
    async def fail_to_save(self, new_snapshot_dir, last_included):
        if self.state[2]:
            raise OSError("no room")
        return await wallet(1).generate_snapshot_data(self, new_snapshot_dir, last_included)

    old = await start("old", wallet(1, generate_snapshot_data=fail_to_save))
    new = await start("new", second())
    await old.take_snapshot()
    await old.propose(b"5000")

    with pytest.raises(SnapshotError, match=r"none has published one.*or stop those hosts"):
        await restored(new, second())

    await old.stop()
    assert await restored(new, second()) == ("wallet/2", [5000])


@pytest.mark.parametrize("busy_s", [1, 70])
async def test_an_old_host_that_is_busy_with_a_snapshot_is_asked_again(start, restored, busy_s):
    old, new = await start("old", wallet(1)), await start("new", second())
    await old.propose(b"5000")

    async with core_of(old).manager.snapshotting:
        backup = asyncio.create_task(restored(new, second()))
        await asyncio.sleep(busy_s)
        await old.propose(b"6000")

    version, amounts = await backup
    assert (version, amounts[0]) == ("wallet/1", 5000)


async def test_the_next_old_host_is_asked_if_the_uploader_dies(start, restored, monkeypatch):
    async def hang(node, *_):
        uploaders.append(node)
        await asyncio.Future()

    uploaders = []
    hosts = [await start(name, wallet(1)) for name in "ab"]
    new = await start("new", second())
    await hosts[0].propose(b"5000")

    with monkeypatch.context() as patch:
        for node in hosts:
            patch.setattr(core_of(node).log._manifest, "upload", partial(hang, node))
        backup = asyncio.create_task(restored(new, second()))
        (doomed,) = await until_async(lambda: uploaders)
    hosts.remove(doomed)
    await settled(hosts[0], 1)
    await crash(doomed)

    assert await backup == ("wallet/1", [5000])


async def test_a_purge_and_a_snapshot_name_the_way_out(start):
    old, new = await start("old", wallet(1)), await start("new", second())
    await old.propose(b"5000")

    for node in old, new:
        with pytest.raises(SnapshotError, match=r"nothing was purged.*run only code of 'wallet/1'"):
            await purge(node)
    for call in new.take_snapshot, new.defragment:
        with pytest.raises(SnapshotError, match="Ask a host of that version, or repeat this once"):
            await call()

    await new.stop()
    await start("new", wallet(1))
    assert await purge(old) > 0


@pytest.mark.parametrize("way_out", ["room", "old wheel"])
async def test_a_log_that_fills_before_the_switch_names_the_ways_out(start, tmp_path, way_out):
    servers = VirtualStore.logs[tmp_path / "log"]
    append = servers.append
    most_bytes = 20_000

    def append_if_room(key, kind, data, after):
        used_bytes = sum(len(one.data) for one in servers.records[servers.trimmed :])
        if used_bytes > most_bytes * (0.9 if kind == "log" else 1):
            raise StoreFullError("the records have reached max_bytes")
        return append(key, kind, data, after)

    servers.append = append_if_room
    old, new = await start("old", wallet(1)), await start("new", second())
    await crash(old)

    with pytest.raises(CommitLogError, match="more room, or start the old wheel, of 'wallet/1'"):
        for _ in range(200):
            await new.propose(b"1".zfill(500))

    if way_out == "room":
        most_bytes *= 2
    else:
        await crash(new)
        new = await start("new", wallet(1))

    for _ in range(30):  # a refused command makes a snapshot due
        with suppress(CommitLogError):
            await new.propose(b"5000")
            break
        await asyncio.sleep(1)
    assert (await rows(new))[-1] == [5000, "wallet/1"]
