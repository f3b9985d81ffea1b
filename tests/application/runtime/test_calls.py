"""What clients may send to an application, and their sessions."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from enum import Flag, auto
from functools import partial
from pathlib import Path

import attrs
import pytest
from support.applications import (
    Inventory,
    application_of,
    builder,
    node_of,
    rows_of,
)

from dengine_sm import (
    Machine,
    ManualClock,
    Node,
    Rejected,
    command,
    query,
)
from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm._rpc.api import node_pb2 as node_pb
from dengine_sm.application import Application, result_of
from dengine_sm.application._containers import layout
from dengine_sm.application._containers.containers import length_in
from dengine_sm.application._runtime import effects
from dengine_sm.client import BlockingClient, Client
from dengine_sm.errors import (
    ClientError,
    SessionExpiredError,
)
from dengine_sm.server import NodeServer

pytestmark = pytest.mark.free_threaded


@attrs.frozen
class Charge:
    cents: int


@attrs.frozen
class Refund:
    cents: int


class Mode(Flag):
    READ = auto()
    WRITE = auto()


class Declined(Rejected):
    instead: Charge | Refund


class Till(Machine):
    total: int = 0

    @command
    def add(self) -> int:
        self.total += 1
        return self.total

    @command
    def book(self, entry: Charge | Refund, mode: Mode) -> tuple[Charge | Refund, Mode]:
        if not entry.cents:
            raise Declined(instead=Refund(1))
        return entry, mode

    @query
    def echo(self, entry: Charge | Refund) -> Charge | Refund:
        return entry


class Carts(Machine):
    @command
    def add(self) -> int:
        return -1

    @query
    def echo(self, entry: Charge | Refund) -> Charge | Refund:
        return entry


@asynccontextmanager
async def serving(data_dir: Path, **options: int) -> AsyncIterator[tuple[Node, str]]:
    async with node_of(Till, data_dir, options=options) as node, NodeServer(node) as server:
        yield node, server.address


def sessions_of(node: Node) -> int:
    return length_in(rows_of(node).get(layout.SESSIONS))


def internal_entries(node: Node) -> list[bytes]:
    """Return entries that would be accepted if the node itself appended them."""
    base = application_of(node).state.progress.base
    effect = effects.Effect(base, b"id", {layout.field_key("total"): b"\0" + encode(99)}, b"")
    return [
        *effect.entries(""),
        effects.wait_entry("other"),
        effects.end_entry(0),
        effects.switch_entry(1),
        encode(["node", "other", 1]),
    ]


async def test_no_client_can_send_what_only_nodes_write(tmp_path: Path) -> None:
    add = Till.add.to_bytes((), {})
    async with serving(tmp_path) as (node, address), Client(address) as client:
        before = node.last_applied
        for entry in internal_entries(node):
            with pytest.raises(TypeError, match="only nodes write this kind of entry"):
                await node.propose(entry)
            with pytest.raises(TypeError, match="only nodes write"):
                await node.submit(entry)
            with pytest.raises(TypeError, match="only nodes write"):
                await node.propose_many([add, entry])
            with pytest.raises(ClientError, match="only nodes write"):
                await client.apply([add, entry])

        assert before == node.last_applied
        assert await node.execute(Till.add) == 1


CYCLE = bytes.fromhex("d81c81d81d00")
"""An array that holds itself."""
MALFORMED = {
    "no CBOR": b"\xff\xff",
    "deep arrays": b"\x81" * 100_000 + b"\0",
    "a deep argument": encode([1, "book", [0, []], "Till"]).replace(b"\0", b"\x81" * 350 + b"\0"),
    "a cycle": encode([1, "book", [{"|Charge": {"cents": 1, "+": 0}}, []], "Till"]).replace(
        b"\0", CYCLE
    ),
    "a huge version": encode([10**5000, "add", [], "Till"]),
    "a huge negative version": encode([-(10**5000), "add", [], "Till"]),
    "a huge session": encode([1, "add", [], "Till", 10**5000, -1]),
    "a query": encode([1, "echo", [{"|Charge": {"cents": 1}}], "Till"]),
    "an unknown field": encode([1, "book", [{"|Charge": {"price": 1}}, []], "Till"]),
    "an unknown member": encode([1, "book", [{"|Gift": {"cents": 1}}, []], "Till"]),
    "an untagged member": encode([1, "book", [{"cents": 1}, []], "Till"]),
    "sessions that are none": encode(["close", ["a"]]),
}


@pytest.mark.parametrize("name", MALFORMED)
async def test_a_malformed_call_fails_alone(
    tmp_path: Path, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def succeeds() -> bool:
        with suppress(TypeError):
            return (await node.propose(MALFORMED[name])).succeeded
        return False

    async with node_of(Till, tmp_path) as node:
        observed = await asyncio.gather(succeeds(), node.execute(Till.add))

    assert [*observed] == [False, 1]
    assert [one.message for one in caplog.records if one.levelno >= logging.WARNING] == []


async def test_a_subclass_of_application_checks_calls_too(tmp_path: Path) -> None:
    class Subclass(Application):
        pass

    async with node_of(partial(Subclass, Inventory), tmp_path) as node:
        with pytest.raises(TypeError, match="add: expected str, observed 1; nothing was proposed"):
            await node.propose(encode([1, "add", [1, 1]]))


async def test_a_call_in_the_released_encoding_is_answered_in_it(tmp_path: Path) -> None:
    refund = [1, {"cents": 5}]
    async with serving(tmp_path) as (node, address), Client(address) as client:
        session = (await node.open_session()).session_id
        calls = [[1, "book", [refund, 3]], *[[1, "book", [refund, 3], session, 1]] * 2]
        calls.append([1, "book", [[0, {"cents": 0}], 0]])
        results = await client.apply([*map(encode, calls)])
        request = node_pb.CallMachineRequest(query=encode([1, "echo", [refund]]))
        echoed = await client._call(request, node_pb.CallMachineResponse)

    *booked, declined = (decode_prefix(result.value or b"") for result in results)
    assert booked == [[1, [refund, 3]]] * 3
    assert declined == ["Declined", {"message": "", "instead": [1, {"cents": 1}]}]
    assert decode_prefix(echoed.result.value) == [1, refund]
    assert result_of(Till.book, results[0]) == (Refund(5), Mode.READ | Mode.WRITE)


async def test_members_of_unions_reach_a_client_as_themselves(tmp_path: Path) -> None:
    async with serving(tmp_path) as (_, address), Client(address) as client:
        assert await client.execute(Till.book, Refund(5), Mode.WRITE) == (Refund(5), Mode.WRITE)
        assert await client.query(Till.echo, Refund(5)) == Refund(5)
        with pytest.raises(Declined) as declined:
            await client.execute(Till.book, Charge(0), Mode.READ)

    assert declined.value.instead == Refund(1)


async def test_a_call_for_another_class_is_refused(tmp_path: Path) -> None:
    async with serving(tmp_path) as (node, address), Client(address) as client:
        for refused in (client.execute(Carts.add), client.query(Carts.echo, Charge(1))):
            with pytest.raises(ClientError, match="this node runs Till, not 'Carts'") as caught:
                await refused
            assert caught.value.outcome_known

        assert await node.execute(Till.add) == 1


async def test_a_refused_call_fails_no_other_that_travels_with_it(tmp_path: Path) -> None:
    async with serving(tmp_path) as (_, address), Client(address) as client:
        calls = [client.execute(call) for call in (Till.add, Carts.add, Till.add)]
        first, refused, second = await asyncio.gather(*calls, return_exceptions=True)

    assert (first, isinstance(refused, ClientError), second) == (1, True, 2)


async def test_closed_clients_release_their_sessions(tmp_path: Path) -> None:
    def add_blocking() -> None:
        with BlockingClient(address) as client:
            client.execute(Till.add)

    async with serving(tmp_path) as (node, address):
        async with Client(address) as client:
            await asyncio.gather(*(client.execute(Till.add) for _ in range(5)))
            assert sessions_of(node) == 5
        await asyncio.to_thread(add_blocking)

        assert sessions_of(node) == 0


async def test_the_session_that_was_idle_longest_is_displaced(tmp_path: Path) -> None:
    async with serving(tmp_path, max_sessions=2) as (node, _):
        busy, abandoned = await node.open_session(), await node.open_session()
        await busy.execute(Till.add)

        new = await node.open_session()

        with pytest.raises(SessionExpiredError, match="was not executed"):
            await abandoned.execute(Till.add)
        assert [await one.execute(Till.add) for one in (busy, new)] == [2, 3]


async def test_a_client_goes_on_when_its_sessions_are_displaced(tmp_path: Path) -> None:
    async with serving(tmp_path, max_sessions=2) as (node, address), Client(address) as client:
        totals = await asyncio.gather(*(client.execute(Till.add) for _ in range(7)))

        assert (sorted(totals), sessions_of(node)) == ([*range(1, 8)], 2)


async def test_an_idle_session_expires(tmp_path: Path) -> None:
    clock = ManualClock()
    async with builder(Till, tmp_path).clock(clock).build() as node:
        await node.open_session()

        clock.advance(3600)
        await node.execute(Till.add)

        assert sessions_of(node) == 0


async def test_the_sessions_of_one_second_expire_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dengine_sm.application._runtime.maintenance._MAINTENANCE_ITEMS", 2)
    clock, left = ManualClock(), []
    async with builder(Till, tmp_path).clock(clock).build() as node:
        for pause_s in 0, 0, 1, 0, 0, 7200:
            await node.open_session()
            clock.advance(pause_s)

        for _ in range(2):
            await node.execute(Till.add)
            left.append(sessions_of(node))
            clock.advance(1)

    assert left == [3, 0]


async def test_a_repeated_call_gets_its_answer_also_after_a_restart(tmp_path: Path) -> None:
    async with node_of(Till, tmp_path) as node:
        call = Till.add.to_bytes((), {}, (await node.open_session()).session_id, 1)
        await node.propose(call)

    async with node_of(Till, tmp_path) as node:
        assert result_of(Till.add, await node.propose(call)) == 1
        assert await node.execute(Till.add) == 2
