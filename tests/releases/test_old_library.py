"""Names, calls, plugins and commands of d706cf8's library."""

import asyncio
import importlib
import signal
import sys

import attrs
import pytest

import dengine_sm
from dengine_sm import Backend, Entry, Node, NodeBuilder, NoOptions, ScanResult, Survives, errors
from dengine_sm._base.codec import encode
from dengine_sm._compat import old
from dengine_sm._loader.load import backend_source
from dengine_sm.entries import EntryBlock
from dengine_sm.files import DirectoryLock, storage_errors
from dengine_sm.kv import KeyValueStateMachine, MemoryEngine, Put, _puts, encode_command

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

PLUGIN = """
import attrs
from dengine_sm import Backend, Durability, Limits, hookimpl
from dengine_sm.backends import create_file, create_memory

@attrs.frozen
class Options:
    durability: Durability = Durability.ON_FLUSH

def create(data_dir, options):
    is_transient = options.durability is Durability.TRANSIENT
    return (create_memory if is_transient else create_file)(data_dir)

@hookimpl
def dengine_sm_backends():
    return [Backend("aged", create, Options, lambda options: options.durability, 1, "", Limits())]
"""


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_every_old_name_warns_at_the_callers_line():
    for name in old.PACKAGE:
        with pytest.warns(DeprecationWarning, match=name) as caught:
            assert getattr(dengine_sm, name).__name__ == name
        assert [one.filename for one in caught] == [__file__]
    assert not hasattr(dengine_sm, "Nothing")


@pytest.mark.parametrize(
    ("module", "names"),
    [("files", old.FILES), ("snapshot", old.SNAPSHOT), ("entries", old.ENTRIES)],
)
def test_a_name_of_the_legacy_distribution_is_forwarded_with_a_warning(module, names):
    for name in names:
        with pytest.warns(DeprecationWarning, match=name) as caught:
            found = getattr(importlib.import_module(f"dengine_sm.{module}"), name)
        assert found is getattr(importlib.import_module(f"dengine_sm_legacy.{module}"), name)
        assert [one.filename for one in caught] == [__file__]


def test_a_lock_tells_its_file_and_whether_it_is_held(tmp_path):
    lock = DirectoryLock(tmp_path)
    assert (lock.path, lock.is_held) == (tmp_path / "LOCK", False)
    lock.acquire()
    assert lock.is_held
    lock.release()
    assert not lock.is_held


def test_a_removed_name_names_its_replacement():
    with pytest.raises(ImportError, match="LogEngine was removed; register a LogBackend"):
        from dengine_sm import LogEngine  # noqa: F401 - the import is the test
    for name in old.SNAPSHOT_REMOVED:
        with pytest.raises(ImportError, match=f"{name} was removed; "):
            getattr(importlib.import_module("dengine_sm.snapshot"), name)
    with pytest.raises(AttributeError, match="dengine-sm restore"):
        NodeBuilder().build().install_snapshot("file")
    with pytest.raises(TypeError, match="use NodeBuilder"):
        Node(machine=None, log=None, config=None)


@pytest.mark.parametrize(
    ("use", "replacement"),
    [
        (lambda _: EntryBlock(1, 1, [5], [b""]), "EntryBlock.of"),
        (lambda path: DirectoryLock(path, "MINE"), "use DirectoryLock"),
        (lambda path: DirectoryLock(path, fs=None), "use DirectoryLock"),
    ],
)
def test_an_old_use_of_a_kept_name_names_its_replacement(use, replacement, tmp_path):
    with pytest.raises((TypeError, AttributeError), match=f"was removed; .*{replacement}"):
        use(tmp_path)


def test_storage_errors_takes_the_state_that_is_left(tmp_path):
    with (
        pytest.warns(DeprecationWarning, match="state") as caught,
        pytest.raises(errors.StorageError, match=r"cannot read: .*; nothing was changed"),
        storage_errors(tmp_path, "read", "nothing was changed"),
    ):
        (tmp_path / "missing").read_bytes()

    assert [one.filename for one in caught] == [__file__]


def test_an_unknown_outcome_is_never_caught_as_a_refusal():
    assert not issubclass(errors.ProposalOutcomeUnknown, errors.CommitLogError)
    assert not issubclass(errors.SessionExpiredError, errors.CommitLogError)


def test_an_entry_takes_one_timestamp():
    assert Entry(1, 2, 3, b"x") == Entry(1, 2, timestamp_ms=3, data=b"x") == Entry(1, 2, 3, 3, b"x")
    with pytest.raises(TypeError, match="data"):
        Entry(1, 2, 3, 4)


def test_a_factory_gets_options_if_it_needs_them():
    old = attrs.evolve(Backend("x", lambda _, options: options), name="y")
    new = Backend("x", lambda _, other=7: other)

    assert (old.create(".", NoOptions()), old.survives) == (NoOptions(), Survives.KILL)
    assert (new.create(".", NoOptions()), new.survives) == (7, Survives.NOTHING)


def test_an_old_plugin_is_found_under_another_entry_point(tmp_path, monkeypatch):
    (tmp_path / "acme.py").write_text(PLUGIN)
    (info := tmp_path / "acme-1.0.dist-info").mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: acme\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text("[dengine_sm]\nacme = acme\n")
    monkeypatch.syspath_prepend(tmp_path)

    (one,) = [one for one in dengine_sm.installed_backends() if one.name == "aged"]

    assert (one.distribution, one.version, one.entry_point) == ("acme", "1.0", "acme = acme")
    assert one.backend.limits.max_sessions == 4096
    assert backend_source("aged").survives is Survives.KILL
    assert backend_source("aged", {"durability": "transient"}).survives is Survives.NOTHING
    with pytest.raises(dengine_sm.BackendNotFoundError) as caught:
        backend_source("absent")
    assert "aged" in caught.value.installed
    del sys.modules["acme"]


@pytest.mark.parametrize("name", ["file", "sqlite", "lmdb"])
async def test_a_created_machine_keeps_its_state_without_a_node(name):
    first, second = (dengine_sm.create_state_machine(name, "state") for _ in range(2))
    first.start()
    await first.apply_chunk([Entry(1, 1, 0, encode_command(Put(b"a", b"1")))])
    first.stop()

    second.start()
    assert second.get(b"a") == b"1"
    second.stop()
    with pytest.raises(dengine_sm.CertificateError, match="dengine-sm conformance"):
        dengine_sm.create_state_machine(name, "state", require_certificate="quick")


async def test_an_old_put_is_rewritten_on_every_way_to_the_log():
    async with NodeBuilder().build() as node:
        session = (await node.open_session()).session_id
        await node.propose(encode([1, b"a", b"1", None]))
        await node.submit(encode([1, b"b", b"2", None]))
        await node.propose_many([b"", encode([1, b"c", b"3", None])])
        await node.propose_many([encode([5, session, 1, [1, b"d", b"4", None]])])

    async with NodeBuilder().build() as node:
        assert await node.read_many([b"a", b"b", b"c", b"d"]) == [b"1", b"2", b"3", b"4"]


async def test_an_old_put_in_the_log_stays_rejected(tmp_path):
    machine = KeyValueStateMachine(tmp_path, MemoryEngine(tmp_path))
    machine.start()

    (result,) = await machine.apply_chunk([Entry(1, 1, 0, 0, encode([1, b"a", b"1", None]))])

    assert not result.succeeded


def test_other_commands_that_end_like_an_old_put_are_unchanged():
    swap = [3, b"a", b"1", None]
    arrays = [swap, [5, 1, 1, swap], [1, b"a", b"1", 0xF6], [5, 1, 1, [1, b"a", b"\xf6"]]]
    commands = [*map(encode, arrays), encode([1, b"a", b"1", None]) + b"\xf6", b"\x84\x01\xf6"]

    assert _puts.upgrade_all(commands) == commands


async def test_a_node_has_its_old_members():
    event = asyncio.Event()
    async with NodeBuilder(None, event).state_machine(name_or_instance="file").build() as node:
        pending = node.submit(encode_command(Put(b"a", b"1")))
        assert node.status().in_flight == 1
        await pending
        assert (node.status().entries, node.status().last_log_id) == (1, node.last_applied)
        assert (node.backend, node.max_batch_bytes) == ("file", 1 << 20)
        event.set()
        await node.wait_stopped()


async def test_a_signal_stops_a_node():
    async with NodeBuilder().build() as node:
        asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGUSR1)
        await node.run_until_signal([signal.SIGUSR1])

        assert not node.status().running


async def test_a_scan_without_max_bytes_is_called_without_it(tmp_path):
    class Old(KeyValueStateMachine):
        def scan_prefix(self, prefix, *, limit=None, start_after=None):
            return ScanResult(((prefix, start_after),) * limit, self.last_applied())

    machine = Old(tmp_path / "state", MemoryEngine(tmp_path))
    async with NodeBuilder().state_machine(machine).build() as node:
        found = await node.scan(b"a", limit=1, start_after=b"b", max_bytes=9)

    assert found.entries == ((b"a", b"b"),)


async def test_a_session_is_unsettled_until_its_outcome_is_known():
    async with NodeBuilder().build() as node:
        session = await node.open_session()
        with pytest.raises(errors.ProposalOutcomeUnknown):
            await session.propose(Put(b"a", b"1"), timeout_s=0)
        assert not session.is_settled
        await session.settle()
        assert session.is_settled
