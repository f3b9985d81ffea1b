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
from typing_extensions import override

from dengine_sm import (
    BaseStateMachine,
    Entry,
    NodeBuilder,
    NodeConfig,
    QueryError,
    SimpleStateMachine,
)
from dengine_sm._adapters.capabilities import Capabilities
from dengine_sm._adapters.simple.boundary import adapter_of
from dengine_sm._adapters.simple.names import _DECLARED, _READS, _UNMISTAKABLE
from dengine_sm._adapters.simple.subclass import RUNNERS
from dengine_sm.config import NodeSection

SHARED = sorted({*_DECLARED} - _READS - _UNMISTAKABLE)
WARNING = "has the name of a method of the contract"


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

    assert state == {"calls": SHARED}
    assert caplog.text.count(f"Mine.flush {WARNING}") == 1


async def test_a_method_that_is_clearly_the_authors_gets_no_warning(tmp_path, caplog):
    class Jobs:  # not a machine, and so left unchanged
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
    assert (caplog.text, type(vars(Jobs)["start"])) == ("", type(noting))


async def test_a_method_that_only_mentions_its_name_and_a_class_is_the_authors(tmp_path):
    class Cache(Dispatching):
        kept = ("kept",)

        def flush(self):
            io.StringIO().flush()
            super().__init__()
            self.object.flush()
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


async def test_an_override_on_purpose_is_still_called(tmp_path, caplog):
    called = set()

    class Stopping:
        def stop(self):
            called.add("stop")
            SimpleStateMachine.stop(self)

    class Observed(Stopping, Notes):
        def start(self):
            called.add("start")
            super().start()

        @override
        def flush(self):
            called.add("flush")

        def handle_query(self, query):
            return b'"direct"'

        def settings_command(self, node):
            called.add("settings_command")

        def users(self):
            called.add("users")

        def close(self):
            called.add("close")

    class Further(Observed):
        def start(self):
            super(type(self), self).start()
            called.add("further")

    Observed(tmp_path / "other")

    assert await live_through(Further, tmp_path / "data", b"a") == "direct"
    assert called == {"start", "further", "stop", "flush", "settings_command", "users", "close"}
    assert WARNING not in caplog.text


async def test_super_does_not_make_the_authors_method_the_nodes(tmp_path):
    class Cache(Dispatching):
        def flush(self):
            self.calls.clear()

    class Counting(Cache):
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
        Capabilities.of(adapter_of(machine), "queue").get(b"key")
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


def test_a_stopped_machine_is_freed(tmp_path):
    (machine := Notes(tmp_path)).start()
    machine.stop()
    key, runner = id(machine), weakref.ref(RUNNERS[id(machine)])

    del machine
    gc.collect()

    assert (key in RUNNERS, runner()) == (False, None)


@pytest.mark.parametrize("answer", [lambda: "2031-05-02", lambda: 0, lambda: min([]), list])
async def test_a_helper_that_only_other_code_calls_does_not_stop_the_node(tmp_path, answer):
    names = ["next_deadline", "times", "revisions", "leases", "describe_machine"]
    cls = type("Todo", (Notes,), dict.fromkeys(names, lambda self: answer()))

    assert await live_through(cls, tmp_path, b"a") == {"calls": ["a"]}


async def test_an_error_of_users_is_not_taken_for_no_users(tmp_path):
    listing = type("Club", (Notes,), {"users": lambda self: ["a member"]})
    failing = type("Club", (Notes,), {"users": lambda self: 1 / 0})

    assert await live_through(listing, tmp_path, b"a") == {"calls": ["a"]}
    with pytest.raises(ZeroDivisionError):
        await live_through(failing, tmp_path)


async def test_a_deadline_that_may_be_the_authors_is_due_once(tmp_path):
    adapter = adapter_of(type("Todo", (Notes,), {"next_deadline": lambda self: 50})(tmp_path))
    adapter.start()

    before = adapter.next_deadline()
    await adapter.apply_chunk([Entry(1, 1, 0, 50, b"")])

    assert (before, adapter.next_deadline()) == (50, None)
    adapter.stop()


async def test_an_inherited_method_uses_the_contracts_names(tmp_path):
    class Timed(BaseStateMachine):
        async def flush_async(self):
            await BaseStateMachine.flush_async(self)
            self.calls.append("timed")

    class Cache(Notes, Timed):
        def flush(self):
            self.calls.append("emptied")

    (machine := Cache(tmp_path)).start()
    await machine.flush_async()
    await adapter_of(machine).flush_async()

    assert machine.calls == ["timed", "timed"]
    machine.stop()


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


async def test_the_node_calls_a_patch_of_the_base_class(tmp_path, monkeypatch):
    inherited, seen = SimpleStateMachine.apply_chunk, []

    async def spy(self, chunk):
        seen.extend(entry.data for entry in chunk)
        return await inherited(self, chunk)

    monkeypatch.setattr(SimpleStateMachine, "apply_chunk", spy)
    await live_through(Notes, tmp_path, b"a")

    assert b"a" in seen


async def test_a_shallow_copy_keeps_its_entry_in_any_thread(tmp_path):
    class Undoing(Notes):
        def apply(self, command):
            self.calls.append(copy.copy(self))
            return self.calls[0].entry.data

    (machine := Undoing(tmp_path)).start()
    results = await machine.apply_chunk([Entry(at, 1, 0, 0, b"%d" % at) for at in (1, 2)])

    assert [one.value for one in results] == [b"1", b"1"]
    assert (machine.calls[1].entry.data, machine.calls[1].directory) == (b"2", machine.directory)
    machine.stop()
