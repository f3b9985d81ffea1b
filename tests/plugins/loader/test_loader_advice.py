"""The loader sees through a protocol's stubs, and leads authors to their own code."""

import inspect
import json
import re

import pytest
from conformance.plugins.stores import SqliteStore
from support.nodes import JournalEngine
from support.ported_classes import ported
from support.twenty_methods import Plain

from dengine_sm import (
    DEngineError,
    NodeBuilder,
    NodeConfig,
    PluginError,
    SimpleStateMachine,
    StateMachine,
    UnsupportedError,
)
from dengine_sm.backup import BackupTarget
from dengine_sm.config import NodeSection
from dengine_sm.contract import SupportsDeadlines, SupportsGetMany, SupportsQueries, SupportsScan
from dengine_sm.kv import KeyValueStateMachine
from dengine_sm.log.shared import SharedLog
from dengine_sm.log.store import LogStore
from dengine_sm.plugins._loader.backup_target import checked
from dengine_sm.storage.engine import SupportsSharedReaders

STUB = "missing; the class inherits only the protocol's stub"


@pytest.fixture
def builder(tmp_path):
    return NodeBuilder(NodeConfig(NodeSection(data_dir=tmp_path / "node")))


def place(source, offset=0):
    return f"({__file__}:{inspect.getsourcelines(source)[1] + offset})"


def refusal(builder, machine):
    with pytest.raises(PluginError) as raised:
        builder.state_machine(machine).build()
    return str(raised.value)


@pytest.mark.parametrize(
    "name", ["apply_chunk", "last_applied", "generate_snapshot_data", "apply_snapshot_from_file"]
)
def test_a_stub_that_the_node_needs_is_refused(builder, tmp_path, name):
    async def reset(self):
        """The node needs this method of an instance too."""
        self.__init__(tmp_path)

    cls = ported(Plain, StateMachine, name, reset=reset)

    for machine in (cls, cls(tmp_path)):
        assert f"1 place:\n  - {name}: {STUB}" in refusal(builder, machine)


@pytest.mark.parametrize("name", ["save", "load"])
def test_a_class_with_four_methods_is_refused_under_its_own_method(builder, name):
    class Empty(SimpleStateMachine):
        def apply(self, command):
            pass

        def query(self, query):
            return b""

        def save(self, path):
            path.write_text("empty")

        def load(self, path):
            pass

    setattr(Empty, name, lambda self, path: 1 / 0)

    assert f"1 place:\n  - {name}: " in refusal(builder, Empty)


async def test_a_machine_with_queries_runs_on_the_other_stubs(builder, caplog):
    cls = ported(Plain, StateMachine, "get", "len", handle_query=lambda self, query: query)

    async with builder.state_machine(cls).build() as node:
        await node.propose(b"a")
        await node.take_snapshot()
        assert await node.query_bytes(b"echo") == b"echo"
        for read in (node.read(b"a"), node.read_many([b"a", b"b"])):
            with pytest.raises(UnsupportedError, match="'Port' has no get"):
                await read

    assert "which does nothing, for: is_running, get, len" in caplog.text


async def test_the_stub_of_an_ability_counts_as_absent(builder, caplog):
    class Declares(Plain, SupportsGetMany, SupportsQueries, SupportsScan, SupportsDeadlines):
        pass

    async with builder.state_machine(Declares).build() as node:
        assert await node.read_many([b"a", b"b"]) == [await node.read(b"a")] * 2
        for read in (node.scan(), node.query_bytes(b"a")):
            with pytest.raises(UnsupportedError):
                await read

    assert f"get_many: {STUB} {place(Declares)}" in caplog.text


async def test_a_store_is_refused_only_for_the_stubs_that_matter(builder, tmp_path, caplog):
    def node_without(*missing):
        store = ported(SqliteStore, LogStore, *missing, name="")(tmp_path / "log.db")
        return builder.commit_log(SharedLog(tmp_path / "node/log", store)).build()

    with pytest.raises(PluginError, match=f"1 place:\n  - store.swap_manifest: {STUB}"):
        node_without("swap_manifest", "trim")
    async with node_without("trim", "trim_blobs") as node:
        await node.propose(b"a")

    assert "which does nothing, for: trim, trim_blobs" in caplog.text


class Raises(Plain):
    async def apply_snapshot_from_file(self, metadata, path):
        self.parse()

    def parse(self):
        json.loads("")


class ReturnsNothing(Plain):
    async def apply_chunk(self, chunk):
        await super().apply_chunk(chunk)


class ReturnsNoChecksum(Plain):
    async def generate_snapshot_data(self, directory, last):
        pass


class TakesNoKey(Plain):
    def get(self):
        pass


class LosesEmptyValues(JournalEngine):
    def get(self, key):
        return super().get(key) or None


class SharesNothing(SupportsSharedReaders, JournalEngine):
    pass


def on(engine):
    return lambda directory: KeyValueStateMachine(directory, engine(directory))


@pytest.mark.parametrize(
    ("machine", "expected"),
    [
        (Raises, f"(char 0) {place(Raises.parse, 1)}"),
        (ReturnsNothing, f"(APPLY-1), observed None {place(ReturnsNothing.apply_chunk)}"),
        (ReturnsNoChecksum, f"as its result, observed None {place(ReturnsNoChecksum, 1)}"),
        (TakesNoKey, f"get: expected (key), observed () {place(TakesNoKey.get)}"),
        (on(LosesEmptyValues), f"observed None {place(LosesEmptyValues.get)}"),
        (on(SharesNothing), f"open_shared_reader: {STUB} {place(SharesNothing)}"),
    ],
    ids=["error", "results", "checksum", "signature", "engine", "shared reader"],
)
def test_a_finding_names_the_file_and_line(builder, machine, expected):
    assert expected in refusal(builder, machine)


def test_only_a_finding_about_an_entry_says_that_it_had_no_data(builder):
    class Parses(Plain):
        async def apply_chunk(self, chunk):
            return [json.loads(entry.data) for entry in chunk]

    class Skips(Plain):
        async def apply_chunk(self, chunk):
            return [entry for entry in chunk if entry.data]

    for machine in Parses, Skips:
        assert re.search("the entry had no data.*APPLY-5", refusal(builder, machine))
    assert "no data" not in refusal(builder, ReturnsNoChecksum)


async def test_an_instance_without_results_is_told_at_its_start(builder, tmp_path):
    node = builder.state_machine(ReturnsNothing(tmp_path / "own")).build()

    with pytest.raises(DEngineError, match="expected a list with an ApplyResult") as raised:
        await node.start()

    assert place(ReturnsNothing.apply_chunk) in str(raised.value)


def test_a_backup_target_is_refused_only_for_the_stubs_that_matter():
    class Target(BackupTarget):
        name = "nowhere"

    with pytest.raises(PluginError, match=re.escape(place(Target))) as raised:
        checked("nowhere", Target())

    assert [f"{name}: {STUB}" for name in ("create", "read", "list")] == [*raised.value.findings]


def test_the_trial_gives_the_machine_its_format(builder):
    seen = set()

    class Versioned(Plain):
        snapshot_format = "plain/2"

        async def apply_chunk(self, chunk):
            seen.update(entry.format for entry in chunk)
            return await super().apply_chunk(chunk)

        async def apply_snapshot_from_file(self, metadata, path):
            seen.add(metadata.format)
            await super().apply_snapshot_from_file(metadata, path)

    builder.state_machine(Versioned).build()

    assert seen == {"plain/2"}
