"""What a server takes from its node, and which hosts and logins it and its clients refuse."""

from __future__ import annotations

import copy
import pickle
import ssl
from contextlib import asynccontextmanager

import httpx
import pytest
import trustme
from support.applications import Inventory
from support.cli import cli_async
from support.ports import free_port

from dengine_sm import (
    ClientError,
    ConfigError,
    NodeBuilder,
    NodeConfig,
    ServerError,
    connect,
    connect_async,
    load_config,
)
from dengine_sm._rpc.etcd import pb
from dengine_sm.cli._running import noting_address
from dengine_sm.client import BlockingClient, Client
from dengine_sm.config import NodeSection, ServerSection
from dengine_sm.server import Access, NodeServer

TOKEN = "of the settings, and long enough"
EVERYWHERE = "0.0.0.0:0"


def node_with(directory, section):
    return NodeBuilder(NodeConfig(NodeSection(data_dir=directory / "data"), server=section)).build()


@asynccontextmanager
async def served(directory, **settings):
    async with node_with(directory, ServerSection(**settings)) as node, NodeServer(node) as server:
        yield server


@pytest.fixture
def tls(tmp_path):
    file = tmp_path / "node.pem"
    trustme.CA().issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(file)
    return {"tls_cert": file, "tls_key": file}


# Settings


@pytest.mark.parametrize(
    "section",
    [
        ServerSection(),
        copy.deepcopy(ServerSection()),
        pickle.loads(pickle.dumps(ServerSection())),
        load_config(environ={"DENGINE_SM__SERVER__ROOT_TOKEN": TOKEN}).server,
    ],
)
def test_a_server_keeps_a_free_port_unless_listen_was_set(section, tmp_path):
    assert NodeServer(node_with(tmp_path, section)).address == "127.0.0.1:0"


def test_a_server_takes_an_address_that_was_set_and_the_argument_wins(tmp_path):
    node = node_with(tmp_path, ServerSection(listen="127.0.0.1:9081"))

    assert NodeServer(node).address == "127.0.0.1:9081"
    assert NodeServer(node, listen="127.0.0.1:1").address == "127.0.0.1:1"


async def test_a_server_takes_its_limits_and_its_advertised_name(tmp_path):
    settings = {"max_answer_bytes": 200_000, "max_range_bytes": 400_000, "advertise": "db1:1"}
    async with served(tmp_path, **settings) as server, Client(server.address) as client:

        def ask(path, request, response):
            return client.servers.call(f"/etcdserverpb.{path}", request, response)

        await client.put(b"a", bytes(300_000))
        await client.put(b"b", bytes(300_000))

        with pytest.raises(ClientError, match="200000"):
            await client.get(b"a")
        assert (await ask("KV/Range", pb.RangeRequest(key=b"a"), pb.RangeResponse)).count == 1
        with pytest.raises(ClientError, match="400000"):
            await ask("KV/Range", pb.RangeRequest(key=b"a", range_end=b"c"), pb.RangeResponse)
        listed = await ask("Cluster/MemberList", pb.MemberListRequest(), pb.MemberListResponse)
        assert listed.members[0].clientURLs == ["http://db1:1"]


async def test_an_open_port_beyond_loopback_is_refused(tmp_path, tls):
    disabled = ServerSection(enabled=False, listen=EVERYWHERE)
    async with node_with(tmp_path, disabled) as node:
        for server in (
            NodeServer(node),
            NodeServer(node, listen=":0"),
            NodeServer(node, access=Access(ServerSection(root_token=TOKEN), node)),
            NodeServer(node, access=Access(ServerSection(**tls), node)),
        ):
            with pytest.raises(ServerError, match=r"other machines can connect.*allow_insecure"):
                async with server:
                    pass

        safe = Access(ServerSection(root_token=TOKEN, **tls), node)
        async with NodeServer(node, access=safe) as server:
            assert server.address.startswith("0.0.0.0:")


# The header `Host`

HOSTS = ["10.1.2.3:1", "localhost", "node:9081", "DB.example:1", "api.example", "rebound.example"]


async def refused_hosts(server, scheme="http", **headers):
    url = f"{scheme}://127.0.0.1:{server.address.rpartition(':')[2]}/status"
    async with httpx.AsyncClient(verify=False, trust_env=False) as client:
        answers = [await client.get(url, headers={"host": host, **headers}) for host in HOSTS]
    return [host for host, answer in zip(HOSTS, answers, strict=True) if answer.status_code != 200]


@pytest.mark.parametrize(
    ("listen", "expected"),
    [("127.0.0.1:0", ["node:9081", "rebound.example"]), (EVERYWHERE, ["rebound.example"])],
)
async def test_a_server_without_tls_and_login_refuses_foreign_hosts(listen, expected, tmp_path):
    names = {"advertise": "db.example:9081", "allowed_hosts": ["API.example"]}
    async with served(tmp_path, listen=listen, allow_insecure=True, **names) as server:
        assert await refused_hosts(server) == expected


async def test_beyond_loopback_tls_or_a_login_lets_any_host_pass_but_no_other_origin(tmp_path, tls):
    public = {"listen": EVERYWHERE, "allow_insecure": True}
    login = {"authorization": f"Bearer {TOKEN}"}
    async with served(tmp_path, root_token=TOKEN, **public) as server:
        assert await refused_hosts(server, **login) == []
        assert await refused_hosts(server, origin="https://evil.example", **login) == HOSTS
    async with served(tmp_path, **tls, **public) as server:
        assert await refused_hosts(server, "https") == []


@pytest.mark.parametrize("text", ["a.example, b.example", '["a.example", "b.example"]'])
def test_a_variable_lists_the_allowed_hosts(text):
    config = load_config(environ={"DENGINE_SM__SERVER__ALLOWED_HOSTS": text})

    assert config.server.allowed_hosts == ("a.example", "b.example")


@pytest.mark.parametrize(
    "name", ["*.example", ".example", "a.example:9081", "http://a.example", ""]
)
def test_an_allowed_host_that_could_never_match_is_refused(name):
    with pytest.raises(ConfigError, match=r"allowed_hosts: expected a name such as db1\.example"):
        load_config(environ={}, overrides={"server.allowed_hosts": [name]})


# A login in clear text. A client dials only at its first call, which these tests do not make.


@pytest.mark.parametrize("login", [{"token": TOKEN}, {"user": ("ann", "secret")}])
@pytest.mark.parametrize(
    "target", ["db.invalid:1", "grpc://db.invalid:1", "http://a.invalid:1,127.0.0.1:1,db.invalid:1"]
)
def test_a_login_does_not_leave_the_host_in_clear_text(target, login):
    for make in (Client, BlockingClient):
        with pytest.raises(ConfigError, match=r"allow clear text with http://db\.invalid:1$"):
            make(target, **login)
    for make in (connect, connect_async):
        with pytest.raises(ConfigError, match="would cross the network in clear text"):
            make(Inventory, target, **login)


@pytest.mark.parametrize(
    ("target", "options"),
    [
        ("localhost:1,[::1]:1,127.0.0.2:1", {"token": TOKEN}),
        ("unix:/run/socket", {"token": TOKEN}),
        ("HTTP://db.invalid:1", {"token": TOKEN}),
        ("https://db.invalid:1", {"token": TOKEN}),
        ("db.invalid:1", {"token": TOKEN, "ssl_context": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)}),
        ("db.invalid:1", {}),
    ],
)
def test_other_logins_are_accepted(target, options):
    assert bool(Client(target, **options).servers.metadata) == bool(options)


async def test_a_command_sends_its_token_in_clear_text_only_to_http(tmp_path):
    env = {"DENGINE_SM_TOKEN": TOKEN}
    settings = {"listen": f"0.0.0.0:{free_port()}", "root_token": TOKEN, "allow_insecure": True}
    async with served(tmp_path, **settings) as server:
        refused = await cli_async("put", "a", 1, "--target", server.address, env=env, code=3)
        await cli_async("put", "a", 1, "--target", f"http://{server.address}", env=env)

    assert f"allow clear text with http://{server.address}" in refused.stderr


def test_the_address_that_a_node_notes_for_its_own_host_allows_clear_text(tmp_path):
    with noting_address(tmp_path, "db.invalid:1", has_tls=False):
        assert '"http://db.invalid:1"' in (tmp_path / ".address").read_text()
