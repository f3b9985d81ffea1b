"""A node logs in once a second at a proxy that refuses it, and often at a server that is absent."""

import asyncio
import time
from contextlib import asynccontextmanager, suppress

import pytest
from support.polling import until_async
from support.variants import usually

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.config import LogSection, NodeSection
from dengine_sm.log import _logins

pytestmark = pytest.mark.slow
URLS = {
    "postgres": "postgresql://shop@{}/shop?sslmode=disable&gssencmode=disable",
    "etcd": "etcd://shop:secret@{}/shop",
    "nats": "nats://{}/shop",
}
HTTP = b"HTTP/1.1 503 Service Unavailable\r\n\r\n"
ACCEPTED = b"R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I"


def fatal(text):
    fields = b"SFATAL\0C08P01\0M%b\0\0" % text
    return b"E" + (len(fields) + 4).to_bytes(4) + fields


REFUSALS = {
    "postgres-login": [fatal(b"the proxy is busy")],
    "postgres-statement": [ACCEPTED, fatal(b"the proxy is busy")],
    "postgres-http": [HTTP],
    "etcd-http": [HTTP],
    "etcd-http2": [b"\0\0\0\4\0\0\0\0\0" + b"\0\0\5\1\5\0\0\0\1\x08\x03503"],
    "nats-error": [b"-ERR 'the proxy is busy'\r\n"],
    "nats-http": [HTTP],
}
ABSENCES = {f"{log}-silent": [b""] for log in URLS} | {
    "postgres-starting": [fatal(b"the database system is starting up")]
}


@asynccontextmanager
async def logins_at_proxy(directory, case, answers):
    """Start a node on a proxy that answers and hangs up; yield the times of its connections."""

    async def serve(reader, writer):
        times_s.append(time.monotonic())
        serving.append(asyncio.current_task())
        with suppress(EOFError, OSError):
            for answer in answers:
                if log != "nats":  # only there does the server speak first
                    await (reader.readuntil(b"secret") if log == "etcd" else reader.read(9999))
                writer.write(answer)
        writer.close()

    log, times_s, serving = case.partition("-")[0], [], []
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as proxy:
        url = URLS[log].format(f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
        node = NodeBuilder(NodeConfig(NodeSection("a", directory), log=LogSection(url=url))).build()
        starting = asyncio.create_task(node.start())
        try:
            yield times_s
        finally:
            starting.cancel()
            await asyncio.wait([starting, *serving])


@pytest.mark.parametrize("case", usually(REFUSALS, "postgres-login", "etcd-http", "nats-error"))
async def test_an_unknown_refusal_spaces_out_the_logins(tmp_path, case):
    async with logins_at_proxy(tmp_path, case, REFUSALS[case]) as times_s:
        await until_async(lambda: len(times_s) > 1)

    assert times_s[1] - times_s[0] >= 1


@pytest.mark.parametrize("case", ABSENCES)
async def test_an_absent_server_is_tried_without_a_back_off(tmp_path, case, monkeypatch):
    monkeypatch.setattr(_logins, "UNKNOWN_PAUSE_S", 1000)
    monkeypatch.setattr(_logins, "FIRST_PAUSE_S", 1000)
    async with logins_at_proxy(tmp_path, case, ABSENCES[case]) as times_s:
        await until_async(lambda: len(times_s) > 2, timeout_s=30)
