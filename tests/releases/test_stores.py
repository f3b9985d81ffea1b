"""Key-value stores, factories and backend options as d706cf8 had them."""

from __future__ import annotations

import pkgutil
import random
import shutil

import pytest

from dengine_sm import Entry, NodeBuilder, NodeConfig, backends, kv
from dengine_sm.config import NodeSection, StateMachineSection
from dengine_sm.errors import NotRunningError, StorageError
from dengine_sm.kv import KeyValueOptions, KeyValueStateMachine, Limits, Put, encode_command

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

PUT = encode_command(Put(b"k", b"v"))
OPTIONS = {
    "file": {"segment_bytes": 4096, "checkpoint_bytes": 4096},
    "lmdb": {"map_size": 1 << 20, "max_readers": 16, "readahead": False},
    "sqlite": {"cache_bytes": 1 << 20, "checkpoint_bytes": 1 << 16},
    "rocksdb": {
        "binding": "rocksdict",
        "block_cache_bytes": 0,
        "write_buffer_bytes": 1 << 20,
        "compression": "zstd",
        "bloom_bits_per_key": 0,
        "statistics": True,
    },
}


def builder(directory, backend="file", options=None):
    section = StateMachineSection(backend, options or {})
    return NodeBuilder(NodeConfig(node=NodeSection(data_dir=directory), state_machine=section))


@pytest.mark.parametrize("backend", OPTIONS)
async def test_old_options_are_accepted(tmp_path, backend):
    options, value = {"durability": "per_apply", **OPTIONS[backend]}, bytes(2 << 20)
    async with builder(tmp_path, backend, options).build() as node:
        await node.propose(encode_command(Put(b"k", value)))
    async with builder(tmp_path, "memory").build() as node:
        assert (await node.scan(b"")).entries == ((b"k", value),)


@pytest.mark.parametrize("backend", OPTIONS)
async def test_every_backend_takes_plain_key_value_options(tmp_path, backend):
    async with builder(tmp_path, backend, KeyValueOptions(max_key_bytes=99)).build() as node:
        assert not (await node.propose(encode_command(Put(b"k" * 100, b"")))).succeeded


async def test_a_node_runs_on_a_store_with_its_limits(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.warns(DeprecationWarning, match="Engine"):
        machine = KeyValueStateMachine(store=kv.RamStore(), limits=Limits(max_key_bytes=3))

    async with builder(tmp_path / "node").state_machine(machine).build() as node:
        await node.propose(PUT)
        await node.propose(encode_command(Put(b"long", b"v")))
        await node.take_snapshot()
    async with builder(tmp_path / "node").state_machine(machine).build():
        assert machine.get_multi([b"k", b"long"]) == [b"v", None]
    assert [path.name for path in tmp_path.iterdir()] == ["node"]


async def test_old_rows_in_a_store_are_refused_until_a_reset():
    class Persistent(kv.RamStore):
        def close(self):
            pass

    store = Persistent()
    store.open()
    store.write(kv.WriteBatch({b"k": b"old"}, {b"applied": b"\x84\1\1\0\0"}))
    machine = KeyValueStateMachine(store)
    machine.start()

    with pytest.raises(StorageError, match="holds kv/1"):
        machine.get(b"k")
    with pytest.raises(StorageError, match="holds kv/1"):
        await machine.apply_chunk([Entry(1, 1, 0, PUT)])
    assert store.get(b"k") == b"old"
    await machine.reset()
    assert machine.len() == store.count() == 0


@pytest.mark.parametrize("backend", OPTIONS)
async def test_factories_keep_their_data_and_leave_other_files_alone(tmp_path, backend):
    module = "dengine_sm.backends" if backend == "file" else f"dengine_sm_{backend}"
    create = pkgutil.resolve_name(f"{module}:create_{backend}")
    (tmp_path / "FORMAT").write_text("old")
    machine = create(tmp_path)
    machine.start()
    with pytest.raises(StorageError, match="holds kv/1"):
        machine.len()
    await machine.reset()
    await machine.apply_chunk([Entry(1, 1, 0, PUT)])
    machine.stop()

    machine = create(tmp_path)
    machine.start()
    assert machine.get(b"k") == b"v"
    with pytest.raises(StorageError, match="in use"):
        create(tmp_path).start()
    machine.stop()
    assert (tmp_path / "FORMAT").read_text() == "old"


async def test_per_apply_needs_no_flush(tmp_path):
    from dengine_sm.backends.file import FileOptions

    machine = backends.create_file(tmp_path / "live", FileOptions(durability="per_apply"))
    machine.start()
    await machine.apply_chunk([Entry(1, 1, 0, PUT)])
    crashed = backends.create_file(shutil.copytree(tmp_path / "live", tmp_path / "crashed"))
    crashed.start()

    assert crashed.get(b"k") == b"v"
    crashed.stop()
    machine.stop()


def test_a_ram_store_is_two_ordered_maps():
    rng, store, data = random.Random(1), kv.RamStore(), {}
    store.open()
    for _ in range(100):
        view, before = store.view(), sorted(data.items())
        keys = rng.sample([b"", b"\0", b"a", b"\xff"], 2)
        changes = {key: rng.choice([None, b"", b"v"]) for key in keys}
        store.write(kv.WriteBatch(changes, {b"a": b"internal"}))
        data = {key: value for key, value in (data | changes).items() if value is not None}

        assert ([*view.scan(b"", None)], view.count()) == (before, len(before))
        assert ([*store.scan(b"", None)], store.count()) == (sorted(data.items()), len(data))
        assert [*store.scan_internal(b"", b"b")] == [(b"a", b"internal")]
        view.close()
    store.close()
    with pytest.raises(NotRunningError):
        store.get(b"a")


async def test_an_old_machine_skips_duplicates_and_refuses_gaps():
    machine = backends.create_memory()
    machine.start()
    first = Entry(1, 1, 5000, encode_command(Put(b"k", b"v", ttl_ms=1000)))
    await machine.apply_chunk([first])

    results = await machine.apply_chunk([first, Entry(2, 1, 6000, b"")])

    assert [result.outcome.name for result in results] == ["DUPLICATE", "APPLIED"]
    assert machine.get(b"k") is None
    with pytest.raises(Exception, match="entry 4 does not follow"):
        await machine.apply_chunk([Entry(4, 1, 6000, PUT)])
