"""The names of a `SimpleStateMachine` are its author's, also those that the contract has."""

import copy
import dataclasses
import gc
import io
import json
import pickle
import sqlite3
import weakref
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import attrs
import pytest
from support.wallets import Wallet, node_of
from typing_extensions import override

from dengine_sm import (
    Entry,
    NodeBuilder,
    NodeConfig,
    PluginError,
    QueryError,
    SimpleStateMachine,
    connect,
)
from dengine_sm._adapters.simple.boundary import read_as_author
from dengine_sm._adapters.simple.definition import CONTRACT
from dengine_sm.config import NodeSection

pytestmark = pytest.mark.newest_python

REFUSED = [
    *("apply_chunk", "generate_snapshot_data", "apply_snapshot_from_file", "handle_query"),
    *("settings_command", "limit_answers", "destroy_state", "users"),
]
CALLED = ["get", "get_many", "len", "scan_prefix", "next_deadline"]
SHARED = sorted(CONTRACT.keys() - {*REFUSED, *CALLED})


class Notes(SimpleStateMachine):
    """Saves all of its attributes."""

    snapshot_format = "notes/1"

    def __init__(self):
        self.calls = []

    def apply(self, command):
        self.calls.append(command.decode())

    def query(self, query):
        return json.dumps(vars(self), sort_keys=True).encode()

    def save(self, path):
        path.write_text(json.dumps(vars(self)))

    def load(self, path):
        vars(self).update(json.loads(path.read_text()))


class Dispatching(Notes):
    def apply(self, command):
        getattr(self, command.decode())()


async def live_through(cls, directory, *commands):
    """Run commands, a snapshot and a restart; return the state."""
    for batch in (commands, ()):
        config = NodeConfig(node=NodeSection(data_dir=directory))
        async with NodeBuilder(config).state_machine(cls).build() as node:
            await node.propose_many([*batch, b""])
            await node.take_snapshot()
            node.status(), node.users(), await node.describe_machine()
            state = json.loads(await node.query_bytes(b""))
    return state


def noting(name):
    return lambda self, *args, **kwargs: self.calls.append(name)


async def test_the_node_calls_no_method_that_only_shares_a_name(tmp_path, caplog):
    cls = type("Mine", (Dispatching,), {name: noting(name) for name in SHARED})

    state = await live_through(cls, tmp_path, *(name.encode() for name in SHARED))

    assert (state, caplog.text) == ({"calls": SHARED}, "")


async def test_a_method_with_other_parameters_is_the_authors(tmp_path, caplog):
    class Jobs:
        def start(self, job):
            self.calls.append(job)

    class Cache(Jobs, Notes):
        def flush(self):
            self.calls.clear()

        def prepare(self, order):
            self.calls.append(f"prepared {order}")

        def close(self, ticket):
            self.calls.append(f"closed {ticket}")

        def get(self):
            return self.calls.pop()

        def apply(self, command):
            self.start("lost"), self.flush(), self.start("job"), self.prepare(1), self.close(2)

    state = await live_through(Cache, tmp_path, b"go")

    assert state == {"calls": ["job", "prepared 1", "closed 2"]}
    assert caplog.text == ""


async def test_a_method_that_only_mentions_its_name_and_a_class_is_the_authors(tmp_path):
    class Cache(Dispatching):
        kept = ("kept",)

        def flush(self):
            io.StringIO().flush()
            self.calls += [*Cache.kept, Notes.snapshot_format]

        def add(self):
            self.calls.append("added")

    assert await live_through(Cache, tmp_path, b"add") == {"calls": ["added"]}


async def test_the_authors_other_threads_see_the_authors_names(tmp_path):
    class Pooled(Notes):
        def flush(self):
            self.start += 1

        def apply(self, command):
            self.start = 5
            with ThreadPoolExecutor() as pool:
                pool.submit(lambda: self.flush()).result()

    assert await live_through(Pooled, tmp_path, b"go") == {"calls": [], "start": 6}


@pytest.mark.parametrize("define", [lambda cls: cls, dataclasses.dataclass, attrs.define])
async def test_an_attribute_may_have_any_name(tmp_path, define):
    @define
    class Range(SimpleStateMachine):
        start: int = 1
        stop: int = 2
        is_running: bool = False
        len: int = 0

        def apply(self, command):
            self.start, self.is_running = self.start + self.stop, True
            self.len = self.last_applied = self.close = self.directory = 7

        def query(self, query):
            values = [self.start, self.is_running, self.len, self.directory]
            return json.dumps(values, default=str).encode()

        def save(self, path):
            path.write_bytes(self.query(b""))

        def load(self, path):
            self.start, self.is_running, self.len, self.directory = json.loads(path.read_text())
            self.last_applied = self.close = self.len

    assert await live_through(Range, tmp_path, b"a", b"b") == [5, True, 7, 7]


class Pickled(Notes):
    def save(self, path):
        path.write_bytes(pickle.dumps(self))

    def load(self, path):
        self.__dict__ = vars(pickle.loads(path.read_bytes()))

    def get(self, key):
        return None


@pytest.mark.parametrize("cls", [Notes, Pickled])
async def test_the_base_class_keeps_nothing_in_the_machine(tmp_path, cls):
    assert await live_through(cls, tmp_path, b"a") == {"calls": ["a"]}


@pytest.mark.parametrize("name", REFUSED)
def test_a_method_that_a_node_must_not_ignore_is_refused_by_its_name(tmp_path, name):
    mixin = type("Mixin", (), {name: lambda self: None})

    with pytest.raises(PluginError, match=rf"Mine\.{name}: has the name.*BaseStateMachine"):
        connect(type("Mine", (Notes, mixin), {}), tmp_path)


async def test_data_may_have_a_refused_name(tmp_path):
    class Club(Notes):
        limit_answers = 3

        def __init__(self):
            self.users = {}

        @property
        def settings_command(self):
            return "none"

        def apply(self, command):
            self.users[command.decode()] = [self.limit_answers, self.settings_command]

    assert await live_through(Club, tmp_path, b"ann") == {"users": {"ann": [3, "none"]}}


@pytest.mark.parametrize("name", sorted({*SHARED} - {"prometheus_metrics"}))
def test_another_method_of_the_contract_is_refused_with_override(tmp_path, name):
    cls = type("Mine", (Notes,), {name: override(noting(name))})

    with pytest.raises(PluginError, match=rf"Mine\.{name}: has @override"):
        cls(tmp_path)


@pytest.mark.parametrize("decorate", [lambda method: method, classmethod, staticmethod])
def test_the_refusal_of_an_override_names_its_place(tmp_path, decorate):
    class Observed(Notes):
        @decorate
        @override
        def start(self):
            pass

        @override
        @decorate
        def stop(self):
            pass

    class Further(Observed):
        def start(self):
            pass

    with pytest.raises(PluginError) as refused:
        Further(tmp_path)

    start, stop = refused.value.findings
    assert start.startswith("start: has @override") and "move its code into __init__" in start
    assert stop.startswith("stop: has @override") and "move its code into close" in stop


async def test_a_method_that_uses_super_is_the_authors(tmp_path):
    class Cache(Dispatching):
        def flush(self):
            super().__init__()

        def add(self):
            self.calls.append("added")

    assert await live_through(Cache, tmp_path, b"add", b"flush", b"add") == {"calls": ["added"]}


async def test_the_ways_that_a_refusal_names_work(tmp_path):
    called = []

    class Moved(Notes):
        def __init__(self):
            super().__init__()
            called.append("start")

        def close(self):
            super().close()
            called.append("stop")

    class Whole(Wallet):
        def users(self):
            called.append("users")

    await live_through(Moved, tmp_path / "moved", b"a")
    async with node_of(Whole, tmp_path / "whole") as node:
        node.users()

    assert called.count("start") == called.count("stop") > 0
    assert "users" in called


async def test_the_listed_methods_may_be_marked_and_use_super(tmp_path):
    class Keyed(Notes):
        @override
        def get(self, key):
            return key if key.decode() in self.calls else super().get(key)

        @override
        def len(self):
            return super().len() + len(self.calls)

        def get_many(self, keys):
            return [b"many" for _ in keys]

    (machine := Keyed(tmp_path)).start()
    await machine.apply_chunk([Entry(1, 1, 0, 0, b"a")])

    assert (machine.get(b"a"), machine.len(), machine.get_many([b"a"])) == (b"a", 1, [b"many"])
    with pytest.raises(QueryError, match="Keyed has no method get"):
        machine.get(b"b")
    machine.stop()


def test_a_declaration_may_be_a_property(tmp_path):
    cls = type("Mine", (Notes,), {"same_commands_as": property(lambda self: ["notes/0"])})

    assert cls(tmp_path).same_commands_as == ["notes/0"]


async def test_a_factory_cannot_configure_the_adapter_in_vain(tmp_path):
    class Limited(Notes):
        def __init__(self, limit=1):
            self.limit = limit

    with pytest.raises(AttributeError, match=r"as in Limited\(directory, limit=value\)"):
        Limited(tmp_path).limit = 3

    assert await live_through(lambda path: Limited(path, limit=3), tmp_path) == {"limit": 3}


async def test_super_does_not_make_the_authors_method_the_nodes(tmp_path):
    class Cache(Dispatching):
        def flush(self):
            self.calls.clear()

    class Counting(Cache):
        @override
        def flush(self):
            super().flush()
            self.calls.append("flushed")

        def add(self):
            self.calls.append("added")

    state = await live_through(Counting, tmp_path, b"add", b"flush", b"add")

    assert state == {"calls": ["flushed", "added"]}


async def test_a_get_that_takes_no_key_is_not_the_nodes(tmp_path):
    machine = type("Queue", (Notes,), {"get": lambda self: self.calls.pop()})(tmp_path)
    machine.start()

    with pytest.raises(QueryError, match="has no method get"):
        machine.get(b"key")
    machine.stop()


async def test_a_connection_that_apply_opens_is_committed(tmp_path):
    class Late(Notes):
        def apply(self, command):
            self.db = sqlite3.connect(":memory:", factory=type("Own", (sqlite3.Connection,), {}))
            self.db.execute("CREATE TABLE t (x)").execute("INSERT INTO t VALUES (1)")

        def query(self, query):
            self.db.rollback()
            return b"%d" % self.db.execute("SELECT count(*) FROM t").fetchone()

    (machine := Late(tmp_path)).start()
    await machine.apply_chunk([Entry(1, 1, 0, 0, b"open")])

    assert machine.handle_query(b"") == b"1"
    machine.stop()


def test_a_stop_frees_the_authors_object(tmp_path):
    objects = weakref.WeakSet()
    members = {"__init__": lambda self: objects.add(self), "get": lambda self, key: None}
    machine = type("Mine", (Notes,), members)(tmp_path)

    machine.start()
    while_running = len(objects)
    machine.stop()
    gc.collect()

    assert (while_running, len(objects)) == (1, 0)


@pytest.mark.parametrize("answer", [lambda: "2031-05-02", lambda: 0, lambda: min([]), list])
async def test_a_helper_that_only_other_code_calls_does_not_stop_the_node(tmp_path, answer):
    names = ["times", "revisions", "leases", "describe_machine"]
    cls = type("Todo", (Notes,), dict.fromkeys(names, lambda self: answer()))

    assert await live_through(cls, tmp_path, b"a") == {"calls": ["a"]}


@pytest.mark.parametrize(
    ("name", "way"),
    [
        ("last_applied", "use self.entry.index"),
        ("handle_query", "call self.query"),
        ("flush", "remove the call"),
        ("typo", None),
    ],
)
async def test_a_call_of_a_method_that_only_the_adapter_has_names_the_way(tmp_path, name, way):
    (machine := Dispatching(tmp_path)).start()

    with pytest.raises(AttributeError) as raised:
        await machine.apply_chunk([Entry(1, 1, 0, 0, name.encode())])
    machine.stop()

    advice = [note for note in raised.value.__notes__ if "does not inherit" in note]
    assert [way in note for note in advice] == ([True] if way else [])


@pytest.mark.slow
@pytest.mark.every_python
@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy])
async def test_a_copy_has_what_the_node_gives_its_original(tmp_path, duplicate):
    class Drafting(Notes):
        def apply(self, command):
            draft = duplicate(self)
            draft.close()
            self.calls += [draft.entry.data.decode(), draft.directory == self.directory]

        def load(self, path):
            super().load(path)
            self.loaded = duplicate(self).loaded_format

    state = await live_through(Drafting, tmp_path, b"a")

    assert state == {"calls": ["a", True], "loaded": "notes/1"}


@pytest.mark.parametrize(
    ("annotation", "is_warned"),
    [(int, True), ("list[str]", True), (Path, False), ("str | os.PathLike", False), (Any, False)],
)
def test_a_parameter_that_gets_the_directory_by_mistake_is_named(
    tmp_path, caplog, annotation, is_warned
):
    class Seats(Notes):
        def __init__(self, limit):
            pass

    Seats.__init__.__annotations__ = {"limit": annotation}
    Seats(tmp_path)

    assert ("Seats.__init__ gets the machine's directory as limit" in caplog.text) == is_warned


@pytest.mark.parametrize(
    "read",
    [
        lambda machine: machine.handle_query(b""),
        lambda machine: machine.query(b""),
        lambda machine: json.dumps(vars(machine)).encode(),
    ],
)
def test_a_read_of_the_kit_may_use_the_authors_names_and_the_contracts(tmp_path, read):
    (machine := Notes(tmp_path)).start()

    assert read_as_author(read, machine) == b'{"calls": []}'
    machine.stop()


async def test_a_shallow_copy_keeps_its_entry_in_any_thread(tmp_path):
    copies = []

    class Undoing(Notes):
        def apply(self, command):
            copies.append(copy.copy(self))
            return copies[0].entry.data

    (machine := Undoing(tmp_path)).start()
    results = await machine.apply_chunk([Entry(at, 1, 0, 0, b"%d" % at) for at in (1, 2)])

    assert [one.value for one in results] == [b"1", b"1"]
    assert (copies[1].entry.data, copies[1].directory) == (b"2", machine.directory)
    machine.stop()
