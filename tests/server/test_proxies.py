"""What a client makes of the HTTP responses of a proxy."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import pytest
from support.nodes import node_on

from dengine_sm._rpc import Call, _frames
from dengine_sm.client import Client
from dengine_sm.errors import ClientError
from dengine_sm.server import NodeServer


def answer_with(monkeypatch, statuses):
    """Let the server answer its next calls as nginx does without an upstream server."""
    start = Call.start

    def refuse(call, unary, stream):
        if not statuses:
            return start(call, unary, stream)
        fields = [(b":status", b"%d" % statuses.pop(0)), (b"content-type", b"text/html")]
        call.connection.write(_frames.header_frames(call.id, _frames.header_block(fields), 0))
        return call._finish(_frames.frame(_frames.DATA, _frames.END_STREAM, call.id, b"<html>"))

    monkeypatch.setattr(Call, "start", refuse)


async def test_http_statuses_become_those_of_grpc(tmp_path, monkeypatch):
    expected = {
        400: ("INTERNAL", False),
        401: ("UNAUTHENTICATED", True),
        403: ("PERMISSION_DENIED", True),
        404: ("UNIMPLEMENTED", True),
        413: ("INVALID_ARGUMENT", True),
        429: ("UNAVAILABLE", True),
        500: ("UNKNOWN", False),
        502: ("UNAVAILABLE", False),
        503: ("UNAVAILABLE", False),
        504: ("UNAVAILABLE", False),
    }
    answer_with(monkeypatch, [*expected])
    observed = {}

    async with NodeServer(node_on(tmp_path)) as server, Client(server.address) as client:
        for status in expected:
            with pytest.raises(ClientError, match=f"HTTP status {status}") as caught:
                await client.put(b"k", b"1")
            observed[status] = caught.value.code, caught.value.outcome_known

    assert expected == observed


async def test_a_watch_outlives_a_bad_gateway(tmp_path, monkeypatch):
    statuses = []
    answer_with(monkeypatch, statuses)
    async with (
        asyncio.timeout(30),
        node_on(tmp_path) as node,
        NodeServer(node) as server,
        Client(server.address) as client,
        aclosing(client.watch(b"k", start_revision=1)) as events,
    ):
        await client.put(b"k", b"1")
        await anext(events)
        server._feed.close()  # ends the stream, as a restart does
        await client.put(b"k", b"2")
        statuses.append(502)

        assert (await anext(events)).entry.value == b"2"
        assert statuses == []
