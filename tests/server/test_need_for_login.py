"""The data remembers that clients have to log in, and nobody is locked out by that."""

from __future__ import annotations

import asyncio
import re
import ssl
import subprocess
from contextlib import asynccontextmanager
from pathlib import Path

import attrs
import httpx
import pytest
import trustme
from support.applications import Inventory
from support.cli import cli, cli_async
from support.etcd import METHODS
from support.ports import free_port

from dengine_sm import ClientError, ConfigError, NodeBuilder, NodeConfig, connect
from dengine_sm._rpc.etcd import pb
from dengine_sm.client import Client
from dengine_sm.config import NodeSection, ServerSection
from dengine_sm.kv._users import ROOT, UNUSABLE_PASSWORD, User, Users, change_users, hash_token
from dengine_sm.server import NodeServer

PAGE = Path(__file__).parents[2] / "docs/server/http-and-tls.md"
TOKEN = "of the settings, and long enough"
AS_ROOT = {"DENGINE_SM_TOKEN": TOKEN}
LOCKED_OUT = r"nobody could do so with the role root; start the node with a \[server\] root_token"
NO_ROOT = r"nobody can do so with the role root; set \[server\] root_token"


def config_of(directory, **settings):
    return NodeConfig(NodeSection(data_dir=directory / "data"), server=ServerSection(**settings))


@asynccontextmanager
async def served(directory, machine="file", **settings):
    node = NodeBuilder(config_of(directory, **settings)).state_machine(machine).build()
    async with node, NodeServer(node) as server:
        yield server.address


async def user(address, *words, env=AS_ROOT, code=0):
    return await cli_async("user", *words, "--target", address, env=env, code=code)


async def lets_in(address, **login):
    async with Client(address, **login) as client:
        try:
            await client.status()
        except ClientError as exc:
            if exc.code != "UNAUTHENTICATED":
                raise
            return False
    return True


async def ask_etcd(address, request, **login):
    path, _ = METHODS[request.DESCRIPTOR.name]
    async with Client(address, **login) as client:
        await client.servers.call(path, request, pb.AuthDisableResponse)


@pytest.mark.parametrize("machine", ["file", pytest.param(Inventory, marks=pytest.mark.slow)])
async def test_a_start_without_the_root_token_is_refused_until_a_user_has_the_role(
    machine, tmp_path
):
    async with served(tmp_path, machine, root_token=TOKEN) as address:
        await user(address, "add", "shop", "--role", "read:")
    with pytest.raises(ConfigError, match=NO_ROOT):
        async with served(tmp_path, machine):
            pass

    async with served(tmp_path, machine, root_token=TOKEN) as address:
        await user(address, "add", "ann", "--role", "root")
        token = (await user(address, "token", "ann")).stdout.strip()

    async with served(tmp_path, machine) as address:
        assert not await lets_in(address)
        assert await lets_in(address, token=token)

        await ask_etcd(address, pb.AuthDisableRequest(), token=token)
        await user(address, "token", "shop", env={})
    async with served(tmp_path, machine) as address:
        assert await lets_in(address)


@pytest.mark.parametrize("env", [{}, AS_ROOT])
@pytest.mark.parametrize("role", ["read:", "root"])
async def test_a_first_user_who_would_lock_root_out_is_refused(role, env, tmp_path):
    async with served(tmp_path) as address:
        refused = await user(address, "add", "ann", "--role", role, env=env, code=None)

        assert refused.exit_code != 0
        assert "with a [server] root_token, and log in with that" in refused.stderr
        assert (await user(address, "list", env={})).stdout == ""


async def test_the_last_login_as_root_cannot_be_taken_away(tmp_path):
    admin = User("ann", (ROOT,), tokens=(hash_token("ann"),))
    as_ann = {"DENGINE_SM_TOKEN": "ann"}
    async with NodeBuilder(config_of(tmp_path)).build() as node, NodeServer(node) as server:
        await change_users(node.propose, lambda _: Users(True, {"ann": admin}))

        for words in (["remove", "ann"], ["add", "ann", "--role", "read:"]):
            refused = await user(server.address, *words, env=as_ann, code=5)
            assert "nobody could do so with the role root" in refused.stderr
        with pytest.raises(ClientError, match=LOCKED_OUT):
            await ask_etcd(server.address, pb.AuthUserDeleteRequest(name="ann"), token="ann")

        assert await lets_in(server.address, token="ann")


async def test_the_need_outlasts_the_last_user(tmp_path):
    async with served(tmp_path, root_token=TOKEN) as address:
        await user(address, "add", "shop")
        await user(address, "remove", "shop")

    with pytest.raises(ConfigError, match=NO_ROOT):
        async with served(tmp_path):
            pass


async def test_the_users_of_etcd_wait_for_auth_enable(tmp_path):
    async with served(tmp_path) as address:
        await ask_etcd(address, pb.AuthUserAddRequest(name="ann", options={"no_password": True}))
        refused = await user(address, "token", "ann", env={}, code=5)

        assert "nobody could do so with the role root" in refused.stderr
        assert await lets_in(address)


async def test_a_first_token_closes_the_data(tmp_path):
    async with served(tmp_path, root_token=TOKEN) as address:
        # This stores what `user add` of 0.14.0 does.
        added = pb.AuthUserAddRequest(name="shop", options={"no_password": True})
        await ask_etcd(address, added, token=TOKEN)
        await ask_etcd(address, pb.AuthDisableRequest(), token=TOKEN)  # has nothing to disable
        await user(address, "token", "shop")
        await user(address, "remove", "shop")

    with pytest.raises(ConfigError, match=NO_ROOT):
        async with served(tmp_path):
            pass


SHOP = User("shop", tokens=(hash_token("shop"),))


def test_only_auth_disable_stores_that_a_token_needs_no_login():
    assert Users.from_command(Users().with_user(SHOP).to_command()).is_enabled

    disabled = Users.from_command(Users(was_disabled=True).to_command())
    assert not Users.from_command(disabled.with_user(SHOP).to_command()).is_enabled


async def test_the_manual_ends_the_need_with_the_root_token_alone(tmp_path):
    [line] = re.findall(r"^curl .*/auth/disable .*", PAGE.read_text(), re.MULTILINE)
    (tmp_path / "root.token").write_text(TOKEN)
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.crt")
    own = tmp_path / "node.pem"
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(own)

    async with served(tmp_path, root_token=TOKEN, tls_cert=own, tls_key=own) as address:
        await user(address, "add", "shop", "--tls-ca", tmp_path / "ca.crt")
        script = line.replace("db1.example:9081", address) + " --noproxy '*'"
        await asyncio.to_thread(subprocess.run, script, shell=True, cwd=tmp_path, check=True)

    async with served(tmp_path) as address:
        assert await lets_in(address)


def test_an_imported_password_is_no_way_to_log_in():
    assert Users(True, {"root": User("root", (ROOT,), UNUSABLE_PASSWORD)}).lock_out_root()


async def test_certificates_name_their_users_on_every_protocol(tmp_path):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(ca := tmp_path / "ca.pem")
    for name in ("127.0.0.1", "admin", "shop"):
        issued = authority.issue_cert(name, common_name=name)
        issued.private_key_and_cert_chain_pem.write_to_path(tmp_path / name)
    own = tmp_path / "127.0.0.1"
    as_admin = "--tls-ca", ca, "--tls-cert", tmp_path / "admin"
    context = ssl.create_default_context(cafile=ca)
    context.load_cert_chain(tmp_path / "shop")

    async with served(tmp_path, tls_cert=own, tls_key=own, tls_client_ca=ca) as address:
        await user(address, "add", "admin", "--role", "root", *as_admin, env={})
        await user(address, "add", "shop", "--role", "read:a", *as_admin, env={})

    async with (
        served(tmp_path, tls_cert=own, tls_key=own, tls_client_ca=ca) as address,
        httpx.AsyncClient(base_url=f"https://{address}", verify=context, trust_env=False) as web,
    ):
        assert (await web.get("/status")).status_code == 200
        assert (await web.post("/v3/kv/range", json={"key": "YQ=="})).status_code == 200
        assert (await web.post("/v3/kv/range", json={"key": "Yg=="})).status_code == 403


@pytest.mark.slow
def test_only_a_network_port_is_refused(tmp_path):
    data = tmp_path / "data"
    with connect(Inventory, data).serve() as service:
        service.status()
        cli("user", "add", "shop", "--target", data, code=5)
    cli("user", "add", "shop", "--target", data, env={"DENGINE_SM__SERVER__ROOT_TOKEN": TOKEN})

    with connect(Inventory, data).serve():
        cli("user", "token", "shop", "--target", data)

    config = config_of(tmp_path, listen=f"127.0.0.1:{free_port()}")
    with pytest.raises(ConfigError, match=NO_ROOT), connect(Inventory, config).serve():
        pass

    config = attrs.evolve(config, server=attrs.evolve(config.server, root_token=TOKEN))
    with connect(Inventory, config).serve():
        assert cli(
            "user", "list", "--target", config.server.listen, env=AS_ROOT
        ).stdout.split() == ["shop"]
