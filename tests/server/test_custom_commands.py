"""The commands of a custom state machine over HTTP."""

import asyncio
import json
from contextlib import closing
from http.client import HTTPConnection

import pytest
from support.sums import Sum
from support.wrappers import Wrapper

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.config import NodeSection, ServerSection
from dengine_sm.kv._users import User, Users, hash_token
from dengine_sm.server import Access, NodeServer


def node_of(machine, path, **server):
    config = NodeConfig(NodeSection(data_dir=path), server=ServerSection(**server))
    return NodeBuilder(config).state_machine(machine).build()


FORM = "application/x-www-form-urlencoded"


@pytest.fixture
async def node(tmp_path):
    async with node_of(Sum, tmp_path) as node:
        yield node


@pytest.fixture
async def server(node):
    async with NodeServer(node, max_request_bytes=1000) as server:
        yield server


async def post(server, path, body=b"", method="POST", **headers):
    def ask():
        with closing(HTTPConnection(server.address)) as http:
            http.request(method, path, body, {"content-type": "application/octet-stream"} | headers)
            return (answer := http.getresponse()).status, answer.read()

    return await asyncio.to_thread(ask)


async def test_returns_the_answer_or_the_rejection(server):
    assert await post(server, "/command", b"add 5") == (200, b"5")
    assert await post(server, "/command", b"echo \xff") == (200, b"\xff")
    assert await post(server, "/command", b"nothing") == (200, b"")
    status, body = await post(server, "/command", b"reject no")

    assert status == 409
    assert json.loads(body) == {"error": "Rejected", "message": "no", "fields": {"value": "bm8="}}


async def test_a_retry_in_a_session_commits_once_also_after_a_restart(node, server):
    path = f"/command?session={int((await post(server, '/session'))[1])}&sequence="
    assert await post(server, path + "1", b"add 5") == (200, b"5")
    await node.stop()
    assert (await post(server, path + "1", b"add 5"))[0] == 503
    await node.start()

    assert await post(server, path + "1", b"add 5") == (200, b"5")
    assert await post(server, path + "2", b"add 5") == (200, b"10")
    gone = {path + "1": "SequencePassed", "/command?session=1&sequence=1": "SessionExpired"}
    for stale, error in gone.items():
        status, body = await post(server, stale, b"add 5")
        assert (status, json.loads(body)["error"]) == (410, error)
    assert await post(server, "/query", b"total") == (200, b"10")


@pytest.mark.parametrize("kind", ["application/json", "text/plain; charset=utf-8", FORM, ""])
async def test_a_body_may_have_any_content_type(server, kind):
    headers = {"content-type": kind}

    assert await post(server, "/command", b"add 5", **headers) == (200, b"5")
    assert await post(server, "/query", b"total", **headers) == (200, b"5")
    assert (await post(server, "/session", **headers))[0] == 200


async def test_a_refused_request_commits_nothing(node, server):
    before = node.last_applied
    for path, changes, expected in [
        ("/command", {"method": "GET"}, 405),
        ("/command", {"content-type": FORM, "origin": "http://example.com"}, 403),
        ("/command", {"content-type": "text/plain", "origin": "null"}, 403),
        ("/command", {"content-type": FORM, "sec-fetch-site": "same-site"}, 403),
        ("/command", {"origin": "http://example.com"}, 403),
        ("/command", {"sec-fetch-site": "cross-site"}, 403),
        ("/command", {"idempotency-key": "a"}, 400),
        ("/command", {"body": b""}, 400),
        ("/command", {"body": b"x" * 1001}, 413),
        ("/command?session=1", {}, 400),
        ("/command?session=0&sequence=1", {}, 400),
        ("/command?session=1&sequence=0", {}, 400),
        (f"/command?session=1&sequence={2**64}", {}, 400),
        ("/session", {}, 400),
    ]:
        status, _ = await post(server, path, **{"body": b"add 1"} | changes)
        assert (status, node.last_applied) == (expected, before), (path, changes)


async def test_needs_the_role_root(tmp_path):
    user = User("reader", ("read:",), "", (hash_token("reader"),))
    stored = Users().with_named_roles(["read:"]).with_user(user).to_command()

    class WithUsers(Wrapper):
        wrapped = Sum

        def users(self):
            return stored

    node = node_of(WithUsers, tmp_path, root_token="r" * 30)
    async with node, NodeServer(node, access=Access(node.config.server, node)) as server:
        for token, expected in {"r" * 30: 200, "reader": 403, "nobody": 401}.items():
            for request in (("/command", b"add 1"), ("/session",)):
                status, _ = await post(server, *request, authorization=f"Bearer {token}")
                assert status == expected


@pytest.mark.parametrize(("machine", "expected"), [("memory", 501), (Sum, 507)])
async def test_refuses_another_kind_of_machine_and_keeps_the_quota(tmp_path, machine, expected):
    async with node_of(machine, tmp_path, quota_bytes=1) as node, NodeServer(node) as server:
        assert (await post(server, "/command", b"add 1"))[0] == expected
