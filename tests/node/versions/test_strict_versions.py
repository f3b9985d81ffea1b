"""A session belongs to one version of a strict class."""

import asyncio
import json
import shutil

import pytest
from conformance.stores import Unsynced
from support.wallets import crash, node_of

from dengine_sm import Entry, NotRunningError, SimpleStateMachine
from dengine_sm.entries import EntryBlock
from dengine_sm.log._envelopes import Envelope
from dengine_sm.log._version_entries import Change
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._commands.session_request import request_for
from dengine_sm.node._internal import core_of
from dengine_sm.node._state.session_table import SessionTable


class Plain:
    snapshot_format, readable_formats = "notes/2", ("notes/1",)

    def __init__(self):
        self.notes = []

    def apply(self, command):
        self.notes.append(command.decode("latin-1"))

    def query(self, query):
        return " ".join(self.notes).encode()

    def save(self, path):
        path.write_text(json.dumps(self.notes))

    def load(self, path):
        self.notes = json.loads(path.read_text())


class Lenient(Plain, SimpleStateMachine):
    pass


class Old(Lenient):
    snapshot_format = "notes/1"


class Strict(Lenient):
    pass


class Alike(Strict):
    same_commands_as = ("notes/1",)


def send(node, *envelope):
    return core_of(node).propose_envelope(Envelope.of(*envelope))


async def old_session(path):
    async with node_of(Old, path) as node:
        session_id = int.from_bytes((await send(node, 0, 0)).value)
        await send(node, session_id, 1, b"early")
    return session_id


@pytest.mark.parametrize(
    ("cls", "runs", "warnings"),
    [(Strict, False, 0), (Plain, False, 0), (Alike, True, 0), (Lenient, True, 1)],
)
async def test_a_late_command_reaches_only_a_version_that_takes_it(
    tmp_path, caplog, cls, runs, warnings
):
    session_id = await old_session(tmp_path)

    async with node_of(cls, tmp_path) as node:
        await send(node, session_id, 2, b"late")
        assert caplog.text.count("runs commands that were sent for 'notes/1'") == warnings
        opened = await core_of(node).propose_envelope(request_for(["notes/1"]))

        assert await node.query_bytes(b"") == (b"early late" if runs else b"early")
        assert (opened.succeeded, len(caplog.records)) == (runs, warnings)


async def test_a_replay_closes_the_sessions_whatever_the_class_says(tmp_path):
    session_id = await old_session(tmp_path)
    await (node := node_of(Strict, tmp_path)).start()
    await send(node, session_id, 2, b"late")
    await crash(node)
    shutil.rmtree(core_of(node).snapshotter.newest.snapshot.directory)

    async with node_of(Lenient, tmp_path) as node:
        assert await node.query_bytes(b"") == b"early"


async def test_a_command_that_looks_like_a_strict_entry_closes_nothing(tmp_path):
    session_id, forged = await old_session(tmp_path), bytes(Change("a/1", "a/2", True).pack())

    async with node_of(Old, tmp_path) as node:
        sending = node.propose(forged), send(node, session_id, 2, forged)
        results = await asyncio.gather(*sending, send(node, session_id, 3, b"next"))

    assert all(one.succeeded for one in results)


@pytest.mark.parametrize(
    ("second", "expected"),
    [(("a/1", "a/3"), "first"), (("a/1", "a/2"), "first"), (("a/3", "a/4"), "expired")],
    ids=["repeated", "overtaken", "next"],
)
def test_only_an_entry_that_changes_the_version_closes_sessions(second, expected):
    entries = [Change("a/1", "a/3", True).pack(), Envelope.of(7, 0), Change(*second, True).pack()]
    table = SessionTable()
    for index, data in enumerate([*entries, Envelope.of(7, 1, b"x")], 1):
        table = SessionTable(table.pack())  # as after a snapshot
        _, verdicts = table.admit(EntryBlock.of([Entry(index, 1, 0, 0, data)]))

    assert [kind for *_, kind in verdicts] == [expected]


@pytest.mark.slow
async def test_an_old_node_knows_that_its_command_in_flight_has_not_run(tmp_path, monkeypatch):
    def node(name, cls):
        log = SharedLog(tmp_path / name / "log", Unsynced(tmp_path / "log.db"))
        return node_of(cls, tmp_path / name, log)

    async def on_its_way(batch):
        delayed.extend(batch.commands)

    await (old := node("old", Old)).start()
    session_id, delayed = int.from_bytes((await send(old, 0, 0)).value), []
    monkeypatch.setattr(core_of(old).log, "append", on_its_way)
    late = asyncio.ensure_future(send(old, session_id, 1, b"late"))

    async with node("new", Strict) as new:
        with pytest.raises(NotRunningError, match=r"needs the upgrade.*nothing changed"):
            await late
        await core_of(new).propose_envelope(*delayed)
        assert await new.query_bytes(b"") == b""
    await crash(old)
