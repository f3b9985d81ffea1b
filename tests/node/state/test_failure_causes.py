"""An engine's error is damage whatever its base class, and errors name their file or position."""

import asyncio
import errno
import os
import signal
from contextlib import closing, suppress

import pytest
from support import applications
from support.applications import Inventory, application_of
from support.nodes import JournalEngine, JournalView, node_on
from support.polling import until_async
from support.wallets import Wallet, node_of, total, wallet

from dengine_sm import (
    CorruptionError,
    DEngineError,
    SimpleStateMachine,
    StorageError,
    Survives,
)
from dengine_sm.errors import ContractViolationError
from dengine_sm.files import storage_errors
from dengine_sm.kv import KeyValueStateMachine, Put, encode_command, key_value_backend
from dengine_sm.plugins._loader.source import MachineSource
from dengine_sm.plugins._loader.trial_run import check_machine
from dengine_sm.storage._shared import CheckedReader
from dengine_sm.storage._store import StoredEngine


class Panic(BaseException):
    pass


class Faults(dict):
    """The errors that the next calls raise, by the name of the call."""

    def __call__(self, name):
        if error := self.pop(name, None):
            raise error


@pytest.fixture
def faults():
    return Faults()


@pytest.fixture
def engine(faults):
    def failing(cls, name, label):
        def call(self, *args):
            faults(label)
            return getattr(cls, name)(self, *args)

        return call

    class View(JournalView):
        get, close = (failing(JournalView, name, f"view.{name}") for name in ("get", "close"))

        def scan(self, start, stop):
            faults("view.scan")
            return (faults("next") or row for row in super().scan(start, stop))

    def view(self):
        faults("view")
        return View(self)

    names = "__init__", "open", "close", "get", "write", "flush"
    members = {name: failing(JournalEngine, name, name) for name in names}
    return type("Failing", (JournalEngine,), {**members, "view": view})


def node_with(engine, path):
    def create(directory):
        return KeyValueStateMachine(directory, engine(directory))

    return node_on(path, MachineSource("failing", create, Survives.KILL))


READS = ["get", "view", "view.get", "view.scan", "next", "view.close"]


@pytest.mark.parametrize("call", ["open", *READS])
async def test_a_panic_at_the_start_rebuilds_the_state(tmp_path, engine, faults, caplog, call):
    async with node_with(engine, tmp_path) as node:
        await node.propose(encode_command(Put(b"a", b"1")))
    faults[call] = Panic("damaged")

    async with node_with(engine, tmp_path) as node:
        assert (await node.read(b"a"), faults) == (b"1", {})

    assert "rebuilding the state" in caplog.text
    assert ": Panic: damaged" in caplog.text


@pytest.mark.parametrize("call", READS)
async def test_a_panic_in_a_read_rebuilds_the_state(tmp_path, engine, faults, call):
    async with node_with(engine, tmp_path) as node:
        await node.propose(encode_command(Put(b"a", b"1")))

    async with node_with(engine, tmp_path) as node:
        faults[call] = Panic("damaged")

        assert ((await node.scan(b"")).entries, faults) == (((b"a", b"1"),), {})


async def test_a_panic_in_a_write_rebuilds_the_state(tmp_path, engine, faults):
    async with node_with(engine, tmp_path) as node:
        faults["write"] = Panic("damaged")
        with pytest.raises(DEngineError):
            await node.propose(encode_command(Put(b"a", b"1")))

        await node.propose(b"")
        assert await node.read(b"a") == b"1"


@pytest.mark.parametrize("call", ["view", "write"])
async def test_a_machine_is_rebuilt_after_a_panic(tmp_path, faults, caplog, call):
    async with applications.node_of(Inventory, tmp_path, backend="sqlite") as node:
        await node.execute(Inventory.add, "chair")
        engine = (damaged := application_of(node)).storage_engine
        method, faults[call] = getattr(engine, call), Panic("damaged")
        setattr(engine, call, lambda *args: faults(call) or method(*args))

        with suppress(DEngineError):
            await (node.take_snapshot() if call == "view" else node.execute(Inventory.add, "desk"))
        await until_async(lambda: application_of(node) is not damaged)

        assert await node.execute(Inventory.add, "chair") == 2
    assert ": Panic: damaged" in caplog.text


@pytest.mark.parametrize("call", ["flush", "close"])
@pytest.mark.parametrize(
    ("text", "expected"), [("damaged", CorruptionError), (os.strerror(errno.ENOSPC), StorageError)]
)
def test_a_panic_is_translated_like_an_exception(tmp_path, engine, faults, call, text, expected):
    (machine := KeyValueStateMachine(tmp_path, engine(tmp_path))).start()
    faults[call] = Panic(text)

    with pytest.raises(StorageError) as caught:
        (machine.flush if call == "flush" else machine.stop)()

    assert type(caught.value) is expected
    machine.stop()


@pytest.mark.parametrize("call", READS[1:])
def test_a_shared_reader_raises_a_panic_as_an_exception(tmp_path, engine, faults, call):
    class Shared(engine):
        has_checksums = True

        def open_shared_reader(self):
            self.open()
            return self

    with closing(CheckedReader(tmp_path, Shared(tmp_path))) as reader:
        reader._open[0].write({b"a": b"1"})
        faults[call] = Panic("damaged")

        with pytest.raises(Exception, match="Panic: damaged"), closing(reader.view()) as view:
            view.get(b"a"), [*view.scan(b"", None)]


@pytest.mark.parametrize("call", ["__init__", "open", "write", "flush", "close", *READS])
def test_the_trial_of_the_loader_reports_a_panic(engine, faults, call):
    backend = key_value_backend("failing", engine, survives=Survives.KILL)
    faults[call] = Panic("damaged")

    with pytest.raises(ContractViolationError, match="Panic: damaged"):
        check_machine(
            "failing", lambda path: backend.create(path, backend.options()), Survives.KILL
        )


GreenletExit = type("GreenletExit", (BaseException,), {"__module__": "greenlet"})


@pytest.mark.parametrize(
    "kind", [KeyboardInterrupt, SystemExit, GeneratorExit, asyncio.CancelledError, GreenletExit]
)
@pytest.mark.parametrize("call", ["open", "get"])
def test_an_exit_keeps_its_meaning(tmp_path, engine, faults, kind, call):
    faults[call] = kind()

    with pytest.raises(kind):
        KeyValueStateMachine(tmp_path, engine(tmp_path)).start()


def test_the_error_of_a_signal_handler_is_not_the_engines(tmp_path):
    def handler(number, frame):
        raise Panic

    class Interrupted(JournalEngine):
        def get(self, key):
            signal.raise_signal(signal.SIGUSR1)

    earlier = signal.signal(signal.SIGUSR1, handler)
    (store := StoredEngine(Interrupted(tmp_path))).open()
    try:
        with pytest.raises(Panic):
            store.get(b"a")
    finally:
        signal.signal(signal.SIGUSR1, earlier)
        store.close()


async def test_a_custom_machine_that_panics_at_its_start_is_rebuilt(tmp_path, faults):
    def start(self):
        if self.directory.name == "state-1":
            faults("start")
        Wallet.start(self)

    async with node_of(machine := wallet(1, Survives.KILL, start=start), tmp_path) as node:
        await node.propose(b"5")
    faults["start"] = Panic("damaged")

    async with node_of(machine, tmp_path) as node:
        assert (await total(node), faults) == (5, {})


@pytest.mark.parametrize("is_simple", [False, True])
@pytest.mark.parametrize("kind", [CorruptionError, StorageError, Panic])
async def test_any_error_of_a_command_names_its_position(tmp_path, caplog, kind, is_simple):
    def close_account(command):
        if command == b"close":
            raise kind("UNIQUE constraint failed")

    class Simple(SimpleStateMachine):
        def apply(self, command):
            close_account(command)

        def save(self, path):
            path.touch()

        query = load = apply

    machine = Simple if is_simple else wallet(1, accepts=lambda _, one: close_account(one.data))
    async with node_of(machine, tmp_path) as node:
        with pytest.raises(DEngineError):
            await node.propose_many([b"1", b"2", b"close", b"4"])
        await until_async(lambda: node.status().failure)

    for text in ("1 to 4, of which it held 3", "in close_account", "--until 2 --target"):
        assert text in caplog.text


def test_an_error_names_the_file_that_it_is_about(tmp_path):
    def message(path, call, *files):
        with pytest.raises(StorageError) as caught, storage_errors(path, "save"):
            call(*files)
        return str(caught.value).removeprefix(f"{path}: cannot save: No such file or directory")

    one, two = tmp_path / "one", tmp_path / "two"

    assert message(one, open, one) == ""
    assert message(tmp_path, open, one) == f": '{one}'"
    assert message(tmp_path, open, bytes(one)) == f": '{one}'"
    assert message(one, os.rename, one, two) == f": '{one}' -> '{two}'"
