"""Messages arrive whole, wherever the reads of a socket cut their large frames."""

import asyncio
import random

import pytest

from dengine_sm._rpc import Channel, Server
from dengine_sm._rpc._connection import Connection


@pytest.mark.parametrize("read_bytes", [4_099, 1 << 20])
async def test_concurrent_large_messages_come_back_whole(monkeypatch, read_bytes):
    data_received = Connection.data_received

    def in_pieces(self, data):
        for start in range(0, len(data), read_bytes):
            data_received(self, data[start : start + read_bytes])

    monkeypatch.setattr(Connection, "data_received", in_pieces)
    sizes = 16_379, 16_380, 65_530, 65_531, 262_144, 1_000_000
    messages = [random.Random(size).randbytes(size) for size in sizes]

    async with (
        Server({"/test/Echo": lambda request, _: request}) as server,
        Channel(server.address) as channel,
    ):
        answers = await asyncio.gather(*(channel.call("/test/Echo", one) for one in messages))

    assert answers == messages
