"""What a node checks of a custom machine on real data, and what it reports."""

import asyncio
import errno
import json
import shutil
import sqlite3

import pytest
from support.cli import cli_async
from support.sums import Hundreds, Sum
from support.wallets import node_of, total, wallet

from dengine_sm import ProposalOutcomeUnknown, SimpleStateMachine, SnapshotError, StorageError
from dengine_sm.errors import StorageFormatError


def loading(change):
    """Return a machine whose `load` changes each row; the loader's trial has no rows."""

    def load(_, path):
        term, index, rows = json.loads(path.read_text())
        return [term, index, [*map(change, rows)]]

    return wallet(1, load=load)


@pytest.mark.parametrize(
    ("change", "cause"),
    [(lambda row: row[2], "IndexError"), (lambda row: [0, ""], "loading loses something")],
)
async def test_the_log_is_kept_while_snapshots_do_not_install(tmp_path, change, cause):
    async with node_of(loading(change), tmp_path) as node:
        for _ in range(3):
            await node.propose(b"1")
            with pytest.raises(SnapshotError, match=f"cannot install the snapshot at .*{cause}"):
                await node.take_snapshot()

    assert not [*(tmp_path / "snapshots").iterdir()]
    async with node:
        assert await total(node) == 3


async def test_the_trial_leaves_no_file_in_the_snapshot(tmp_path):
    def load(_, path):
        path.with_name("state-shm").touch()
        return json.loads(path.read_text())

    async with node_of(wallet(1, load=load), tmp_path) as node:
        await node.propose(b"1")
        await node.take_snapshot()

    assert {one.name for one in tmp_path.glob("snapshots/*/*")} == {"state", "SNAPSHOT"}


def sharing():
    """Return a machine whose state is a global variable, which each start resets."""
    cell = [None]
    return wallet(1, state=property(lambda _: cell[0], lambda _, new: cell.__setitem__(0, new)))


def no_room(_):
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.parametrize(
    ("make", "cause"),
    [
        (wallet(1), "was given as an instance"),
        (lambda _: sharing(), "not in its directory"),
        (lambda _: wallet(1, items={}), "not in its directory"),
        (lambda _: loading(no_room), "no room"),
        (lambda _: wallet(1, destroy_state=lambda _: None), "not in its directory"),
        (lambda path: lambda _, one=wallet(1)(path): one, "not in its directory"),  # noqa: B008 - the one instance
    ],
)
async def test_says_once_that_it_could_not_check(tmp_path, caplog, make, cause):
    async with node_of(make(tmp_path / "unused"), tmp_path / "data") as node:
        for _ in range(3):
            await node.propose(b"1")
            await node.take_snapshot()

        assert node.status().first_index > 1
        assert await total(node) == 3
    [message] = [one for one in caplog.messages if "could not check" in one]
    assert cause in message


@pytest.mark.parametrize("clears", ["start", "stop", "start stop"])
async def test_the_trial_loses_nothing_of_a_state_in_a_global_variable(tmp_path, caplog, clears):
    rows = []

    class Global(wallet(1)):
        def start(self):
            rows[:] = [] if "start" in clears else rows
            self.state = [0, 0, rows]

        def stop(self):
            rows[:] = [] if "stop" in clears else rows
            self.state = None

        def store(self, state):
            rows[:] = state[2]
            self.state = [*state[:2], rows]

    async with node_of(Global, tmp_path) as node:
        session, count = await node.open_session(), 1
        await session.propose(b"1")
        taking = asyncio.create_task(node.take_snapshot())
        while not taking.done():
            count += (await session.propose(b"1")).succeeded

        assert await total(node) == count
    assert "not in its directory" in caplog.text


async def test_a_full_disk_in_a_custom_snapshot_is_a_storage_error(tmp_path):
    machine = wallet(1)

    async def generate_snapshot_data(self, directory, _):
        no_room(directory)

    async with node_of(machine, tmp_path) as node:
        await node.propose(b"1")
        machine.generate_snapshot_data = generate_snapshot_data

        with pytest.raises(StorageError, match="cannot write the snapshot: No space left"):
            await node.take_snapshot()


async def test_a_command_that_raises_is_logged_with_its_position(tmp_path, caplog):
    async with node_of(wallet(1), tmp_path) as node:
        with pytest.raises(ProposalOutcomeUnknown):
            await node.propose_many([b"1", b"2", b"three", b"4"])

    for text in ("ValueError", "1 to 4, of which it held 3", "in accepts", "--until 2 --target"):
        assert text in caplog.text
    async with node_of(wallet(1, accepts=lambda _, entry: entry.data.isdigit()), tmp_path) as node:
        assert await total(node) == 7


class Forgetful(Sum):
    def load(self, path):
        _total = int(path.read_text())


class Uncounted(Forgetful):
    """Its `len` misses the part that `load` loses, as with the next id of a drained queue."""

    def len(self):
        return 0


class Counted(SimpleStateMachine):
    """Its `load` replaces the file under the open connection, and its files are never equal."""

    def __init__(self):
        self.db = sqlite3.connect(self.directory / "db")
        self.db.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (x)")

    def apply(self, command):
        self.db.execute("INSERT INTO t VALUES (?)", [command])

    def query(self, query):
        return b"%d" % self.len()

    def len(self):
        return self.db.execute("SELECT count(*) FROM t").fetchone()[0]

    def save(self, path):
        shutil.copyfile(self.directory / "db", path)

    def load(self, path):
        shutil.move(path, self.directory / "db")


class Reopened(Counted):
    def load(self, path):
        self.db.close()
        self.db = sqlite3.connect(shutil.move(path, self.directory / "db"))


@pytest.mark.parametrize(
    ("machine", "cause"),
    [(Forgetful, "self.total"), (Uncounted, "self.total"), (Counted, r"len\(\)")],
)
async def test_a_snapshot_that_loads_as_empty_is_discarded(tmp_path, machine, cause):
    async with node_of(machine, tmp_path) as node:
        await node.propose(b"add 1")
        with pytest.raises(SnapshotError, match=cause):
            await node.take_snapshot()

    async with node:
        assert await node.query_bytes(b"total") == b"1"


async def test_a_copy_of_a_database_in_wal_mode_has_all_commands(tmp_path):
    async with node_of(Reopened, tmp_path) as node:
        await node.propose(b"add 1")
        await node.take_snapshot()

    async with node:
        assert await node.query_bytes(b"total") == b"1"


@pytest.mark.slow
@pytest.mark.parametrize("is_purged", [False, True])
async def test_a_simple_machine_refuses_the_commands_of_an_unlisted_version(tmp_path, is_purged):
    async with node_of(Sum, tmp_path) as node:
        for command in b"add 5000", b"add 4", b"add 3":
            await node.propose(command)
            if is_purged:
                await node.take_snapshot()
        assert (node.status().first_index > 1) == is_purged
    unlisted = type("Sum", (Hundreds,), {"readable_formats": ()})

    with pytest.raises(StorageFormatError, match="'sum/1', which 'sum/2' does not list"):
        await node_of(unlisted, tmp_path).start()

    for machine in Sum, Hundreds:
        async with node_of(machine, tmp_path) as node:
            assert await node.query_bytes(b"total") == b"5007"


@pytest.mark.parametrize("command", ["backup -", "query total", "get key"])
async def test_a_command_asks_for_the_code_of_a_stopped_directory(tmp_path, command):
    async with node_of(Sum, tmp_path) as node:
        await node.propose(b"add 1")

    refused = await cli_async(*command.split(), "--target", tmp_path, code=3)

    assert "has the format 'sum/1'" in refused.stderr
