"""The preconditions of requests that change something, and the `Date` of every answer."""

import asyncio
import json
import time
from contextlib import asynccontextmanager
from email.utils import parsedate_to_datetime

import httpx
import pytest
from support.lines import Lines, node_of

from dengine_sm import Machine, command, query
from dengine_sm.server import NodeServer
from dengine_sm.server._etcd import _gateway

DATE = "Sun, 06 Nov 1994 08:49:37 GMT"
JSON = {"Content-Type": "application/json"}


class Counter(Machine):
    count: int = 0

    @command
    def add(self) -> None:
        self.count += 1

    @query
    def total(self) -> int:
        return self.count


WRITES = [
    (Lines, "/command", "a"),
    (Lines, "/session", ""),
    (Counter, "/machine/commands/add", "{}"),
    ("memory", "/v3/kv/put", '{"key": "YQ=="}'),
    ("memory", "/v3/lease/grant", '{"TTL": 60}'),
]


@asynccontextmanager
async def serving(machine, directory):
    async with (
        node_of(machine, directory) as node,
        NodeServer(node) as server,
        httpx.AsyncClient(
            base_url=f"http://{server.address}", headers=JSON, trust_env=False, verify=False
        ) as web,
    ):
        yield node, web


@pytest.mark.parametrize(("machine", "path", "body"), WRITES)
async def test_a_write_with_a_condition_on_a_tag_is_refused(tmp_path, machine, path, body):
    conditions = [
        ("If-Match", '"a"'),
        ("If-Match", "*"),
        ("If-Match", ""),
        ("If-None-Match", 'W/"a", "b"'),
        ("If-None-Match", "*"),
    ]
    async with serving(machine, tmp_path) as (node, web):
        before = node.status().commit_index

        for name, value in conditions:
            answer = await web.post(path, content=body, headers={name: value})

            assert answer.status_code == 400
            assert answer.json()["message"].startswith(f"{name}: the node cannot evaluate")
        assert node.status().commit_index == before


@pytest.mark.parametrize(("machine", "path", "body"), WRITES)
async def test_a_write_ignores_the_conditions_that_do_not_apply(tmp_path, machine, path, body):
    ignored = {
        "If-Modified-Since": DATE,
        "If-Unmodified-Since": DATE,
        "If-Range": '"a"',
        "If-None-Match": "",
    }
    async with serving(machine, tmp_path) as (node, web):
        before = node.status().commit_index

        answer = await web.post(path, content=body, headers=ignored)

        assert answer.status_code == 200
        assert node.status().commit_index > before


@pytest.mark.parametrize(
    ("machine", "path", "status"),
    [
        (Counter, "/machine/queries/total", 200),
        (Counter, "/machine/commands/unknown", 404),
        (Counter, "/command", 501),
        ("memory", "/v3/kv/range", 200),
    ],
)
async def test_a_condition_changes_no_read_and_no_other_error(tmp_path, machine, path, status):
    body = json.dumps({"key": "YQ=="} if machine == "memory" else {})
    async with serving(machine, tmp_path) as (_, web):
        answer = await web.post(path, content=body, headers={"If-None-Match": '"a"'})

    assert answer.status_code == status


def test_the_gateway_has_every_call_that_it_takes_for_a_read():
    assert {method.name for _, method in _gateway._methods()} > _gateway._READING_CALLS


async def test_every_answer_has_the_date_of_its_start(tmp_path, monkeypatch):
    async with serving(Counter, tmp_path) as (_, web):
        began_s = int(time.time())
        answers = [
            await web.get("/readyz"),
            await web.get("/machine/dump"),
            await web.get("/unknown"),
            await web.get("/", headers={"Host": "foreign.example"}),
        ]
        ended_s = time.time()
        with monkeypatch.context() as patch:
            patch.setattr(time, "time", lambda: 784111777.5)
            at_another_time = await web.get("/livez")

    assert [answer.status_code for answer in answers] == [200, 200, 404, 403]
    for answer in answers:
        assert began_s <= parsedate_to_datetime(answer.headers["date"]).timestamp() <= ended_s
    assert at_another_time.headers["date"] == DATE


async def test_the_answer_to_a_malformed_request_has_a_date(tmp_path):
    async with serving(Lines, tmp_path) as (_, web):
        reader, writer = await asyncio.open_connection(web.base_url.host, web.base_url.port)
        writer.write(b"nonsense\r\n\r\n")
        answer = await reader.read()
        writer.close()

    assert answer.startswith(b"HTTP/1.1 400")
    assert b"\r\ndate: " in answer
