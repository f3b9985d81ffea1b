"""A node that runs out of memory in an entry stops, and names the entry."""

import asyncio
import errno
import os
import subprocess
import sys
import weakref

import cbor2
import pytest
from support.applications import Inventory, application_of, node_of
from support.counter import InMemory
from support.nodes import node_on
from support.polling import until_async

from dengine_sm import SimpleStateMachine
from dengine_sm._base import codec
from dengine_sm.errors import (
    CorruptionError,
    NotRunningError,
    ProposalOutcomeUnknown,
    StorageError,
)
from dengine_sm.kv import KeyValueStateMachine, Put, encode_command
from dengine_sm.node._commands.remedy import Remedy
from dengine_sm.storage._store import StoredEngine

pytestmark = pytest.mark.free_threaded

LARGE = b"too much"


class PanicError(BaseException):
    """Derives only from `BaseException`, as the panics of cbor2 do."""


def caused_by_memory(error):
    error.__cause__ = MemoryError()
    return error


ERRORS = {
    "python": MemoryError,
    "panic": lambda: PanicError("PyObject pointer is null"),
    "system": lambda: OSError(errno.ENOMEM, os.strerror(errno.ENOMEM)),
    "thread": lambda: RuntimeError("can't start new thread"),
    "like damage": lambda: caused_by_memory(CorruptionError("cannot read a page")),
    "like a full disk": lambda: caused_by_memory(OSError(errno.ENOSPC, "no room")),
}


class Rows:
    """Stands for what has filled the memory."""


@pytest.fixture
def fail_writes(monkeypatch):
    """Return a function that makes each write of `LARGE` fail in a frame with rows and a view."""

    def fail(make_error):
        def write(store, rows):
            if not any(LARGE in (value or b"") or LARGE in key for key, value in rows.items()):
                return real(store, rows)
            _view, filling = store.view(), Rows()
            held.add(filling)
            raise make_error()

        held, real = weakref.WeakSet(), StoredEngine.write
        monkeypatch.setattr(StoredEngine, "write", write)
        return held

    return fail


async def until_stopped(node):
    await until_async(node._core.stopped.is_set)


@pytest.mark.parametrize("error", ERRORS)
async def test_a_key_value_node_stops_and_so_does_its_replay(error, tmp_path, fail_writes, caplog):
    expected = "ran out while applying the entry at log index 2; raise the process's limit"
    node = node_on(tmp_path, "journal")
    await node.start()
    await node.propose(encode_command(Put(b"small", b"")))
    held = fail_writes(ERRORS[error])

    with pytest.raises(ProposalOutcomeUnknown, match=expected):
        await node.propose(encode_command(Put(b"large", LARGE)))
    assert not held
    with pytest.raises(NotRunningError, match=expected):
        await node.propose(b"")
    await until_stopped(node)
    with pytest.raises(StorageError, match=expected) as raised:
        await node_on(tmp_path, "journal").start()

    assert raised.type is StorageError
    reports = [one.getMessage() for one in caplog.records if one.levelname in ("WARNING", "ERROR")]
    assert [expected in one for one in reports] == [True, True]


async def test_a_start_with_enough_memory_applies_the_chunk(tmp_path, fail_writes, monkeypatch):
    commands = [encode_command(Put(b"%d" % number, LARGE)) for number in range(3)]
    node = node_on(tmp_path, "journal")
    await node.start()
    fail_writes(MemoryError)
    with pytest.raises(ProposalOutcomeUnknown, match="the entries at log indexes 1 to 3"):
        await node.propose_many(commands)
    await until_stopped(node)
    monkeypatch.undo()

    async with node_on(tmp_path, "journal") as node:
        assert await node.count() == 3


async def test_a_panic_in_a_preparation_names_the_entry(tmp_path, monkeypatch):
    def prepare(machine, chunk):
        raise ERRORS["panic"]()

    monkeypatch.setattr(KeyValueStateMachine, "prepare", prepare)
    node = node_on(tmp_path)
    await node.start()

    with pytest.raises(ProposalOutcomeUnknown, match=r"memory ran out while .* at log index 1;"):
        await node.propose(encode_command(Put(b"key", b"")))
    await until_stopped(node)


@pytest.mark.slow
async def test_a_machine_class_stops_and_so_does_its_replay(tmp_path, fail_writes):
    node = node_of(Inventory, tmp_path, backend="sqlite")
    await node.start()
    index = application_of(node).last_applied().index + 1
    expected = f"memory ran out while applying the entry at log index {index};"
    fail_writes(MemoryError)

    with pytest.raises(ProposalOutcomeUnknown, match=expected):
        await node.execute(Inventory.add, LARGE.decode())
    await until_stopped(node)
    with pytest.raises(StorageError, match=expected):
        await node_of(Inventory, tmp_path, backend="sqlite").start()


class FourMethods(SimpleStateMachine):
    def apply(self, command):
        if command == LARGE:
            raise MemoryError

    def query(self, query):
        return b""

    def save(self, path):
        path.touch()

    def load(self, path):
        pass


class TwentyMethods(InMemory):
    async def apply_chunk(self, chunk):
        if chunk[-1].data == LARGE:
            raise MemoryError
        return await super().apply_chunk(chunk)


@pytest.mark.parametrize("machine", [FourMethods, TwentyMethods])
async def test_a_custom_machine_stops_and_so_does_its_replay(machine, tmp_path, caplog):
    expected = "memory ran out: the state machine .* MemoryError.* the entry at log index 1"
    node = node_of(machine, tmp_path)
    await node.start()

    with pytest.raises(ProposalOutcomeUnknown, match=expected):
        await node.propose(LARGE)
    await until_stopped(node)
    with pytest.raises(MemoryError):
        await node_of(machine, tmp_path).start()

    assert "stops: memory ran out" in caplog.text
    assert "unless it gets more memory, every node stops there" in caplog.text


async def test_a_node_stops_even_without_memory_for_its_report(tmp_path, monkeypatch):
    def report(remedy, *, may_wait):
        raise MemoryError

    monkeypatch.setattr(Remedy, "report", report)
    node = node_of(FourMethods, tmp_path)
    await node.start()

    with pytest.raises(ProposalOutcomeUnknown, match="memory ran out"):
        await asyncio.wait_for(node.propose(LARGE), 10)
    await until_stopped(node)


@pytest.mark.parametrize(("needed", "expected"), [(1 << 60, MemoryError), (1, ValueError)])
def test_bytes_are_malformed_only_if_the_process_has_memory(needed, expected, monkeypatch):
    def loads(data, **options):
        raise caused_by_memory(cbor2.CBORDecodeError("error decoding array"))

    monkeypatch.setattr(codec, "decode_prefix", loads)
    monkeypatch.setattr(codec, "_DECODED_PER_BYTE", needed)

    with pytest.raises(expected):
        codec.decode(b"\x80")


PROGRAM = """
import asyncio, resource, sys
from pathlib import Path
from dengine_sm import DEngineError, NodeBuilder, NodeConfig, SimpleStateMachine
from dengine_sm._base.codec import decode, encode
from dengine_sm.config import NodeSection
from dengine_sm.storage._store import StoredEngine

class Hoard(SimpleStateMachine):
    chain = None
    def apply(self, command):
        try:
            while command == b"fill":  # large pieces first, because the last ones are slow
                self.chain = self.chain, bytes(1000)
        except MemoryError:
            while True:
                self.chain = self.chain, None
    def query(self, query): return b""
    def save(self, path): path.touch()
    def load(self, path): pass

async def main():
    long_list, history = encode([[None] * 3_000_000]), (1, [b"key"] * 30, [bytes(1 << 20)] * 30)
    config = NodeConfig(node=NodeSection(data_dir=Path(sys.argv[1])))
    async with NodeBuilder(config).state_machine(Hoard).build() as node:
        await node.propose(b"warm up")
        used_kib = Path("/proc/self/status").read_text().split("VmData:")[1].split()[0]
        limit = (int(used_kib) + 2048) << 10
        resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
        for attempt in (lambda: decode(long_list), lambda: StoredEngine.pack(history)):
            try:
                attempt()
            except MemoryError:
                print("refused")
        try:
            await node.propose(b"fill")
        except DEngineError as error:
            print(error)

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.every_python
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces RLIMIT_DATA on mappings")
def test_a_process_ends_although_its_state_holds_all_memory(tmp_path):
    words = [sys.executable, "-c", PROGRAM, tmp_path]

    done = subprocess.run(words, capture_output=True, text=True, timeout=60, check=False)

    *codec_lines, last = done.stdout.splitlines()
    assert codec_lines == ["refused", "refused"], done.stderr
    assert "memory ran out" in last
    assert "the entry at log index 2" in last


ROOM_ONLY_TO_DECODE = """
import resource
from pathlib import Path
from dengine_sm._base.codec import decode, encode

data = encode([bytes(1000)] * 8000)
used_kib = Path("/proc/self/status").read_text().split("VmData:")[1].split()[0]
limit = (int(used_kib) + 12 * 1024) << 10
resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
try:
    decode(data)
except MemoryError:
    print("refused")
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces RLIMIT_DATA on mappings")
def test_the_check_of_decoded_bytes_does_not_abort_a_process_without_memory():
    words = [sys.executable, "-c", ROOM_ONLY_TO_DECODE]

    done = subprocess.run(words, capture_output=True, text=True, timeout=60, check=False)

    assert (done.returncode, done.stdout) == (0, "refused\n"), done.stderr


WITHOUT_ANY_MEMORY = """
import _testcapi
from dengine_sm._base.system.shortage import free_reserve, keep_reserve

def free_again(error):
    _testcapi.set_nomemory(0, 3)
    try:
        free_reserve(error)
    finally:
        _testcapi.remove_mem_hooks()

keep_reserve()
free_reserve(MemoryError())
free_again(MemoryError())
"""


@pytest.mark.slow
def test_freeing_the_reserve_again_needs_no_memory():
    pytest.importorskip("_testcapi")
    words = [sys.executable, "-c", WITHOUT_ANY_MEMORY]

    done = subprocess.run(words, capture_output=True, text=True, timeout=60, check=False)

    assert done.returncode == 0, done.stderr
