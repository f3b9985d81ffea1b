"""A server's name with an address that accepts connections and never answers."""

from __future__ import annotations

import socket

import pytest
from dengine_sm_nats.options import NatsLogOptions
from dengine_sm_nats.servers import Servers as Connection
from nats_machinery import Servers
from support.polling import until_async
from support.several_addresses import SILENT, SOUND, name_for, sockets_to


@pytest.mark.slow
async def test_a_frozen_address_is_passed_and_closed(tmp_path, monkeypatch):
    servers = Servers(tmp_path, 1)
    port = servers.port + 10
    address = f"nats://{name_for(monkeypatch, SILENT, SOUND)}:{port}"
    connection = Connection(NatsLogOptions(**servers.options(servers=[address])))

    with servers, socket.create_server((SILENT, port)):
        try:
            await connection.open()

            assert sockets_to(SOUND, port) == 1
            await until_async(lambda: not sockets_to(SILENT, port))
        finally:
            await connection.close()
