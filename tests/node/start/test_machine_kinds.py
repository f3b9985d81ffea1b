"""A custom machine is treated as one, whatever its format is called."""

import asyncio

import pytest
from conformance.plugins.stores import Unsynced
from support.cli import cli, cli_json
from support.tallies import Tally
from support.variants import spread, usually
from support.wallets import crash, node_of

from dengine_sm import ConfigError, Machine, NodeBuilder, SimpleStateMachine, SnapshotError, connect
from dengine_sm._adapters.traits import Traits, traits_of
from dengine_sm._base.format_names import MachineKind
from dengine_sm.config import BackupSection
from dengine_sm.errors import UpgradeRequiredError
from dengine_sm.kv import Put, encode_command
from dengine_sm.log.shared import SharedLog

LOGS = "embedded", "shared"
NAMES = "kv", "machine Shop", "store"
names = pytest.mark.parametrize("name", NAMES)


def tally(name, number=1, factor=1, **members):
    class Tally(SimpleStateMachine):
        snapshot_format = f"{name}/{number}"
        readable_formats = tuple(f"{name}/{older}" for older in range(1, number))

        def __init__(self):
            self.total = 0

        def apply(self, command):
            self.total += int(command) * factor if command.isdigit() else 0
            return self.entry.format.encode()

        def query(self, query):
            return self.loaded_format.encode() if query else b"%d" % self.total

        def save(self, path):
            path.write_text(str(self.total))

        def load(self, path):
            self.total = int(path.read_text())

    return type("Tally", (Tally,), members)


def as_in_0_5_0(number=1):
    """That release took the class for the store, and so recorded no version and no prefix."""
    return tally("kv", number, __traits__=Traits(MachineKind.KEY_VALUE))


@pytest.fixture(params=LOGS)
def node(request, tmp_path):
    def node(machine, name="data"):
        shared = SharedLog(tmp_path / name / "log", Unsynced(tmp_path / "log.db"))
        return node_of(
            machine, tmp_path / name, shared if request.param == "shared" else "embedded"
        )

    return node


@pytest.mark.slow
@pytest.mark.parametrize(("node", "name"), spread(LOGS, NAMES), indirect=["node"])
async def test_a_new_version_keeps_what_was_acknowledged(node, name):
    async with node(tally(name, 2)) as old:
        assert (await old.propose(b"5")).value == f"{name}/2".encode()

    async with node(tally(name, 3, factor=100)) as new:
        assert await new.query_bytes(b"") == b"5"
        assert await new.query_bytes(b"loaded") == f"{name}/2".encode()
        assert (await new.take_snapshot()).format == new.status().snapshot.format == f"{name}/3"

    with pytest.raises(UpgradeRequiredError) as refusal:
        await node(tally(name, 2)).start()
    assert (refusal.value.expected, refusal.value.observed) == (f"{name}/2", f"{name}/3")


@names
async def test_a_snapshot_that_does_not_load_is_refused(tmp_path, name):
    async with node_of(tally(name, load=lambda self, path: None), tmp_path) as node:
        await node.propose(b"2")

        with pytest.raises(SnapshotError, match="loads as in the empty state"):
            await node.take_snapshot()


@names
def test_it_can_be_connected_to(tmp_path, name):
    for total in (b"2", b"4"):
        with connect(tally(name, 3), tmp_path).serve() as connection:
            connection.execute(b"2")
            assert connection.query(b"") == total


@pytest.mark.slow
@pytest.mark.parametrize("number", [1, 4])
@pytest.mark.parametrize(("node", "is_killed"), spread(LOGS, [True, False]), indirect=["node"])
async def test_the_data_that_0_5_0_took_for_the_store_opens(node, number, is_killed):
    await (old := node(as_in_0_5_0(number))).start()
    await old.propose(b"2")
    await old.take_snapshot()
    await old.propose(b"3")
    await (crash(old) if is_killed else old.stop())

    async with node(tally("kv", number)) as same:
        assert await same.query_bytes(b"") == b"5"
        await (await same.open_session()).propose(b"1")
    async with node(tally("kv", number + 1, factor=100)) as new:
        assert await new.query_bytes(b"") == b"6"


async def test_the_store_does_not_open_the_data_of_a_machine_with_its_name(node):
    async with node(tally("kv", 3)) as custom:
        await custom.propose(b"5")

    with pytest.raises(ConfigError, match="holds the data of 'custom machine: kv'"):
        await node("file").start()


@pytest.mark.slow
async def test_it_does_not_open_the_data_of_the_store(node, request):
    async with node("file") as store:
        await store.propose(encode_command(Put(b"key", b"value")))
        if "shared" in request.node.name:  # only a snapshot shows whose log it is
            await store.take_snapshot()

    with pytest.raises(ConfigError, match="holds the data of the built-in format 'kv/3'"):
        await node(tally("kv", 3)).start()
    async with node("file") as store:
        assert await store.read(b"key") == b"value"


async def test_it_does_not_open_the_data_of_a_machine(node):
    class Shop(Machine):
        orders: list[int]

    async with node(Shop):
        pass

    with pytest.raises(ConfigError, match="holds the data of the built-in format 'machine Shop/2'"):
        await node(tally("machine Shop", 2)).start()


async def test_a_renamed_class_opens_what_0_5_0_stored_under_the_stores_name(tmp_path):
    async with node_of(as_in_0_5_0(3), tmp_path) as old:
        await old.propose(b"5")

    async with node_of(type("Renamed", (tally("kv", 3),), {}), tmp_path) as new:
        assert await new.query_bytes(b"") == b"5"


def what_the_tools_say(root, format):
    async def write():
        backup = BackupSection(str(root / "backup"))
        name, _, number = format.partition("/")
        await (node := node_of(tally(name, int(number)), root / "data", backup=backup)).start()
        await node.propose(b"5")
        await node.take_snapshot()
        await node.propose(b"7")
        await node.stop()

    (root / "backup").mkdir(parents=True)
    asyncio.run(write())
    said = []
    for place in ("data", "backup"):
        target = "--target", str(root / place)
        [status] = cli_json("status", *target)
        said += [status["format"] == format, status["machine"], status["commit_index"]]
        said.append([{**commit, "time": ""} for commit in cli_json("history", *target)])
        for words in (("dump",), ("get", "key"), ("verify",)):
            said.append(cli(*words, *target, code=None).exit_code)
        restored = cli(
            "restore", str(root / place), "--until", "now", "--target", f"{root}/{place}2"
        )
        commits = cli_json("history", "--all", "--target", f"{root}/{place}2")
        said += [restored.exit_code, len(commits)]  # no entry raises a revision
    return said


@pytest.mark.slow
@pytest.mark.parametrize(
    "format", usually(["kv/3", "kv/4", "machine Shop/2"], "kv/3", "machine Shop/2")
)
def test_the_tools_treat_it_as_any_custom_machine(tmp_path, format):
    expected = what_the_tools_say(tmp_path / "plain", "store/" + format[-1])

    assert what_the_tools_say(tmp_path / "alike", format) == expected


@pytest.mark.parametrize(
    ("declared", "kind"), [(True, MachineKind.KEY_VALUE), (False, MachineKind.CUSTOM)]
)
def test_another_class_with_the_name_of_the_store_has_to_say_what_it_is(declared, kind):
    class Own:
        snapshot_format = "kv/1"

    with pytest.raises(ConfigError, match="Set has_key_value_commands = False"):
        traits_of(Own())

    Own.has_key_value_commands = declared
    assert traits_of(Own()).kind is kind


def test_the_loader_names_an_ambiguous_format_and_no_method():
    ambiguous = type("Ambiguous", (Tally,), {"snapshot_format": "kv/1"})

    with pytest.raises(ConfigError, match=r"^Ambiguous has the snapshot_format 'kv/1'"):
        NodeBuilder().state_machine(ambiguous).source()
