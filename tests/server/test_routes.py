"""Who may use each route of gRPC, HTTP and etcd's API, after each way of starting a server."""

from __future__ import annotations

import asyncio
import json
import os
import ssl
import sys
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import attrs
import httpx
import pytest
import trustme
from google.protobuf.json_format import MessageToJson
from google.protobuf.message_factory import GetMessageClass
from support.cli import cli_async
from support.counter import InMemory
from support.ports import free_port, reserved_ports

from dengine_sm import Machine, NodeBuilder, NodeConfig, command, connect_async, query
from dengine_sm._rpc import Channel, RpcError
from dengine_sm._rpc.etcd import SERVICES
from dengine_sm.client import Client
from dengine_sm.config import ENV_PREFIX, NodeSection, ServerSection, config_to_toml
from dengine_sm.kv import Put, encode_command
from dengine_sm.server import Access, NodeServer, _http, _machine
from dengine_sm.server._etcd import _gateway
from dengine_sm.server._monitoring import HEALTH_CHECKS, Monitoring
from dengine_sm.server._server import _OWN_SERVICES
from dengine_sm.server._standard import service

ANYBODY = "passes", "passes", "passes"
USERS = "needs a login", "passes", "passes"
ROOT = "needs a login", "needs a role", "passes"
"""What a call meets without a login, as a restricted user and as root. It may fail later."""
NOBODY = ("is not implemented",) * 3

ROOT_TOKEN = "the token of the configuration"
MAX_REQUEST_BYTES = 50_000
KEY = {"key": b"secret"}
PUT = encode_command(Put(b"secret", b""))
QUEUE = {"name": b"secret", "lease": 404}
LEADER = {"leader": {"name": b"secret", "key": b"secret/404"}}
LEASE = 7

GRPC = {
    "d_engine.client.RaftClientService": {
        "HandleClientWrite": (ROOT, {"command": {"insert": KEY}}),
        "HandleClientRead": (ROOT, {"keys": [b"secret"]}),
        "HandleClientScan": (ROOT, {}),
        "Watch": (ROOT, KEY),
        "WatchMembership": (USERS, {}),
    },
    "d_engine.server.cluster.ClusterManagementService": {
        "GetClusterMetadata": (USERS, {}),
        "DiscoverLeader": (USERS, {}),
    },
    "dengine_sm.v1.NodeService": {
        "ApplyCommands": (ROOT, {"commands": [PUT]}),
        "ApplyInSession": (ROOT, {"session_id": 1, "sequence": 1, "command": PUT}),
        "OpenSessions": (USERS, {"count": 1}),
        "ApplyInSessions": (ROOT, {"envelopes": [(1).to_bytes(8) * 2 + PUT]}),
        "Get": (ROOT, {"keys": [b"secret"]}),
        "Scan": (ROOT, {}),
        "Query": (ROOT, {"query": b"secret"}),
        "CallMachine": (ROOT, {"name": "hire"}),
        "WatchQuery": (ROOT, {"query": b"secret"}),
        "Status": (USERS, {}),
        "Metrics": (USERS, {}),
        "ReportQueries": (ROOT, {}),
        "MeasureLoad": (USERS, {}),
        "TakeSnapshot": (ROOT, {}),
        "SwitchVersion": (ROOT, {}),
        "Backup": (ROOT, {}),
        "ReadHistory": (ROOT, {}),
        "Purge": (ROOT, {}),
        "Defragment": (ROOT, {}),
        "ListJobs": (ROOT, {}),
        "ChangeJobs": (ROOT, {}),
    },
    "etcdserverpb.KV": {
        "Range": (ROOT, KEY),
        "RangeStream": (ROOT, KEY),
        "Put": (ROOT, KEY),
        "DeleteRange": (ROOT, KEY),
        "Txn": (ROOT, {"success": [{"request_range": KEY}]}),
        "Compact": (ROOT, {"revision": 1}),
    },
    "etcdserverpb.Watch": {"Watch": (ROOT, {"create_request": KEY})},
    "etcdserverpb.Lease": {
        "LeaseGrant": (USERS, {"TTL": 600}),
        "LeaseKeepAlive": (ROOT, {"ID": LEASE}),
        "LeaseTimeToLive": (ROOT, {"ID": LEASE, "keys": True}),
        "LeaseLeases": (USERS, {}),
        "LeaseRevoke": (ROOT, {"ID": LEASE}),
    },
    "etcdserverpb.Cluster": {
        "MemberList": (USERS, {}),
        "MemberAdd": (NOBODY, {}),
        "MemberRemove": (NOBODY, {}),
        "MemberUpdate": (NOBODY, {}),
        "MemberPromote": (NOBODY, {}),
    },
    "etcdserverpb.Maintenance": {
        "Alarm": (ROOT, {"action": "DEACTIVATE", "alarm": "NOSPACE"}),
        "Status": (USERS, {}),
        "Defragment": (ROOT, {}),
        "Hash": (ROOT, {}),
        "HashKV": (ROOT, {}),
        "Snapshot": (ROOT, {}),
        "MoveLeader": (NOBODY, {}),
        "Downgrade": (NOBODY, {}),
    },
    "v3lockpb.Lock": {"Lock": (ROOT, QUEUE), "Unlock": (ROOT, KEY)},
    "v3electionpb.Election": {
        "Campaign": (ROOT, QUEUE),
        "Proclaim": (ROOT, LEADER),
        "Leader": (ROOT, {"name": b"secret"}),
        "Observe": (ROOT, {"name": b"secret"}),
        "Resign": (ROOT, LEADER),
    },
    "grpc.health.v1.Health": {"Check": (ANYBODY, {}), "Watch": (ANYBODY, {})},
    "grpc.reflection.v1.ServerReflection": {"ServerReflectionInfo": (ANYBODY, {})},
    "grpc.reflection.v1alpha.ServerReflection": {"ServerReflectionInfo": (ANYBODY, {})},
    "etcdserverpb.Auth": {
        "Authenticate": (ANYBODY, {"name": "nobody"}),
        "AuthEnable": (ROOT, {}),
        "AuthStatus": (ROOT, {}),
        "UserAdd": (ROOT, {"name": "new", "options": {"no_password": True}}),
        "UserGet": (ROOT, {"name": "admin"}),
        "UserList": (ROOT, {}),
        "UserDelete": (ROOT, {}),
        "UserChangePassword": (ROOT, {}),
        "UserGrantRole": (ROOT, {}),
        "UserRevokeRole": (ROOT, {}),
        "RoleAdd": (ROOT, {}),
        "RoleGet": (ROOT, {"role": "root"}),
        "RoleList": (ROOT, {}),
        "RoleDelete": (ROOT, {}),
        "RoleGrantPermission": (ROOT, {}),
        "RoleRevokePermission": (ROOT, {}),
        "AuthDisable": (ROOT, {}),  # the last call, because root's ends the need for a login
    },
}
"""Who passes each method, and a request for it. etcd's gateway offers these over HTTP."""
GRPC = {f"/{name}/{method}": row for name, rows in GRPC.items() for method, row in rows.items()}

HTTP = {
    "GET /livez": ANYBODY,
    "GET /livez/serializable_read": ANYBODY,
    "GET /readyz": ANYBODY,
    "GET /readyz/serializable_read": ANYBODY,
    "GET /readyz/linearizable_read": ANYBODY,
    "GET /readyz/data_corruption": ANYBODY,
    "GET /readyz/non_learner": ANYBODY,
    "GET /health": ANYBODY,
    "GET /version": ANYBODY,
    "GET /": USERS,
    "GET /status": USERS,
    "GET /metrics": USERS,
    "GET /unknown": USERS,
    "GET /machine/unknown": USERS,
    "GET /machine/openapi.json": USERS,
    "POST /machine/commands/hire": ROOT,
    "POST /machine/queries/salary": ROOT,
    "GET /machine/queries/salary": ROOT,
    "GET /machine/fields": ROOT,
    "GET /machine/fields/total": ROOT,
    "GET /machine/calls": ROOT,
    "GET /machine/tasks": ROOT,
    "GET /machine/dump": ROOT,
    "GET /query": ROOT,
    "POST /query": ROOT,
    "POST /command": ROOT,
    "POST /session": ROOT,
}

_REFLECTION = service("grpc.reflection.v1.ServerReflection")
METHODS = {
    f"/{described.full_name}/{method.name}": method
    for described in (*_OWN_SERVICES, *SERVICES, service("grpc.health.v1.Health"), _REFLECTION)
    for method in described.methods
}
METHODS["/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"] = _REFLECTION.methods[0]


class Payroll(Machine):
    total: int = 0

    @command
    def hire(self) -> None:
        self.total += 1

    @query
    def salary(self) -> int:
        return self.total


async def test_the_tables_list_every_route(tmp_path):
    config = NodeConfig(node=NodeSection(data_dir=tmp_path))
    async with NodeBuilder(config).build() as node, NodeServer(node) as server:
        async with httpx.AsyncClient(trust_env=False) as client:
            await client.get(f"http://{server.address}/version")  # this loads etcd's API
        _, _, text = await Monitoring(node)("GET", "/unknown", {}, b"")

    pages = {*text.decode().partition("there are ")[2].split(), *HEALTH_CHECKS, *_machine._CUSTOM}
    pages |= {_http.PREFIX + kind for kind in (*_http.CALLS, *_http.VIEWS, _http.OPENAPI)}
    listed_pages = {"/".join(line.split()[1].split("/")[:3]) for line in HTTP}
    implemented = {path for path, (who, _) in GRPC.items() if who is not NOBODY}

    assert listed_pages == pages | {"/version", "/unknown", "/machine/unknown"}
    assert implemented == {*server._unary, *server._streaming}
    assert GRPC.keys() == METHODS.keys()


# Ways to start a server. Each yields its address, and the tokens of a restricted user and of root.


async def add_users(config, address):
    """Add `shop` and `admin` with the command line, and return their tokens."""
    ca = Path(config.server.tls_cert).with_name("ca.pem")
    tokens = []
    for name, role in (("shop", "write:shop/"), ("admin", "root")):
        options = "--target", address, "--tls-ca", ca
        env = {"DENGINE_SM_TOKEN": ROOT_TOKEN}
        await cli_async("user", "add", name, "--role", role, *options, env=env)
        tokens.append((await cli_async("user", "token", name, *options, env=env)).stdout.strip())
    return tokens


@asynccontextmanager
async def with_root_token(config, address):
    shop_token, _ = await add_users(config, address)
    yield address, shop_token, ROOT_TOKEN


@asynccontextmanager
async def node_server(config):
    async with (
        NodeBuilder(config).build() as node,
        NodeServer(node) as server,
        with_root_token(config, server.address) as started,
    ):
        yield started


@asynccontextmanager
async def node_server_with_arguments(config):
    overridden = ServerSection(root_token="the argument wins over this", max_request_bytes=1 << 20)
    async with NodeBuilder(attrs.evolve(config, server=overridden)).build() as node:
        access = Access(config.server, node)
        async with (
            NodeServer(node, access=access, max_request_bytes=MAX_REQUEST_BYTES) as server,
            with_root_token(config, server.address) as started,
        ):
            yield started


@asynccontextmanager
async def restart_without_the_root_token(config):
    async with NodeBuilder(config).build() as node, NodeServer(node) as server:
        tokens = await add_users(config, server.address)

    config = attrs.evolve(config, server=attrs.evolve(config.server, root_token=""))
    async with NodeBuilder(config).build() as node, NodeServer(node) as server:
        yield server.address, *tokens


@asynccontextmanager
async def node_server_of_a_custom_machine(config):
    async with (
        NodeBuilder(config).state_machine(InMemory).build() as node,
        NodeServer(node) as server,
    ):
        yield server.address, None, ROOT_TOKEN  # such a machine stores no users


@asynccontextmanager
async def connect_with_a_configuration(config):
    address = f"127.0.0.1:{free_port()}"
    config = attrs.evolve(config, server=attrs.evolve(config.server, listen=address))
    async with (
        connect_async(Payroll, config).serve(),
        with_root_token(config, address) as started,
    ):
        yield started


@asynccontextmanager
async def program(config, *words, **variables):
    """Run a command with `--json` until the block ends, and yield its node's address and tokens."""
    words = [sys.executable, "-m", "dengine_sm.cli", *map(str, words), "--json"]
    process = await asyncio.create_subprocess_exec(
        *words, stdout=asyncio.subprocess.PIPE, env=os.environ | variables
    )
    try:
        while "listen" not in (event := json.loads(await process.stdout.readline())):
            pass
        async with with_root_token(config, event["listen"]) as started:
            yield started
    finally:
        process.terminate()
        await process.communicate()


def run(config):
    file = config.node.data_dir.with_suffix(".toml")
    file.write_text(config_to_toml(config))
    return program(config, "run", "--config", file, "--listen", "127.0.0.1:0")


@asynccontextmanager
async def cluster_up(config):
    variables = {
        f"{ENV_PREFIX}SERVER__{name.upper()}": str(getattr(config.server, name))
        for name in ("root_token", "tls_cert", "tls_key", "max_request_bytes")
    }
    with reserved_ports() as port:
        words = "cluster", "up", "--nodes", 1, "--dir", config.node.data_dir, "--port", port
        async with program(config, *words, **variables) as started:
            yield started


# Calling


def verdict(answer):
    """Classify an answer by its text, because a watch of etcd is refused within an answer."""
    words = {
        "needs a login": (
            "; an operator who has neither",
            "user name is empty",
            "unknown token",
            "invalid auth token",
        ),
        "needs a role": ("user 'shop' has no role for", "etcdserver: permission denied"),
        "is not implemented": ("no method '",),
    }
    return next((name for name in words if any(text in answer for text in words[name])), "passes")


@attrs.frozen
class Caller:
    address: str
    channel: Channel
    web: httpx.AsyncClient
    root: Client
    has_keys: bool

    async def call(self, login, path, request):
        try:
            async with self.channel.stream(path, 60, login) as call:
                await call.send(request.SerializeToString())
                call.end()
                answer = asyncio.ensure_future(anext(call))
                while self.has_keys and path.endswith("Service/Watch") and not answer.done():
                    await self.root.put(b"secret", b"")  # a watch sends nothing before a change
                return repr(await answer)
        except RpcError as exc:
            return exc.message

    async def request(self, login, method, path, body=None):
        url = f"https://{self.address}{path}"
        async with self.web.stream(method, url, headers=login, content=body) as response:
            if "content-length" in response.headers:
                await response.aread()  # only then can the connection serve the next request

            return await anext(response.aiter_lines(), "")

    async def add_secrets(self):
        """Give the lease a key that the restricted user may not read, and the election a leader."""
        grant = f'{{"ID": {LEASE}, "TTL": 600}}'
        await self.request(self.root.servers.metadata, "POST", "/v3/lease/grant", grant)
        await self.root.put(b"secret/leased", b"", lease=LEASE)
        await self.root.put(b"secret/leader", b"")


def routes():
    """Yield each route's name, who passes it, a request's fields, and a function that calls it."""
    for line, who in HTTP.items():
        method, path = line.split()
        yield line, who, {}, partial(Caller.request, method=method, path=path)

    for path, (who, fields) in GRPC.items():
        request = GetMessageClass(METHODS[path].input_type)(**fields)
        body = MessageToJson(request)
        for url in (
            f"/v3/{name}" for name, method in _gateway._methods() if method is METHODS[path]
        ):
            yield url, who, fields, partial(Caller.request, method="POST", path=url, body=body)
        yield path, who, fields, partial(Caller.call, path=path, request=request)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "has_keys"),
    [
        (node_server, True),
        (node_server_with_arguments, True),
        (restart_without_the_root_token, True),
        (node_server_of_a_custom_machine, False),
        (connect_with_a_configuration, False),
        (run, True),
        (cluster_up, True),
    ],
)
async def test_every_route_lets_in_only_whom_it_should(start, has_keys, tmp_path):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    certificate = tmp_path / "node.pem"
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(certificate)
    section = ServerSection(
        root_token=ROOT_TOKEN,
        tls_cert=certificate,
        tls_key=certificate,
        max_request_bytes=MAX_REQUEST_BYTES,
    )
    config = NodeConfig(node=NodeSection(data_dir=tmp_path / "data"), server=section)

    def trusting():
        return ssl.create_default_context(cafile=tmp_path / "ca.pem")

    wrong = {}
    async with (
        start(config) as (address, shop_token, root_token),
        Channel(address, trusting()) as channel,
        httpx.AsyncClient(verify=trusting(), timeout=60, trust_env=False) as web,
        Client(address, token=root_token, ssl_context=trusting(), timeout_s=60) as root,
    ):
        caller = Caller(address, channel, web, root, has_keys)
        too_large = await caller.request({}, "POST", "/v3/kv/put", b" " * (MAX_REQUEST_BYTES + 1))

        logins = [{}, *({"authorization": f"Bearer {token}"} for token in (shop_token, root_token))]
        for name, who, fields, call in routes():
            is_on_a_lease = fields.get("ID") == LEASE
            if has_keys and is_on_a_lease:
                await caller.add_secrets()

            expected = list(who)
            if not has_keys and (is_on_a_lease or "create_request" in fields):
                expected[1] = "passes"  # and learns that there are no leases or revisions
            if shop_token is None and who in (USERS, ROOT):
                expected[1] = "needs a login"

            # A gateway's `auth/disable` by root would open the gRPC method of the same name.
            count = 2 if name == "/v3/auth/disable" else 3
            if name.lower().endswith("/authenticate"):
                # Equal passwords that wait together share one run of scrypt.
                answers = await asyncio.gather(*(call(caller, login) for login in logins))
            else:
                answers = [await call(caller, login) for login in logins[:count]]

            if [*map(verdict, answers)] != expected[:count]:
                wrong[name] = [answer[:200] for answer in answers]

    assert not wrong, "\n".join(f"{name}: {answers}" for name, answers in wrong.items())
    assert too_large == "the body is too large"
