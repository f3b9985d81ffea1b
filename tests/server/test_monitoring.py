"""What operators see over HTTP, through real requests and in a real browser."""

from __future__ import annotations

import asyncio
import errno
import http.client
import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families
from support.browser import page_in_browser
from support.disk import Disk
from support.nodes import node_on
from support.polling import until_async
from support.wallets import crash, node_of, wallet

from dengine_sm.client import Client
from dengine_sm.config import ServerSection
from dengine_sm.errors import CommitLogError, ProposalOutcomeUnknown, StorageError
from dengine_sm.kv import Put, encode_command
from dengine_sm.server import NodeServer
from dengine_sm.server._access import Access
from dengine_sm.server._http import Counts, Traffic
from dengine_sm.server._monitoring import Monitoring

PUT = encode_command(Put(b"a", b"1"))


@asynccontextmanager
async def serving(monitoring: Monitoring) -> AsyncIterator[int]:
    """Serve on a port, one request a connection."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        method, path, _ = (await reader.readuntil(b"\r\n\r\n")).decode().split(" ", 2)
        status, headers, body = await monitoring(method, path, {}, b"")
        lines = [f"HTTP/1.1 {status} -", *(f"{name}: {text}" for name, text in headers.items())]
        writer.write("\r\n".join([*lines, "connection: close", "", ""]).encode() + body)
        await writer.drain()
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1") as server:
        yield server.sockets[0].getsockname()[1]


async def get(port: int, path: str, method: str = "GET") -> tuple[int, str]:
    def ask() -> tuple[int, str]:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
            connection.request(method, path)
            response = connection.getresponse()
            return response.status, response.read().decode()

    return await asyncio.to_thread(ask)


async def test_metrics(tmp_path: Path) -> None:
    traffic = Traffic(received_bytes=7)
    scans = traffic.calls["unary", "dengine_sm.v1.NodeService", "Scan"] = Counts()
    scans.handled.update(OK=2, RESOURCE_EXHAUSTED=3)
    async with node_on(tmp_path) as node, serving(Monitoring(node, traffic)) as port:
        await node.propose_many([PUT] * 5)
        status, text = await get(port, "/metrics")
    samples = {
        (sample.name, *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }

    assert status == 200
    assert samples["etcd_server_has_leader",] == 1
    assert samples["etcd_server_proposals_committed_total",] == 5
    assert samples["etcd_server_proposals_pending",] == 0
    assert samples["etcd_disk_wal_fsync_duration_seconds_count",] == 1
    assert samples["dengine_sm_command_duration_seconds_bucket", "+Inf"] == 5
    assert samples["etcd_network_client_grpc_received_bytes_total",] == 7
    called = ("Scan", "dengine_sm.v1.NodeService", "unary")
    assert samples["grpc_server_handled_total", "OK", *called] == 2
    assert samples["grpc_server_handled_total", "ResourceExhausted", *called] == 3
    assert samples["process_resident_memory_bytes",] > 1 << 20


async def test_the_dashboard_shows_metrics_that_there_are(tmp_path: Path) -> None:
    dashboard = json.loads((Path(__file__).parents[2] / "deploy/grafana.json").read_text())
    queries = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    queries += [one["query"] for one in dashboard["templating"]["list"]]
    traffic = Traffic()
    scans = traffic.calls["unary", "dengine_sm.v1.NodeService", "Scan"] = Counts()
    scans.handled.update(OK=1)
    async with node_on(tmp_path) as node, serving(Monitoring(node, traffic)) as port:
        await node.propose(PUT)
        _, text = await get(port, "/metrics")

    shown = set(re.findall(r"\b(?:dengine|etcd|grpc_server|process)_\w+", " ".join(queries)))
    assert len(shown) > 12
    assert shown <= set(re.findall(r"^\w+", text, re.MULTILINE))


async def test_a_node_with_a_full_disk_is_not_ready_until_there_is_room(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    async with node_on(tmp_path) as node, serving(Monitoring(node)) as port:
        assert await get(port, "/readyz") == (200, "ok\n")
        with disk:
            disk.refuse(errno.ENOSPC, 0)
            with pytest.raises(CommitLogError):
                await node.propose(PUT)
            status, text = await get(port, "/readyz")
            assert (status, "No space left" in text) == (503, True)
            assert await get(port, "/livez") == (200, "ok\n")
            disk.refuse(0, 0)
            assert await get(port, "/readyz") == (200, "ok\n")


async def test_every_status_has_the_verdict_of_readyz(tmp_path: Path) -> None:
    async def verdicts() -> set[bool]:
        page = json.loads((await Monitoring(node)("GET", "/status", {}, b""))[2])
        return {node.status().ready, page["ready"], (await client.status())["ready"]}

    async with (
        node_on(tmp_path) as node,
        NodeServer(node, listen="127.0.0.1:0") as server,
        Client(server.address) as client,
    ):
        assert await verdicts() == {True}
        with (disk := Disk(tmp_path)):
            disk.refuse(errno.ENOSPC, 0)
            with pytest.raises(CommitLogError):
                await node.propose(PUT)
            assert await verdicts() == {False}
            await until_async(lambda: not node.statistics().pending)
        await until_async(lambda: node.status().ready, "readiness without any command")
        assert await verdicts() == {True}
    assert not node.status().ready


async def test_a_node_that_has_failed_is_neither_ready_nor_alive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.EIO, "broken")

    async with node_on(tmp_path) as node, serving(Monitoring(node)) as port:
        await node.propose(PUT)
        monkeypatch.setattr("os.fdatasync", fail)
        with pytest.raises(ProposalOutcomeUnknown):
            await node.propose(PUT)
        with pytest.raises(StorageError):
            await node.wait_stopped()

        for path in ("/livez", "/readyz"):
            status, text = await get(port, path)
            assert (status, "cannot sync" in text) == (503, True)


@pytest.mark.slow
async def test_the_status_page_shows_the_node_in_a_browser(tmp_path: Path) -> None:
    async with node_on(tmp_path / "node") as node, serving(Monitoring(node)) as port:
        await node.propose_many([PUT] * 1234)
        await node.take_snapshot()
        shown = await page_in_browser(f"http://127.0.0.1:{port}/", tmp_path)

    assert 'class="good">ready<' in shown
    assert "<td>Last entry applied</td><td>1,234</td>" in shown
    assert "<td>Ends with entry</td><td>1,234</td>" in shown
    assert re.search(r'id="rates" d="M[^"]*100 98"', shown)  # no commands until now


@pytest.mark.slow
async def test_the_status_page_shows_a_replay_that_differs(tmp_path: Path) -> None:
    await (node := node_of(wallet(1), tmp_path / "node")).start()
    await node.propose(b"1")
    await crash(node)

    edited = node_of(wallet(1, accepts=lambda *_: False), tmp_path / "node", accept=1)
    async with edited, serving(Monitoring(edited)) as port:
        shown = await page_in_browser(f"http://127.0.0.1:{port}/", tmp_path)

    assert "the replay of the entry at log index 1 gave another answer" in shown


async def test_probes_may_have_a_query_and_need_no_login(tmp_path: Path) -> None:
    async with node_on(tmp_path) as node:
        access = Access(ServerSection(root_token="x" * 32), node)
        async with NodeServer(node, access=access) as server:
            port = int(server.address.rpartition(":")[2])
            for path, expected in {"/health": 200, "/livez": 200, "/status": 401}.items():
                status, _ = await get(port, f"{path}?exclude=NOSPACE&serializable=true")
                assert status == expected


async def test_the_metrics_list_the_methods_of_etcd_before_their_first_call(tmp_path: Path) -> None:
    async with node_on(tmp_path) as node, NodeServer(node) as server:
        _, text = await get(int(server.address.rpartition(":")[2]), "/metrics")

    labels = 'grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"'
    assert f"grpc_server_started_total{{{labels}}} 0.0" in text


async def test_other_requests_are_told_what_there_is(tmp_path: Path) -> None:
    async with serving(Monitoring(node_on(tmp_path))) as port:
        assert await get(port, "/x") == (
            404,
            "no such page; there are / /status /metrics /livez /readyz\n",
        )
        assert await get(port, "/metrics", "POST") == (405, "expected GET\n")
