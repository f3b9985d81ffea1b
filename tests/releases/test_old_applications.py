"""`ApplicationStateMachine`, with and without a node, and the old methods of `Machine`."""

import zipfile
from pathlib import Path

import pytest

from dengine_sm import Entry, LogId, NodeBuilder, NodeConfig, Outcome, application, errors
from dengine_sm.config import NodeSection

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


class Notes:
    def __init__(self):
        self.notes = []

    def apply(self, entry):
        self.notes.append(b"%s@%d" % (entry.data, entry.timestamp_ms))
        assert entry.data != b"bug"
        return Outcome.APPLIED, None

    def get(self, key):
        return key.join(self.notes)

    query = get

    def len(self):
        return len(self.notes)

    def dump(self):
        return list(self.notes)

    def load(self, records):
        self.notes = list(records)


def notes(directory, format="notes/1", **options):
    return application.ApplicationStateMachine(Notes, directory, format=format, **options)


async def write(machine, *commands):
    """Apply each command at the time of its index, in one run, and return the notes."""
    machine.start()
    try:
        for index, command in enumerate(commands, machine.last_applied().index + 1):
            await machine.apply_chunk([Entry(index, 1, index, command)])
        return machine.get(b" ")
    finally:
        machine.stop()


@pytest.fixture
def written_by_d706cf8(tmp_path):
    """A checkpoint of `a` and `b`, then a log of `c`, a move to index 5, and `d`."""
    with zipfile.ZipFile(Path(__file__).with_name("d706cf8-notes.zip")) as archive:
        archive.extractall(tmp_path)
    return {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}


async def test_an_old_directory_opens_and_keeps_its_files(tmp_path, written_by_d706cf8):
    with pytest.raises(errors.StorageFormatError, match="notes/1"):
        notes(tmp_path, "other/1").start()
    await write(notes(tmp_path), b"e")

    assert await write(notes(tmp_path)) == b"a@1 b@2 c@3 d@6 e@7"
    assert {path: path.read_bytes() for path in written_by_d706cf8} == written_by_d706cf8


@pytest.mark.parametrize(("name", "note"), [("records.cbor", b"a@1"), ("*.seg", b"Ad")])
@pytest.mark.usefixtures("written_by_d706cf8")
def test_a_damaged_old_directory_is_refused(tmp_path, name, note):
    path = max(tmp_path.rglob(name))
    path.write_bytes(path.read_bytes().replace(note, note.upper()))

    with pytest.raises(errors.CorruptionError):
        notes(tmp_path).start()


async def test_checkpoints_bound_the_journal(tmp_path):
    await write(notes(tmp_path, checkpoint_bytes=20), b"a", *[b""] * 50, b"b")

    assert await write(notes(tmp_path)) == b"a@1 b@52"
    assert (tmp_path / "application.journal").stat().st_size < 200


async def test_a_cut_append_is_dropped_and_any_damage_is_refused(tmp_path):
    path = tmp_path / "application.journal"
    await write(notes(tmp_path), b"a")
    before = path.stat().st_size
    await write(notes(tmp_path), b"b")
    whole = path.read_bytes()

    for size in range(before, len(whole)):
        path.write_bytes(whole[:size])
        await write(notes(tmp_path), b"c")
        assert await write(notes(tmp_path)) == b"a@1 c@2"
    for at, byte in enumerate(whole):
        path.write_bytes(whole[:at] + bytes([byte ^ 1]) + whole[at + 1 :])
        with pytest.raises((errors.CorruptionError, errors.StorageFormatError)):
            notes(tmp_path).start()


async def test_misuse_raises_the_old_errors_and_changes_nothing(tmp_path):
    await write(machine := notes(tmp_path), b"a")
    machine.start()

    assert (await machine.apply_chunk([Entry(1, 1, 1, b"a")]))[0].outcome is Outcome.DUPLICATE
    with pytest.raises(errors.StorageLockedError):
        notes(tmp_path).start()
    with pytest.raises(errors.LogGapError):
        await machine.apply_chunk([Entry(3, 1, 3, b"x")])
    with pytest.raises(errors.LogOrderError):
        await machine.apply_chunk([Entry(2, 0, 2, b"x")])
    with pytest.raises(errors.SnapshotLabelError):
        await machine.generate_snapshot_data(tmp_path / "snapshot", LogId(1, 9))
    with pytest.raises(errors.StateMachinePoisonedError):
        await machine.apply_chunk([Entry(2, 1, 2, b"x"), Entry(3, 1, 3, b"bug")])
    with pytest.raises(errors.StateMachinePoisonedError):
        machine.get(b"")
    machine.stop()
    assert await write(machine) == b"a@1"


async def test_a_node_refills_it_from_snapshot_and_log(tmp_path):
    builder = NodeBuilder(NodeConfig(node=NodeSection(data_dir=tmp_path / "node")))
    async with builder.state_machine(notes(tmp_path / "one")).build() as node:
        await node.propose(old_put := bytes.fromhex("840141614131f6"))
        await node.take_snapshot()
        await node.propose_many([old_put])
        expected = await node.query(b" ")

    async with builder.state_machine(notes(tmp_path / "two")).build() as node:
        assert await node.read_many([b" "]) == [expected]
    assert expected.count(old_put) == 2  # only commands of a key-value machine are rewritten


def test_run_gives_finish_a_copy_of_what_a_query_returns():
    class Numbers(application.Machine):
        items: list[int]

    numbers = Numbers()
    numbers.items.append(1)
    result = numbers.run(lambda self: self.items, (), {}, read_only=True, finish=lambda one: one)
    numbers.items.append(2)

    assert (type(result), result) == (list, [1])
