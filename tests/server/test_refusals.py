"""Every route, method and command works on every kind of machine, or refuses it by name.

The routes come from the descriptors, the methods from the classes and the commands from click, so
a new one fails here until it has a row.
"""

import asyncio
import http.client
import inspect
import json
import shlex
from contextlib import aclosing

import click
import pytest
from google.protobuf.json_format import MessageToJson, ParseDict
from google.protobuf.message_factory import GetMessageClass
from support.cli import cli_async

from dengine_sm import (
    ApplyResult,
    BaseStateMachine,
    ClientError,
    LogId,
    Machine,
    NodeBuilder,
    NodeConfig,
    NotRunningError,
    Outcome,
    command,
    query,
)
from dengine_sm._rpc import Channel, RpcError, Status
from dengine_sm._rpc.etcd import SERVICES
from dengine_sm.application import Application
from dengine_sm.cli import main
from dengine_sm.client import BlockingClient, Client
from dengine_sm.config import NodeSection
from dengine_sm.kv import CompareAndSwap, Delete, Put, decode_command, encode_command
from dengine_sm.server import NodeServer, _http
from dengine_sm.server._etcd._gateway import _methods
from dengine_sm.server._server import _OWN_SERVICES
from dengine_sm.snapshots import checksum_of


class Minimal(BaseStateMachine):
    """Rejects every command, without a reason."""

    snapshot_format, last = "test/1", None

    def start(self):
        self.last, self.rows = LogId.ZERO, {}

    def stop(self):
        self.last = None

    def last_applied(self):
        if self.last is None:
            raise NotRunningError("stopped")
        return self.last

    def execute(self, data):
        return (Outcome.REJECTED,)

    async def apply_chunk(self, chunk):
        self.last = chunk[-1].log_id
        return [
            ApplyResult(one.index, *(self.execute(one.data) if one.data else [Outcome.APPLIED]))
            for one in chunk
        ]

    def get(self, key):
        return self.rows.get(key)

    def len(self):
        return len(self.rows)

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        rows = {key.hex(): value.hex() for key, value in self.rows.items()}
        (new_snapshot_dir / "rows").write_text(json.dumps(rows))
        return checksum_of(new_snapshot_dir)

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        rows = json.loads((snapshot_path / "rows").read_text())
        self.rows = {bytes.fromhex(key): bytes.fromhex(value) for key, value in rows.items()}
        self.last = metadata.last_included


class Reasons(Minimal):
    def execute(self, data):
        return Outcome.REJECTED, b"malformed command"


class AnyBytes(Minimal):
    def execute(self, data):
        self.rows[data] = b""
        return Outcome.APPLIED, b"stored"


class Fragile(Minimal):
    def execute(self, data):
        return Outcome.APPLIED, json.dumps(json.loads(data)).encode()


class OwnKeys(Minimal):
    """Executes key-value commands, and declares nothing."""

    prefix = b""

    def execute(self, data):
        try:
            change = decode_command(data)
        except ValueError:
            change = None
        match change:
            case Put(key, value) if key.startswith(self.prefix):
                self.rows[key] = value
            case CompareAndSwap(key, expected, new) if self.get(key) == expected:
                self.rows[key] = new
            case Delete(key) if key.startswith(self.prefix):
                self.rows.pop(key, None)
            case _:
                return Outcome.REJECTED, b"no"
        return (Outcome.APPLIED,)


class SomeKeys(OwnKeys):
    prefix = b"k"


class Counter(Machine):
    count: int = 0

    @command
    def add(self) -> None:
        self.count += 1

    @query
    def total(self) -> int:
        return self.count


MACHINES = {one.__name__: one for one in (Minimal, Reasons, AnyBytes, Counter)} | {"file": "file"}
ALL, NONE, KEYS, CALLS = set(MACHINES), set(), {"file"}, {"Counter"}
BUILT_IN = KEYS | CALLS
"""Each row of the tables has the machines that support it; all others have to refuse it."""


def node_of(machine, directory):
    config = NodeConfig(node=NodeSection(data_dir=directory / "data"))
    return NodeBuilder(config).state_machine(machine).build()


@pytest.fixture(params=MACHINES)
async def served(request, tmp_path):
    async with node_of(MACHINES[request.param], tmp_path) as node, NodeServer(node) as server:
        yield request.param, server.address
        assert node.status().running
        if request.param == "AnyBytes":
            assert await node.count() == (await node.read(b"own") is not None)


def is_named(name, text):
    return repr(name) in text and "\n" not in text.strip() and "may not have" not in text


# gRPC, and etcd's gateway

K = {"key": "aw=="}
LEADER = {"leader": {"name": "aw==", **K}}
ROUTES = {
    "HandleClientWrite": (KEYS, {"command": {"insert": K}}),
    "HandleClientScan Scan Range RangeStream Put DeleteRange Unlock": (KEYS, K),
    "Txn": (KEYS, {"success": [{"request_put": K}]}),
    "Watch": (KEYS, {**K, "create_request": K}),
    "Compact LeaseLeases Hash HashKV Snapshot": (KEYS, {}),
    "LeaseGrant LeaseRevoke LeaseKeepAlive LeaseTimeToLive": (KEYS, {"ID": 7, "TTL": 60}),
    "Lock Campaign Leader Observe": (KEYS, {"name": "aw=="}),
    "Proclaim Resign": (KEYS, LEADER),
    "CallMachine": (CALLS, {"name": "total"}),
    "WatchQuery": (CALLS, {}),
    "ListJobs ChangeJobs": (CALLS, {"kind": "tasks", "action": "retry"}),
    "ReportQueries": (CALLS, {}),
    "Metrics MeasureLoad": (ALL, {}),
    "Query": (NONE, {}),
    "ApplyInSession OpenSessions": (ALL - BUILT_IN, {"count": 1}),
    "SwitchVersion": (ALL - BUILT_IN, {"version": "test/1"}),
    "ApplyInSessions": (ALL - BUILT_IN, {"envelopes": ["AAAAAAAAAAEAAAAAAAAAAQ=="]}),
    "AuthEnable AuthDisable AuthStatus UserAdd UserGet UserList UserDelete UserChangePassword "
    "UserGrantRole UserRevokeRole RoleAdd RoleGet RoleList RoleDelete RoleGrantPermission "
    "RoleRevokePermission": (BUILT_IN, {"name": "a", "perm": K, "options": {"no_password": True}}),
    "HandleClientRead WatchMembership GetClusterMetadata DiscoverLeader ApplyCommands Get Status "
    "TakeSnapshot Defragment ReadHistory Purge Backup MemberList Alarm Authenticate": (ALL, {}),
}
ROUTES = {name: row for names, row in ROUTES.items() for name in names.split()}
NEVER_SERVED = "MemberAdd MemberRemove MemberUpdate MemberPromote MoveLeader Downgrade"


def request_for(method):
    message = GetMessageClass(method.input_type)()
    return ParseDict(ROUTES[method.name][1], message, ignore_unknown_fields=True)


async def first_answer(channel, method):
    call = await channel.open(f"/{method.containing_service.full_name}/{method.name}", None, {})
    try:
        await call.send(request_for(method).SerializeToString())
        call.end()
        await asyncio.wait_for(anext(call), 20)
    except RpcError as exc:
        return exc.status, exc.message
    finally:
        call.cancel()
    return Status.OK, ""


@pytest.mark.slow
async def test_grpc_routes(served):
    name, address = served
    wrong = {}
    async with Channel(address) as channel:
        for method in (one for service in (*_OWN_SERVICES, *SERVICES) for one in service.methods):
            if method.name in NEVER_SERVED.split():
                continue
            if name not in ROUTES[method.name][0]:
                status, text = await first_answer(channel, method)
                is_call = ROUTES[method.name][0] is CALLS
                expected = Status.NOT_FOUND if is_call else Status.UNIMPLEMENTED
                if status is not expected or not is_named(name, text):
                    wrong[method.full_name] = status, text
            elif name not in KEYS:  # other tests cover these, some of which wait for a change
                status, text = await first_answer(channel, method)
                if status in (Status.UNIMPLEMENTED, Status.INTERNAL, Status.UNKNOWN):
                    wrong[method.full_name] = status, text
    assert wrong == {}


def fetch(address, path, body=None):
    connection = http.client.HTTPConnection(address, timeout=20)
    try:
        headers = {"content-type": "application/json"}
        connection.request("GET" if body is None else "POST", path, body, headers)
        with connection.getresponse() as response:
            return response.status, response.read().decode()
    finally:
        connection.close()


@pytest.mark.slow
async def test_http_routes(served):
    name, address = served
    rows = [
        (f"/v3/{path}", MessageToJson(request_for(method)), 501)
        for path, method in _methods()
        if method.name not in NEVER_SERVED.split() and name not in ROUTES[method.name][0]
    ]
    pages = [*(f"{kind}/total" for kind in _http.CALLS), *_http.VIEWS, _http.OPENAPI]
    rows += [(f"/machine/{page}", None, 404) for page in pages if name not in CALLS]
    for path, body, expected in [*rows, ("/query?q=a", None, 501)]:
        status, text = await asyncio.to_thread(fetch, address, path, body)
        if status == 200:  # a stream tells its error in its body
            assert json.loads(text)["error"]["code"] == Status.UNIMPLEMENTED, path
        assert status in (200, expected) and is_named(name, text), (path, status, text)
    for path in ("/", "/status", "/metrics", "/livez", "/readyz", "/health", "/version"):
        assert (await asyncio.to_thread(fetch, address, path))[0] == 200, path


# The clients


class Wrapper:
    """A third party's machine with `SupportsOperations`, and no private member of ours."""

    def __init__(self, directory):
        self._inner = Application(Counter, directory)

    def __getattr__(self, name):
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._inner, name)


async def test_a_wrapper_of_an_application_has_its_routes(tmp_path):
    async with (
        node_of(Wrapper, tmp_path) as node,
        NodeServer(node) as server,
        Client(server.address) as client,
    ):
        await client.call("add")
        added = await asyncio.to_thread(fetch, server.address, "/machine/commands/add", "{}")

        assert (added[0], await client.call("total")) == (200, "2")


@pytest.mark.parametrize("machine", [Counter, Minimal])
async def test_the_routes_of_a_machine_are_unavailable_before_the_start(machine, tmp_path):
    async with NodeServer(node_of(machine, tmp_path)) as server, Client(server.address) as client:
        status, _ = await asyncio.to_thread(fetch, server.address, "/machine/queries/total")
        with pytest.raises(ClientError) as refused:
            await client.call("total")

    assert (status, refused.value.code) == (503, "FAILED_PRECONDITION")


async def first(items):
    async with aclosing(items):
        await anext(items, None)


async def enter(manager):
    async with manager:
        pass


METHODS = {
    "put": (KEYS, lambda client: client.put(b"k", b"v")),
    "delete": (KEYS, lambda client: client.delete(b"k")),
    "compare_and_swap": (KEYS, lambda client: client.compare_and_swap(b"k", None, b"v")),
    "transaction": (KEYS, lambda client: client.transaction(success=[Put(b"k", b"v")])),
    "scan": (KEYS, lambda client: client.scan()),
    "scan_pages": (KEYS, lambda client: first(client.scan_pages())),
    "watch": (KEYS, lambda client: first(client.watch(b"k", start_revision=1))),
    "lease": (KEYS, lambda client: enter(client.lease())),
    "lock": (KEYS, lambda client: enter(client.lock("a"))),
    "election": (KEYS, lambda client: enter(client.election("a").campaign(b"v"))),
    "once": (CALLS, lambda client: client.once("key").execute(Counter.add)),
    "query": (CALLS, lambda client: client.query(Counter.total)),
    "watch_query": (CALLS, lambda client: first(client.watch_query(Counter.total))),
    "call": (CALLS, lambda client: client.call("add")),
    "query_bytes": (NONE, lambda client: client.query_bytes(b"a")),
    "get": (ALL, lambda client: client.get(b"k")),
    "get_many": (ALL, lambda client: client.get_many([b"k", b"l"])),
    "apply": (ALL, lambda client: client.apply([b"own"])),
    "status": (ALL, lambda client: client.status()),
    "take_snapshot": (ALL, lambda client: client.take_snapshot()),
    "switch_version": (ALL - BUILT_IN, lambda client: client.switch_version("test/1")),
    "defragment": (ALL, lambda client: client.defragment()),
    "backup": (ALL, lambda client: first(client.backup())),
}
IN_SESSIONS = {"execute", "open_session"}


def test_every_method_of_the_clients_has_a_row():
    for cls in (Client, BlockingClient):
        names = {name for name, _ in inspect.getmembers(cls, callable) if name[0] != "_"}
        assert names - {"close", "wait_ready"} == {*METHODS, *IN_SESSIONS}


@pytest.mark.slow
async def test_methods_of_the_client(served):
    name, address = served
    async with Client(address) as client:
        for method, (supported, call) in METHODS.items():
            try:
                await asyncio.wait_for(call(client), 20)
                assert name in supported, method
            except ClientError as exc:
                assert name not in supported and is_named(name, str(exc)), (method, exc)
                is_call = method in ("call", "query", "watch_query")
                expected = "NOT_FOUND" if is_call else "UNIMPLEMENTED"
                assert (exc.code, exc.outcome_known) == (expected, True), method


async def test_a_key_value_store_refuses_a_command_of_a_machine(tmp_path):
    async with (
        node_of("file", tmp_path) as node,
        NodeServer(node) as server,
        Client(server.address) as client,
    ):
        with pytest.raises(ClientError, match="'file' has no commands of a Machine"):
            await client.execute(Counter.add)


@pytest.mark.parametrize("machine", [OwnKeys, SomeKeys, "instance"])
async def test_a_machine_with_its_own_key_value_commands_keeps_them(machine, tmp_path):
    machine = OwnKeys(tmp_path / "state") if machine == "instance" else machine
    async with node_of(machine, tmp_path) as node, NodeServer(node) as server:
        async with Client(server.address) as client:
            if machine is not SomeKeys:
                assert not await client.compare_and_swap(b"k", b"0", b"1")
            await client.put(b"k", b"1")
            assert [await client.compare_and_swap(b"k", b"1", b"2") for _ in "12"] == [True, False]
            assert await client.get(b"k") == b"2"
            await client.delete(b"k")
            assert await node.count() == 0
        body = json.dumps({**K, "value": "Mw=="})
        assert (await asyncio.to_thread(fetch, server.address, "/v3/kv/put", body))[0] == 200
        assert await node.read(b"k") == b"3"
        status, text = await asyncio.to_thread(fetch, server.address, "/v3/lease/grant", "{}")
        assert (status, json.loads(text)["message"]) == (400, "etcdserver: rejected: b'no'")


async def test_a_put_does_not_stop_a_machine_that_cannot_parse_it(tmp_path):
    async with (
        node_of(Fragile, tmp_path) as node,
        NodeServer(node) as server,
        Client(server.address) as client,
    ):
        put, own = client.put(b"k", b"v"), client.apply([b"2"])
        refusal, [result] = await asyncio.gather(put, own, return_exceptions=True)

        assert "'Fragile' has no key-value commands" in str(refusal)
        assert result.value == b"2"


async def test_apply_delivers_a_command_that_looks_like_a_put(tmp_path):
    async with (
        node_of(Minimal, tmp_path) as node,
        NodeServer(node) as server,
        Client(server.address) as client,
    ):
        [result] = await client.apply([encode_command(Put(b"k", b"v"))])

        assert (result.index, result.outcome) == (node.last_applied.index, Outcome.REJECTED)


# The command line

COMMANDS = {
    "put k v, delete k, cas k --absent --new v, scan, load FILE, lease grant 60, lease list": KEYS,
    "watch k, lock a, elect a v, lease keep-alive 7, lease revoke 7, lease timetolive 7": KEYS,
    "call add": ALL - KEYS,
    "query total, query total 1, tasks list, tasks retry 1, tasks cancel 1": CALLS,
    "timers list, timers retry 1, timers cancel 1": CALLS,
    f"plan --machine {__name__}:Counter": CALLS,
    "user add a, user token a, user remove a, user list, dump, export OUT.sqlite": BUILT_IN,
    "switch test/1": ALL - BUILT_IN,
    "get k, status, snapshot, defrag, backup OUT.tar, purge --yes": ALL,
}
COMMANDS = {line: names for lines, names in COMMANDS.items() for line in lines.split(", ")}


def commands_with_a_target(group, prefix=""):
    for name, one in group.commands.items():
        if isinstance(one, click.Group):
            yield from commands_with_a_target(one, f"{prefix}{name} ")
        elif any("--target" in parameter.opts for parameter in one.params):
            yield prefix + name


def test_every_command_that_asks_a_node_has_a_row():
    ask_no_server = [
        "run",
        "recover",
        "record",
        "verify",
        "restore",
        "move",
        "cluster seed",
        "keep-backup",
        "mirror",
    ]
    rows = [f"{line} " for line in [*COMMANDS, "history", "dashboard", *ask_no_server]]
    names = commands_with_a_target(main)
    assert [name for name in names if not any(row.startswith(f"{name} ") for row in rows)] == []


@pytest.mark.slow
async def test_commands(served, tmp_path, monkeypatch):
    name, address = served
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        "dengine_sm.cli._watch_lock_lease._until_signal", lambda ask, work: ask(work)
    )
    (tmp_path / "FILE").write_text('{"op": "put", "key": "k", "value": "v"}\n')
    wrong = {}
    for line, supported in COMMANDS.items():
        if name in supported and supported is not ALL:
            continue
        done = await cli_async(*shlex.split(line), "--target", address, code=None)
        if name in supported:
            is_right = done.exit_code == (line == "get k") and "error" not in done.stderr
        elif line.startswith(("dump", "export", "plan")):  # they read data, and name its format
            code = 4 if line.startswith("plan") else 5
            is_right = done.exit_code == code and "the data has the format" in done.stderr
        else:
            is_right = (done.exit_code, done.stdout) == (5, "") and is_named(name, done.stderr)
        if not is_right:
            wrong[line] = done.exit_code, done.output
    assert wrong == {}


async def test_a_swap_that_finds_another_value_is_no_refusal(tmp_path):
    async with node_of(SomeKeys, tmp_path) as node:
        await node.propose(encode_command(Put(b"k", b"old")))
        async with NodeServer(node) as server, Client(server.address) as client:
            assert not await client.compare_and_swap(b"k", b"other", b"new")
            with pytest.raises(ClientError, match="rejected one with b'no'"):
                await client.put(b"elsewhere", b"v")


async def test_a_declared_machine_is_not_tried_and_logs_no_put(tmp_path):
    class Declared(AnyBytes):
        has_key_value_commands = False

    def create(directory):
        made.append(Declared(directory))
        return made[-1]

    made = []
    async with node_of(create, tmp_path) as node, NodeServer(node) as server:
        async with Client(server.address) as client:
            with pytest.raises(ClientError, match="has no key-value commands"):
                await client.put(b"k", b"v")

        assert (node.last_applied.index, made[-1].is_running()) == (0, True)
