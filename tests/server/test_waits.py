"""`/query` has an `ETag`, and waits for a change with `If-None-Match` and `Prefer: wait`."""

import asyncio
import json
import shutil
import threading
import tracemalloc
from contextlib import asynccontextmanager

import attrs
import h11
import pytest
from support.cut_off_logs import cluster_of  # noqa: F401 - a fixture
from support.lines import Lines, node_of
from support.polling import skip_time, until_async

from dengine_sm import Machine, Node, QueryError, SimpleStateMachine
from dengine_sm._rpc import Limits
from dengine_sm.config import ServerSection
from dengine_sm.kv._users import User, Users, hash_token
from dengine_sm.node._internal import core_of
from dengine_sm.server import Access, NodeServer
from dengine_sm.server._waits import LONGEST_WAIT_S

TAG_OF_NOTHING = '"e3b0c44298fc1c149afbf4c8996fb924"'
WAIT = ("Prefer", "wait=100")


class Note(SimpleStateMachine):
    """Keeps its last command."""

    text = b""

    def apply(self, command):
        self.text = command

    def query(self, query):
        if self.text == b"refuse":
            raise QueryError("refused")
        if self.text == b"crash":
            raise KeyError("a bug")
        return self.text

    def save(self, path):
        path.write_bytes(self.text)

    def load(self, path):
        self.text = path.read_bytes()


class TypedNote(Machine):
    text: str = ""


@attrs.frozen
class Response:
    status: int
    headers: dict[str, str]
    body: bytes


async def send(address, path, *headers, method="GET"):
    """Send a request by HTTP/1.1. If this is cancelled, the connection is closed."""
    reader, writer = await asyncio.open_connection(*address.split(":"))
    try:
        http = h11.Connection(h11.CLIENT)
        fields = [("Host", address), *headers]
        writer.write(http.send(h11.Request(method=method, target=path, headers=fields)))

        events = []
        while not isinstance(event := http.next_event(), h11.EndOfMessage):
            if event is h11.NEED_DATA:
                http.receive_data(await reader.read(1 << 16))
            else:
                events.append(event)
    finally:
        writer.close()

    head, *parts = events
    fields = {name.decode(): value.decode() for name, value in head.headers}
    del fields["date"]  # otherwise equal answers would differ from one second to the next
    return Response(head.status_code, fields, b"".join(part.data for part in parts))


@attrs.frozen
class Served:
    node: Node
    server: NodeServer

    async def write(self, text):
        await self.node.propose(text.encode())

    async def ask(self, *headers, method="GET"):
        path = "/query" if method == "POST" else "/query?q="
        return await send(self.server.address, path, *headers, method=method)

    def watches(self):
        waiting = core_of(self.node).watched_queries._waiting
        return [watch for watches in waiting.values() for watch in watches]

    def count_watches(self):
        return len(self.watches())

    def count_waits(self):
        """Count the watches that have got their first result, and wait for another."""
        return sum(watch.answer is not None for watch in self.watches())

    async def begin_wait(self, *headers, method="GET"):
        """Return the task of a request that waits for a change of the present result."""
        tag = (await self.ask(*headers)).headers["etag"]
        before = self.count_waits()
        request = self.ask(("If-None-Match", tag), WAIT, *headers, method=method)
        waiting = asyncio.create_task(request)
        await until_async(lambda: self.count_waits() > before)
        return waiting


@asynccontextmanager
async def serving(machine, directory, **options):
    async with node_of(machine, directory) as node, NodeServer(node, **options) as server:
        yield Served(node, server)


@pytest.fixture
async def note(tmp_path):
    async with serving(Note, tmp_path, max_answer_bytes=1000) as served:
        yield served


@pytest.mark.parametrize("method", ["GET", "POST", "HEAD"])
@pytest.mark.parametrize("machine", [Note, Lines])
async def test_a_wait_ends_with_the_changed_result(tmp_path, machine, method):
    async with serving(machine, tmp_path) as served:
        waiting = await served.begin_wait(method=method)

        await served.write("news")
        observed = await waiting

        expected = await served.ask(method=method)
        assert (observed.status, observed.body) == (200, expected.body)
        assert observed.headers == expected.headers | {"preference-applied": "wait=100"}
        assert b"news" in observed.body or method == "HEAD"
        assert served.count_watches() == 0


@pytest.mark.parametrize("method", ["GET", "POST"])
async def test_a_wait_without_a_change_ends_with_304(note, method):
    await note.write("same")
    tag = (await note.ask()).headers["etag"]
    waiting = await note.begin_wait(method=method)

    await note.write("same")
    skip_time(100)

    headers = {"etag": tag, "cache-control": "no-store", "preference-applied": "wait=100"}
    assert await waiting == Response(304, headers, b"")
    assert note.count_watches() == 0


async def test_a_change_before_the_wait_is_answered_at_once(note):
    tag = (await note.ask()).headers["etag"]
    await note.write("news")

    observed = await note.ask(("If-None-Match", tag), WAIT)

    assert observed.status == 200
    assert b"news" in observed.body


async def test_a_change_just_after_the_first_result_is_not_missed(tmp_path, monkeypatch):
    has_read, may_answer = threading.Event(), threading.Event()

    def answer_late(self, query, read=Lines.handle_query):
        answer = read(self, query)
        has_read.set()
        assert may_answer.wait(60)
        return answer

    monkeypatch.setattr(Lines, "handle_query", answer_late)
    async with serving(Lines, tmp_path) as served:
        waiting = asyncio.create_task(served.ask(("If-None-Match", TAG_OF_NOTHING), WAIT))
        await until_async(has_read.is_set)

        await served.write("news")
        may_answer.set()

        assert (await waiting).body == b"news"


async def test_a_result_that_has_changed_back_is_no_change(note):
    await note.write("first")
    known = ("If-None-Match", (await note.ask()).headers["etag"])
    await note.write("other")
    await note.write("first")

    assert (await note.ask(known)).status == 304


async def test_a_wait_goes_on_among_results_that_the_caller_has(note):
    await note.write("other")
    other = ("If-None-Match", (await note.ask()).headers["etag"])
    await note.write("first")
    waiting = await note.begin_wait(other)

    for text in ("other", "first", "news"):
        await note.write(text)
        await note.ask()

    assert b"news" in (await waiting).body


@pytest.mark.parametrize("size", [1, 300_000])
async def test_a_tag_depends_only_on_the_result(tmp_path, size):
    tags = []
    for directory, texts in {"a": "xyx", "b": "y"}.items():
        async with serving(Note, tmp_path / directory) as served:
            for text in texts:
                await served.write(text.rjust(size))
                tags.append((await served.ask()).headers["etag"])

    x_tag, y_tag, *_ = tags
    assert x_tag != y_tag
    assert tags == [x_tag, y_tag, x_tag, y_tag]


async def test_a_long_result_is_not_kept_after_its_answer(tmp_path, monkeypatch):
    size = 4 << 20
    monkeypatch.setattr(Note, "query", lambda self, query: bytes(size))
    async with serving(Note, tmp_path) as served:
        tracemalloc.start()
        try:
            assert (await served.ask(method="HEAD")).headers["content-length"] == str(size)

            await until_async(lambda: tracemalloc.get_traced_memory()[0] < size, timeout_s=10)
        finally:
            tracemalloc.stop()


async def test_if_none_match_is_a_list_of_strong_or_weak_tags(note):
    tag = TAG_OF_NOTHING
    statuses = {
        (tag,): 304,
        (f"W/{tag}",): 304,
        (tag.strip('"'),): 304,
        (f'"a,b" , ,W/"c",{tag}',): 304,
        (tag, '"other"'): 304,
        ("*",): 304,
        ('"*"',): 200,
        ('"a,*,b"',): 200,
        (tag.upper(),): 200,
        (tag[:-2] + '"',): 200,
        (tag[:-2] + '-gzip"',): 200,
        (tag[:-1] + '0"',): 200,
        ("",): 200,
        ('"',): 200,
    }

    for lines, status in statuses.items():
        observed = await note.ask(*[("If-None-Match", line) for line in lines])

        assert (observed.status, observed.headers["etag"]) == (status, tag), lines
        assert "preference-applied" not in observed.headers


@pytest.mark.parametrize(
    ("sent", "answered"),
    [
        ('"{}-gzip"', '"{}-gzip"'),
        ('"other-gzip", W/"{}-gzip"', '"{}-gzip"'),
        ("{}-gzip", '"{}-gzip"'),
        ('"{}-br"', '"{}"'),  # Apache adds this suffix to a 304 itself
        ('"{}-br-gzip"', '"{}"'),
        ('"{}-zstd"', '"{}"'),
        ('"{}--gzip"', '"{}"'),
        ('"{};gzip"', '"{}"'),
    ],
)
async def test_a_tag_that_a_proxy_has_changed_stands_for_its_result(note, sent, answered):
    digest = TAG_OF_NOTHING.strip('"')
    known = ("If-None-Match", sent.format(digest))
    waiting = asyncio.create_task(note.ask(known, WAIT))
    await until_async(note.count_waits)

    skip_time(100)
    unchanged = await waiting
    await note.write("news")
    changed = await note.ask(known, WAIT)

    assert (unchanged.status, unchanged.headers["etag"]) == (304, answered.format(digest))
    assert (changed.status, changed.body) == (200, b"news")


async def test_the_first_wait_among_the_preferences_counts(note):
    applied = {
        ("wait=0",): "wait=0",
        ('respond-async, WAIT = "007"; a=b',): "wait=7",
        ("wait=1, wait=2",): "wait=1",
        ("wait=3", "return=minimal"): "wait=3",
        ('a="\\", wait=1", b; wait=2, wait=4',): "wait=4",
        ("wait=" + "9" * 5000,): "wait=120",
        ("wait=soon, wait=2",): None,
        ("await=1",): None,
        ("wait",): None,
        ("wait=-1",): None,
        ("wait=1.5",): None,
        ("wait=inf",): None,
    }

    for lines, expected in applied.items():
        observed = await note.ask(("If-None-Match", '"old"'), *[("Prefer", line) for line in lines])

        assert (observed.status, observed.headers.get("preference-applied")) == (200, expected)


async def test_a_request_without_a_tag_does_not_wait(note):
    observed = await note.ask(WAIT)

    assert (observed.status, observed.headers.get("preference-applied")) == (200, None)


async def test_a_wildcard_waits_through_every_change(note):
    waiting = asyncio.create_task(note.ask(("If-None-Match", "*"), WAIT))
    await until_async(note.count_waits)

    await note.write("news")
    skip_time(100)

    assert (await waiting).status == 304


@pytest.mark.parametrize("text", ["refuse", "crash", "long" * 300], ids=lambda text: text[:6])
async def test_an_error_ends_a_wait_as_it_ends_a_plain_query(note, text):
    waiting = await note.begin_wait()

    await note.write(text)

    expected = await note.ask()
    assert expected.status >= 400
    assert "etag" not in expected.headers
    assert await waiting == expected
    assert await note.ask(("If-None-Match", "*"), WAIT) == expected
    assert note.count_watches() == 0


@pytest.mark.parametrize("machine", ["memory", TypedNote])
async def test_a_machine_without_handle_query_refuses_a_wait(tmp_path, machine):
    async with serving(machine, tmp_path) as served:
        observed = await send(served.server.address, "/query?q=", ("If-None-Match", "*"), WAIT)

    assert observed.status == 501


async def test_a_caller_that_leaves_leaves_no_watch(note):
    waiting = await note.begin_wait()

    waiting.cancel()

    await until_async(lambda: note.count_watches() == 0, timeout_s=30)


@pytest.mark.parametrize("ending", ["change", "error", "time"])
@pytest.mark.parametrize(("name", "role", "status"), [("bob", "read:", 401), ("ann", "call:", 403)])
async def test_a_revoked_user_learns_nothing(tmp_path, monkeypatch, ending, name, role, status):
    def allow_only(name, role):
        user = User(name, (role,), "", (hash_token(name),))
        users = Users().with_named_roles([role]).with_user(user)
        monkeypatch.setattr(Lines, "stored_users", users.to_command())

    allow_only("ann", "read:")
    async with node_of(Lines, tmp_path) as node:
        access = Access(ServerSection(root_token="r" * 30), node)
        async with NodeServer(node, access=access, max_answer_bytes=1000) as server:
            served = Served(node, server)
            waiting = await served.begin_wait(("Authorization", "Bearer ann"))

            allow_only(name, role)
            if ending == "time":
                skip_time(100)
            else:
                await served.write("news" if ending == "change" else "long" * 300)

            observed = await waiting
            assert (observed.status, observed.headers.get("etag")) == (status, None)
            assert (await served.ask(("If-None-Match", "*"), WAIT)).status == 401


@pytest.mark.parametrize("stopped", ["server", "node"])
async def test_a_stop_ends_a_wait_and_is_not_delayed(note, stopped):
    waiting = await note.begin_wait()

    async with asyncio.timeout(30):
        await (note.server.stop(grace_s=60) if stopped == "server" else note.node.stop())

    observed = await waiting
    assert (observed.status, json.loads(observed.body)["error"]) == (503, "Unavailable")
    assert note.count_watches() == 0


@pytest.mark.slow
async def test_a_wait_follows_other_hosts_until_its_own_is_cut_off(cluster_of):  # noqa: F811
    async with cluster_of(Note) as cluster:
        first, second = map(Served, cluster.nodes, cluster.servers)
        waiting = await first.begin_wait()
        await second.write("news")
        assert await waiting == await second.ask(("If-None-Match", TAG_OF_NOTHING), WAIT)

        waiting = await first.begin_wait()
        await cluster.cut()

        assert (await waiting).status == 503
        assert (await first.ask(("If-None-Match", "*"), WAIT)).status == 503
        assert first.count_watches() == 0


def test_the_longest_wait_ends_before_a_connection_counts_as_idle():
    assert Limits().idle_s / 2 > LONGEST_WAIT_S


@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
@pytest.mark.parametrize("ending", ["change", "time", "kill", "stop"])
async def test_curl_waits_over_http2(note, ending):
    curl = await asyncio.create_subprocess_exec(
        *("curl", "--silent", "--include", "--http2-prior-knowledge", "--noproxy", "*"),
        *("-H", f"If-None-Match: {TAG_OF_NOTHING}", "-H", "Prefer: wait=100"),
        f"http://{note.server.address}/query?q=&consistency=eventual",
        stdout=asyncio.subprocess.PIPE,
    )
    await until_async(note.count_waits)

    match ending:
        case "change":
            await note.write("news")
        case "time":
            skip_time(100)
        case "kill":
            curl.kill()
        case "stop":
            await note.server.stop(grace_s=60)
    output, _ = await curl.communicate()

    expected = {"change": b"HTTP/2 200", "time": b"HTTP/2 304", "kill": b"", "stop": b"HTTP/2 503"}
    assert output[:10] == expected[ending]
    assert (b"\r\ndate: " in output) == (ending != "kill")
    assert output.endswith(b"news") == (ending == "change")
    await until_async(lambda: note.count_watches() == 0, timeout_s=30)
