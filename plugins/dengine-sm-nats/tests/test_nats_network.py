"""Faults of the network that the kit's check of STORE-12 does not produce."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress

import pytest
import trustme
from dengine_sm_nats.options import NatsLogOptions
from dengine_sm_nats.servers import Servers as Connection
from dengine_sm_nats.servers import monitor
from nats.aio.transport import TcpTransport
from nats_machinery import Servers
from support.polling import until_async
from support.several_addresses import SILENT, SOUND, dropping_packets, name_for, sockets_to
from support.slow_lookups import SlowName

from dengine_sm._base.system import lookups
from dengine_sm.conformance._log_store.proxy import Direction, Proxy


@pytest.mark.slow
@pytest.mark.parametrize("has_tls", [False, True])
async def test_a_dead_connection_with_unsent_bytes_is_left(tmp_path, has_tls):
    servers, proxy, changes = Servers(tmp_path, 1), Proxy(), {}
    if has_tls:
        authority, pem = trustme.CA(), tmp_path / "server.pem"
        authority.cert_pem.write_to_path(tmp_path / "ca.pem")
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
        with servers.configs[0].open("a") as config:
            config.write(f'tls {{ cert_file: "{pem}", key_file: "{pem}" }}\n')
        changes["tls_ca"] = tmp_path / "ca.pem"
    address = f"nats://127.0.0.1:{proxy.route('127.0.0.1', servers.port + 10)}"
    connection = Connection(NatsLogOptions(**servers.options(servers=[address], **changes)))
    client = connection.client

    with servers:
        try:
            await connection.open()
            proxy.cut(Direction.BOTH)
            proxy.heal()
            client._transport.write(b"PONG\r\n" * 5_000_000)  # more than the kernel buffers

            # Less than the 30 s for which asyncio waits for the end of TLS.
            await until_async(lambda: client.losses and client.is_connected, timeout_s=25)
        finally:
            await connection.close()
            await proxy.close()


@pytest.mark.slow
async def test_attempts_share_a_slow_lookup_and_tls_checks_the_name(tmp_path, monkeypatch):
    servers = Servers(tmp_path, 1)
    slow = SlowName(monkeypatch)

    attempts = []
    addresses_of = lookups.addresses_of

    async def count_attempt(host):
        attempts.append(host)
        return await addresses_of(host)

    monkeypatch.setattr(lookups, "addresses_of", count_attempt)

    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    pem = tmp_path / "server.pem"
    authority.issue_cert(slow.name).private_key_and_cert_chain_pem.write_to_path(pem)
    with servers.configs[0].open("a") as config:
        config.write(f'tls {{ cert_file: "{pem}", key_file: "{pem}" }}\n')

    address = f"nats://{slow.name}:{servers.port + 10}"
    options = servers.options(servers=[address], tls_ca=tmp_path / "ca.pem")
    connection = Connection(NatsLogOptions(**options))

    with servers:
        opening = asyncio.create_task(connection.open())
        try:
            await until_async(lambda: isinstance(connection.client.last_error, TimeoutError))
            await until_async(lambda: len(attempts) >= 2, "the second attempt")
            slow.may_answer.set()
            await opening
        finally:
            await connection.close()

    assert slow.lookups == 1


@pytest.mark.slow
async def test_a_node_connects_and_reconnects_at_the_second_address(tmp_path, monkeypatch):
    servers = Servers(tmp_path, 1)
    port = servers.port + 10
    address = f"nats://{name_for(monkeypatch, SILENT, SOUND)}:{port}"
    connection = Connection(NatsLogOptions(**servers.options(servers=[address])))
    client = connection.client

    with servers, dropping_packets(port):
        try:
            await connection.open()
            client.abort()
            await until_async(lambda: client.losses and client.is_connected)

            assert sockets_to(SILENT, port) == 0
            assert sockets_to(SOUND, port) == 1
        finally:
            await connection.close()


@pytest.mark.slow
async def test_an_address_that_connects_too_late_is_closed_without_a_login(tmp_path, monkeypatch):
    servers = Servers(tmp_path, 1)
    port = servers.port + 10
    late = "127.0.0.3"
    address = f"nats://{name_for(monkeypatch, late, SOUND)}:{port}"
    connection = Connection(NatsLogOptions(**servers.options(servers=[address])))
    connect = TcpTransport.connect
    transports = []  # so that only an explicit close ends a connection

    async def connect_late(transport, uri, *limits):
        transports.append(transport)
        await connect(transport, uri, *limits)
        if uri.hostname == late:
            with suppress(asyncio.CancelledError):  # as `wait_for` does if its task has just ended
                await asyncio.Event().wait()

    with servers, socket.create_server((late, port)) as listener:
        await until_async(lambda: monitor(servers.options()["monitoring"][0], "/healthz"))
        monkeypatch.setattr(TcpTransport, "connect", connect_late)
        try:
            await connection.open()

            with listener.accept()[0] as loser:
                assert loser.recv(1, socket.MSG_DONTWAIT) == b""
        finally:
            await connection.close()
