"""TLS, users and roles, over real connections. The certificates are made as the how-to says."""

from __future__ import annotations

import asyncio
import re
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import tracemalloc
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import attrs
import cbor2
import pytest
import trustme
from google.protobuf.message_factory import GetMessageClass
from support.applications import Inventory, node_of, rows_of
from support.cli import cli, cli_async
from support.etcd import METHODS
from support.polling import until_async

from dengine_sm import (
    ClientError,
    ConfigError,
    Machine,
    Node,
    NodeBuilder,
    NodeConfig,
    command,
    query,
)
from dengine_sm._rpc import Channel, RpcError, Status
from dengine_sm._rpc.etcd import SERVICES, pb
from dengine_sm.application._containers.containers import length_in
from dengine_sm.application._containers.layout import SESSIONS
from dengine_sm.application._runtime.effects import Effect
from dengine_sm.client import Client
from dengine_sm.config import NodeSection, ServerSection
from dengine_sm.kv import (
    Compact,
    Compare,
    CompareAndSwap,
    Configure,
    Delete,
    GrantLease,
    InSession,
    KeepAlive,
    OpenSession,
    Put,
    Range,
    RevokeLease,
    SetUsers,
    Transaction,
    encode_command,
)
from dengine_sm.kv._users import (
    ROOT,
    WRITE,
    Permission,
    User,
    Users,
    change_users,
    check_password,
    hash_password,
    hash_token,
)
from dengine_sm.server import Access, NodeServer
from dengine_sm.server._server import _OWN_SERVICES

PAGE = Path(__file__).parents[2] / "docs/server/http-and-tls.md"
KV = "/d_engine.client.RaftClientService/"
OWN = "/dengine_sm.v1.NodeService/"
ETCD = "/etcdserverpb."
SHOP, PRICES = ({"request_put": {"key": key}} for key in (b"shop/1", b"prices/1"))
LEASED = {"request_put": {"key": b"shop/1", "lease": 7}}
HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with `ca`, `node` and `shop`, each as .crt and .key."""
    if shutil.which("openssl") is None:
        pytest.skip("openssl is not installed")
    directory = tmp_path_factory.mktemp("certificates")
    [commands] = re.findall(r"^```sh\n(openssl.*?)^```", PAGE.read_text(), re.S | re.M)
    _, node = commands.split("\n\n")
    for script in (commands, node.replace("node.", "shop.").replace("/CN=db1", "/CN=shop")):
        subprocess.run(["bash", "-ec", script], cwd=directory, check=True, capture_output=True)
    return directory


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    config = NodeConfig(node=NodeSection(data_dir=tmp_path / "node"))
    async with NodeBuilder(config).build() as node:
        yield node


TOKEN = "of the settings, and long enough"


def serve(node: Node, **settings: Any) -> NodeServer:
    return NodeServer(node, access=Access(ServerSection(**settings), node))


async def add(node: Node, *users: User) -> None:
    """Add users, or change them, with roles whose names say what they allow."""

    def change(present: Users) -> Users:
        for user in users:
            present = present.with_named_roles(user.roles).with_user(user)
        return present

    await change_users(node.propose, change)


async def add_all(node: Node) -> None:
    """Add users whose tokens are their names."""
    blind = Permission(WRITE, b"blind")
    await change_users(node.propose, lambda present: present.with_role("blind", [blind]))
    has = ("blind", "write:shop/", "read:prices/", "call:take")
    roles = {"admin": (ROOT,), "shop": has, "none": ()}
    await add(node, *(User(name, has, "", (hash_token(name),)) for name, has in roles.items()))


@pytest.fixture
async def address(node: Node) -> AsyncIterator[str]:
    await add_all(node)
    for one in (GrantLease(HOUR_MS, 7), Put(b"other", b"", lease=7)):
        await node.propose(encode_command(one))
    async with serve(node, root_token=TOKEN) as server:
        yield server.address


async def outcome(channel: Channel, path: str, request: Any, token: str | None) -> str:
    """Return the status of a call; of a stream, OK when its first answer comes."""
    login = {"authorization": f"Bearer {token}"} if token else {}
    try:
        async with channel.stream(path, 10, login) as call:
            await call.send(request.SerializeToString())
            call.end()
            await anext(call)
    except RpcError as exc:
        return exc.status.name
    return "OK"


CALLS: list[tuple[str, dict[str, Any], bool]] = [
    (KV + "HandleClientWrite", {"command": {"insert": {"key": b"shop/1"}}}, True),
    (KV + "HandleClientWrite", {"command": {"delete": {"key": b"prices/1"}}}, False),
    (KV + "HandleClientWrite", {"command": {"compare_and_swap": {"key": b"shop"}}}, False),
    (KV + "HandleClientWrite", {"command": {"insert": {"key": b"blind"}}}, True),
    (KV + "HandleClientWrite", {"command": {"compare_and_swap": {"key": b"blind"}}}, False),
    (KV + "HandleClientRead", {"keys": [b"shop/1", b"prices/1"]}, True),
    (KV + "HandleClientRead", {"keys": [b"shop/1", b"other"]}, False),
    (KV + "HandleClientScan", {"prefix": b"prices/1"}, True),
    (KV + "HandleClientScan", {"prefix": b"price"}, False),
    (KV + "Watch", {"key": b"other"}, False),
    (KV + "Watch", {"key": b"price", "prefix": True}, False),
    (OWN + "Get", {"keys": [b"prices/1"]}, True),
    (OWN + "Scan", {"prefix": b"shop/"}, True),
    (OWN + "Scan", {"prefix": b"", "start_after": b"shop/"}, False),
    (OWN + "TakeSnapshot", {}, False),
    (ETCD + "KV/Put", {"key": b"shop/1"}, True),
    (ETCD + "KV/Put", {"key": b"prices/1"}, False),
    (ETCD + "KV/Range", {"key": b"prices/", "range_end": b"prices0"}, True),
    (ETCD + "KV/Range", {"key": b"prices/1", "range_end": b"prices/9"}, True),
    (ETCD + "KV/Range", {"key": b"prices/", "range_end": b"prices1"}, False),
    (ETCD + "KV/Range", {"key": b"prices/", "range_end": b"\0"}, False),
    (ETCD + "KV/DeleteRange", {"key": b"shop/", "range_end": b"shop0"}, True),
    (ETCD + "KV/DeleteRange", {"key": b"prices/", "range_end": b"prices0"}, False),
    (ETCD + "KV/Txn", {"compare": [{"key": b"prices/1"}], "success": [SHOP]}, True),
    (ETCD + "KV/Txn", {"compare": [{"key": b"other"}]}, False),
    (ETCD + "KV/Txn", {"failure": [{"request_txn": {"success": [PRICES]}}]}, False),
    (ETCD + "KV/Txn", {"success": [LEASED]}, False),
    (ETCD + "KV/Compact", {"revision": 1}, False),
    (ETCD + "Lease/LeaseGrant", {"TTL": 9}, True),
    (ETCD + "Lease/LeaseLeases", {}, True),
    (ETCD + "Lease/LeaseKeepAlive", {"ID": 7}, False),
    (ETCD + "Lease/LeaseTimeToLive", {"ID": 7}, True),
    (ETCD + "Lease/LeaseTimeToLive", {"ID": 7, "keys": True}, False),
    (ETCD + "Maintenance/Status", {}, True),
    (ETCD + "Maintenance/HashKV", {}, False),
    ("/v3lockpb.Lock/Lock", {"name": b"shop"}, True),
    ("/v3lockpb.Lock/Lock", {"name": b"prices"}, False),
    ("/v3lockpb.Lock/Lock", {"name": b"shop", "lease": 7}, False),
    ("/v3electionpb.Election/Campaign", {"name": b"shop", "lease": 7}, False),
    ("/v3electionpb.Election/Proclaim", {"leader": {"key": b"shop/1", "lease": 7}}, False),
]
"""A method, the fields of its request, and whether the user `shop` may call it."""


async def test_roles_hold_for_keys_and_prefixes(node: Node, address: str) -> None:
    request_types = {
        f"/{service.full_name}/{one.name}": GetMessageClass(one.input_type)
        for service in (*_OWN_SERVICES, *SERVICES)
        for one in service.methods
    }

    async with Channel(address) as channel:
        for method, fields, is_allowed in CALLS:
            await node.propose(encode_command(Delete(b"shop/", b"shop0")))  # a lock waits for these
            observed = await outcome(channel, method, request_types[method](**fields), "shop")

            assert observed == ("OK" if is_allowed else "PERMISSION_DENIED"), (method, fields)


COMMANDS = [
    (encode_command(Put(b"shop/1", b"", 5)), None),
    (encode_command(InSession(1, 1, Delete(b"shop/1"))), None),
    (encode_command(OpenSession()), None),
    (encode_command(Put(b"other", b"")), "write:other"),
    (encode_command(Put(b"\xff", b"", 5)), r"write:\xff"),
    (encode_command(CompareAndSwap(b"prices/1", None, b"")), "write:prices/1"),
    (encode_command(InSession(1, 1, Put(b"other", b""))), "write:other"),
    (encode_command(Configure(1, 1, 1, 1)), "root"),
    (encode_command(Compact(1)), "root"),
    (encode_command(SetUsers()), "root"),
    (encode_command(GrantLease(1, 1)), None),
    (encode_command(RevokeLease(1)), None),
    (encode_command(RevokeLease(7)), "write:other"),
    # would keep the owner from revoking it
    (encode_command(Put(b"shop/1", b"", lease=7)), "write:other"),
    (encode_command(KeepAlive(7)), "write:other"),
    (encode_command(Delete(b"shop/", b"shop0")), None),
    (encode_command(Delete(b"shop/", b"shop1")), "write:shop/ to shop1"),
    (encode_command(Delete(b"shop/", b"\0")), "write:shop/ to the end"),
    (encode_command(Transaction((), (Put(b"shop/1", b""), Range(b"shop/1", b"shop/3")))), None),
    (encode_command(Transaction((), (), (Range(b"other"),))), "read:other"),
    (encode_command(Transaction((Compare(b"shop", "mod", "=", end=b"t"),))), "read:shop to t"),
    (encode_command(Transaction((), (Transaction((), (Put(b"a", b""),)),))), "write:a"),
    (b"of another machine", "root"),
    (bytes.fromhex("830164" + b"take".hex() + "80"), None),  # [1, "take", []]
    (cbor2.dumps([1, "take", [2**70, 2**70]], string_referencing=True), "root"),
    (
        cbor2.dumps([1, "take", [["twice"]] * 2], string_referencing=True, value_sharing=True),
        "root",
    ),
    (bytes.fromhex("850165" + b"takes".hex() + "800101"), "call:takes"),
    (bytes.fromhex("83646e6f6465616101"), "root"),  # ["node", "a", 1]: of the node itself
]
"""A command, and the role that the user `shop` lacks for it."""


async def test_roles_hold_for_each_command_of_a_request(address: str) -> None:
    allowed = encode_command(Put(b"shop/2", b""))

    async with Client(address, token="shop") as client:
        for sent, missing in COMMANDS:
            if missing is None:
                await client.apply([allowed, sent])
                continue
            with pytest.raises(ClientError) as refusal:
                await client.apply([allowed, sent])

            expected = f"PERMISSION_DENIED: user 'shop' has no role for {missing}"
            assert str(refusal.value).endswith(expected), sent
            assert refusal.value.outcome_known, sent


def with_endless_key(start):
    """Return a command that ends in a map, whose key has 2**60 items by shared values."""
    references = [b"\xd8\x1d" + cbor2.dumps(number) for number in range(60, 0, -1)]
    key = b"\xd8\x1c\x82" * 60 + b"\xd8\x1c\x80" + b"".join(references)
    return start + b"\xa1" + key + b"\x00"


@pytest.mark.parametrize(
    ("start", "missing"),
    [
        (b"\x83\x01\x43key", "root"),
        (b"\x83\x01\x65takes\x81", "root"),
        (b"\x82\x65close\x81", "root"),
    ],
)
async def test_rights_are_checked_without_expanding_a_command(address, start, missing):
    async with Client(address, token="shop") as client:
        with pytest.raises(ClientError, match=f"has no role for {missing}"):
            await client.apply([with_endless_key(start)])


async def test_rights_are_checked_without_copying_a_shared_string(address):
    shared = cbor2.dumps(b"\xff" * 32_000)
    big_numbers = b"\xc2\xd8\x19\x00" * 2000
    sent = b"\xd9\x01\x00\x99" + (2001).to_bytes(2) + shared + big_numbers

    async with Client(address, token="shop") as client:
        tracemalloc.start()
        try:
            with pytest.raises(ClientError, match="has no role for root"):
                await client.apply([sent])
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()

    assert peak_bytes < 16 << 20


class Stock(Machine):
    total: int = 0

    @command
    def take(self, count: int) -> int:
        self.total += count
        return self.total

    @command
    def take_all(self) -> None:
        self.total = 0

    @query
    def look(self) -> int:
        return self.total


async def test_roles_hold_for_commands_and_queries_of_an_application(
    tmp_path: Path,
) -> None:
    config = NodeConfig(node=NodeSection(data_dir=tmp_path / "node"))
    builder = NodeBuilder(config).state_machine(Stock)
    async with (
        builder.build() as node,
        serve(node, root_token=TOKEN) as server,
        Client(server.address, token="shop") as client,
    ):
        await add_all(node)
        assert await client.execute(Stock.take, 2) == 2
        assert await client.call("take", "1") == "3"
        for refused in (
            client.execute(Stock.take_all),
            client.call("take_all"),
            client.query(Stock.look),
        ):
            with pytest.raises(ClientError, match="PERMISSION_DENIED"):
                await refused


async def test_a_user_without_the_root_role_releases_sessions(tmp_path: Path) -> None:
    async with node_of(Stock, tmp_path) as node, serve(node, root_token=TOKEN) as server:
        await add_all(node)

        async with Client(server.address, token="shop") as client:
            await client.execute(Stock.take, 2)

        assert length_in(rows_of(node)[SESSIONS]) == 0


async def test_not_even_root_can_send_an_effect(tmp_path: Path) -> None:
    async with (
        node_of(Stock, tmp_path) as node,
        serve(node, root_token=TOKEN) as server,
        Client(server.address, token=TOKEN) as client,
    ):
        with pytest.raises(ClientError, match="only nodes write this kind of entry"):
            await client.apply([*Effect(b"", b"id", {}, b"").entries("")])


@pytest.mark.slow
async def test_a_password_logs_in_until_it_changes(node: Node, address: str) -> None:
    ann = User("ann", (ROOT,), hash_password("pässword:1"))
    await add(node, ann)
    async with (
        Client(address, user=("ann", "pässword:1")) as client,
        Client(address, user=("ann", "wrong")) as wrong,
        Client(address, user=("shop", "")) as without,
    ):
        await asyncio.gather(*(client.get(b"%d" % i) for i in range(10)))
        for other in (wrong, without):
            with pytest.raises(ClientError, match="wrong name or password"):
                await other.get(b"a")

        await add(node, attrs.evolve(ann, password=hash_password("wrong")))
        with pytest.raises(ClientError, match="UNAUTHENTICATED"):
            await client.get(b"a")
        await wrong.get(b"a")


@pytest.mark.slow
async def test_a_client_of_etcd_logs_in_with_a_password(
    node: Node, address: str, caplog: pytest.LogCaptureFixture
) -> None:
    await add(node, User("ann", ("read:a",), hash_password("pässword:1")))
    async with Channel(address) as channel:

        async def log_in(password: str) -> str:
            request = pb.AuthenticateRequest(name="ann", password=password)
            path = ETCD + "Auth/Authenticate"
            answer = await channel.call(path, request.SerializeToString())
            token: str = pb.AuthenticateResponse.FromString(answer).token
            return token

        async def look(token: str, key: bytes) -> None:
            request = pb.RangeRequest(key=key).SerializeToString()
            await channel.call(ETCD + "KV/Range", request, metadata={"token": token})

        token = await log_in("pässword:1")
        assert token == await log_in("pässword:1")
        assert token.startswith("Bearer ")  # others may see it, but not the password
        await look(token, b"a")
        with pytest.raises(RpcError, match=r"^PERMISSION_DENIED: etcdserver: permission denied$"):
            await look(token, b"b")
        with pytest.raises(RpcError, match=r"^UNAUTHENTICATED: etcdserver: invalid auth token$"):
            await look("other", b"a")
        with pytest.raises(RpcError, match=r"^INVALID_ARGUMENT: etcdserver: authentication failed"):
            await log_in("wrong")
    assert "127.0.0.1: wrong name or password for 'ann'" in caplog.text


@pytest.mark.slow
async def test_a_watch_ends_with_the_right_to_it(node: Node, address: str) -> None:
    async with Client(address, token="shop") as client, asyncio.timeout(30):
        changes = client.watch(b"shop/1", start_revision=1)
        await node.propose(encode_command(Put(b"shop/1", b"before")))
        assert (await anext(changes)).entry.value == b"before"

        await add(node, User("shop", ("write:",), "", (hash_token("shop"),)))
        await node.propose(encode_command(Put(b"shop/1", b"between")))
        assert (await anext(changes)).entry.value == b"between"

        await change_users(node.propose, lambda present: present.without_user("shop"))
        await node.propose(encode_command(Put(b"shop/1", b"secret")))
        with pytest.raises(ClientError, match="invalid auth token"):
            await anext(changes)


async def test_a_lock_is_not_given_to_a_user_who_lost_the_right_to_it(
    node: Node, address: str
) -> None:
    path, name = "/v3lockpb.Lock/Lock", pb.LockRequest(name=b"shop")
    async with Channel(address) as channel, asyncio.timeout(30):
        assert await outcome(channel, path, name, TOKEN) == "OK"
        (held,) = (await node.scan(b"shop/")).entries
        waiting = asyncio.create_task(outcome(channel, path, name, "shop"))

        async def is_queued() -> bool:
            return len((await node.scan(b"shop/")).entries) >= 2

        await until_async(is_queued)

        await add(node, User("shop", ("read:",), "", (hash_token("shop"),)))
        await node.propose(encode_command(Delete(held[0])))

        assert await waiting == "PERMISSION_DENIED"
        assert await outcome(channel, path, name, TOKEN) == "OK"


@pytest.mark.slow
async def test_etcds_users_and_roles_decide_once_they_are_enabled(node: Node) -> None:
    async with NodeServer(node) as server, Channel(server.address) as channel:
        token = ""

        async def ask(request: Any) -> Any:
            path, method = METHODS[request.DESCRIPTOR.name]
            login = {"token": token} if token else {}
            answer = await channel.call(path, request.SerializeToString(), metadata=login)
            return GetMessageClass(method.output_type).FromString(answer)

        async def log_in(name: str) -> str:
            new: str = (await ask(pb.AuthenticateRequest(name=name, password="secret"))).token
            return new

        with pytest.raises(RpcError, match="root user does not exist"):
            await ask(pb.AuthEnableRequest())
        for name in ("root", "ann"):
            await ask(pb.AuthUserAddRequest(name=name, password="secret"))
        await ask(pb.AuthUserGrantRoleRequest(user="root", role="root"))
        await ask(pb.AuthRoleAddRequest(name="reader"))
        for kind, key, end in (("READ", b"a", b"c"), ("READ", b"c", b"e"), ("WRITE", b"w", b"")):
            one = pb.Permission(permType=kind, key=key, range_end=end)
            await ask(pb.AuthRoleGrantPermissionRequest(name="reader", perm=one))
        await ask(pb.AuthUserGrantRoleRequest(user="ann", role="reader"))
        await ask(pb.LeaseGrantRequest(ID=7, TTL=5000))
        await ask(pb.PutRequest(key=b"b", value=b"before", lease=7))
        await ask(pb.AuthEnableRequest())

        with pytest.raises(RpcError, match="user name is empty"):
            await ask(pb.RangeRequest(key=b"b"))
        token = await log_in("ann")
        assert (await ask(pb.RangeRequest(key=b"b", range_end=b"d"))).count == 1
        await ask(pb.PutRequest(key=b"w"))
        for refused in (
            pb.PutRequest(key=b"b"),
            pb.PutRequest(key=b"w", lease=7),  # would keep the owner from revoking it
            pb.PutRequest(key=b"w", prev_kv=True),
            pb.LeaseRevokeRequest(ID=7),
            pb.RangeRequest(key=b"b", range_end=b"f"),
            pb.AuthDisableRequest(),
        ):
            with pytest.raises(RpcError, match="permission denied"):
                await ask(refused)

        async with channel.stream(ETCD + "Watch/Watch", metadata={"token": token}) as call:
            for key in (b"z", b"b"):
                create = pb.WatchRequest(create_request={"key": key})
                await call.send(create.SerializeToString())
            answers = [pb.WatchResponse.FromString(await anext(aiter(call))) for _ in range(2)]
        assert [answer.canceled for answer in answers] == [True, False]

        token = await log_in("root")
        await ask(pb.AuthDisableRequest())
        token = ""
        assert (await ask(pb.RangeRequest(key=b"b"))).kvs[0].value == b"before"


async def test_users_that_cannot_be_read_let_nobody_in_but_root(node: Node) -> None:
    await add_all(node)
    await node.propose(encode_command(SetUsers(3, b"nonsense")))

    async with serve(node, root_token=TOKEN) as server:
        async with Client(server.address, token="admin") as client:
            with pytest.raises(ClientError, match="unknown token"):
                await client.get(b"a")
        async with Client(server.address, token=TOKEN) as client:
            assert await client.get(b"a") is None
    await add_all(node)  # mends it


@pytest.mark.slow
async def test_many_users_log_in_together_and_may_list_alarms(node: Node, address: str) -> None:
    password = hash_password("pw")
    users = [User(f"user{number}", (), password) for number in range(6)]
    await add(node, *users)

    async def use(name: str) -> Status:
        login = pb.AuthenticateRequest(name=name, password="pw").SerializeToString()
        raising = pb.AlarmRequest(action="ACTIVATE", alarm="NOSPACE").SerializeToString()
        async with Channel(address) as channel:
            answer = await channel.call(f"{ETCD}Auth/Authenticate", login)
            token = {"token": pb.AuthenticateResponse.FromString(answer).token}
            await channel.call(f"{ETCD}Maintenance/Alarm", b"", metadata=token)
            with pytest.raises(RpcError) as refusal:
                await channel.call(f"{ETCD}Maintenance/Alarm", raising, metadata=token)
        return refusal.value.status

    observed = await asyncio.gather(*(use(user.name) for user in users))

    assert observed == [Status.PERMISSION_DENIED] * 6


@pytest.fixture
def short_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dengine_sm.server._access._CHECKS_OF_HOST", 4)


@pytest.mark.slow
@pytest.mark.usefixtures("short_queue")
async def test_guesses_do_not_keep_others_waiting(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    go_on = threading.Event()

    def check_later(password: str, stored: str) -> str | None:
        go_on.wait()
        return check_password(password, stored)

    async def guess(number: int) -> str:
        with pytest.raises(ClientError) as refusal:
            async with Client(address, user=("shop", str(number)), timeout_s=60) as client:
                await client.get(b"shop/1")
        return refusal.value.code

    monkeypatch.setattr("dengine_sm.server._access.check_password", check_later)
    guesses = [asyncio.create_task(guess(number)) for number in range(100)]
    try:
        await until_async(lambda: sum(task.done() for task in guesses) >= 96)
        async with Client(address, token="shop") as client:
            await client.put(b"shop/1", b"")
        under_way = sum(not task.done() for task in guesses)
    finally:
        go_on.set()
    observed = Counter(await asyncio.gather(*guesses))

    assert under_way == 4
    assert observed == {"RESOURCE_EXHAUSTED": 96, "UNAUTHENTICATED": 4}


@pytest.mark.slow
@pytest.mark.usefixtures("short_queue")
async def test_guesses_from_one_address_leave_others_their_turn(address: str) -> None:
    async def guess(number: int, host: str) -> int:
        reader, writer = await asyncio.open_connection(*address.split(":"), local_addr=(host, 0))
        body = f'{{"name": "shop", "password": "{number}"}}'
        head = f"host: localhost\r\ncontent-length: {len(body)}"
        writer.write(f"POST /v3/auth/authenticate HTTP/1.1\r\n{head}\r\n\r\n{body}".encode())
        line = await reader.readline()
        writer.close()
        return int(line.split()[1])

    one = [guess(number, "127.0.0.1") for number in range(8)]
    others = [guess(number, f"127.0.0.{number}") for number in range(2, 6)]
    observed = await asyncio.gather(*one, *others)

    assert 429 in observed[:8]
    assert observed[8:] == [400] * 4  # checked, and wrong


async def test_pages_ask_for_a_login(address: str) -> None:
    def get(path: str, **headers: str) -> tuple[int, str | None]:
        try:
            with urlopen(Request(f"http://{address}{path}", headers=headers)) as response:
                return response.status, None
        except HTTPError as refusal:
            with refusal:  # Python 3.14 warns if it is not closed
                return refusal.code, refusal.headers["www-authenticate"]

    asks = 'Basic realm="dengine-sm", charset="UTF-8"'
    none = {"authorization": "bearer none"}

    assert await asyncio.to_thread(get, "/livez") == (200, None)
    assert await asyncio.to_thread(get, "/readyz") == (200, None)
    for path in ("/", "/status", "/metrics", "/livez/../metrics", "/nothing"):
        assert await asyncio.to_thread(get, path) == (401, asks)
    for path in ("/", "/status", "/metrics"):
        assert await asyncio.to_thread(get, path, **none) == (200, None)


def tls(certificates: Path, own: str = "") -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=certificates / "ca.crt")
    if own:
        context.load_cert_chain(certificates / f"{own}.crt", certificates / f"{own}.key")
    return context


def settings_of(certificates: Path) -> dict[str, str]:
    names = {"tls_cert": "node.crt", "tls_key": "node.key"}
    return {setting: str(certificates / name) for setting, name in names.items()}


async def test_a_certificate_names_its_user(node: Node, certificates: Path) -> None:
    settings = settings_of(certificates) | {"tls_client_ca": str(certificates / "ca.crt")}
    context = tls(certificates, "shop")
    await add_all(node)
    async with serve(node, root_token=TOKEN, **settings) as server:
        async with Client(server.address, ssl_context=context) as client:
            await client.put(b"shop/1", b"v")
            with pytest.raises(ClientError, match="user 'shop' has no role for read:other"):
                await client.get(b"other")
        async with Client(server.address, ssl_context=context, token="none") as client:
            with pytest.raises(ClientError, match="user 'none' has no role"):
                await client.get(b"shop/1")
        async with Client(server.address, ssl_context=tls(certificates, "node")) as client:
            with pytest.raises(ClientError, match="UNAUTHENTICATED"):
                await client.get(b"shop/1")
        async with Client(server.address, ssl_context=tls(certificates), token="admin") as client:
            with pytest.raises(ClientError, match="does the server accept your certificate"):
                await client.get(b"shop/1")

    async with (
        serve(node, **settings) as server,
        Client(server.address, ssl_context=context) as client,
    ):
        assert await client.get(b"shop/1") == b"v"


async def test_a_certificate_names_who_dumps(tmp_path: Path, certificates: Path) -> None:
    settings = settings_of(certificates) | {"tls_client_ca": str(certificates / "ca.crt")}
    files = {"ca": "ca.crt", "cert": "shop.crt", "key": "shop.key"}
    options = [f"--tls-{name}={certificates / file}" for name, file in files.items()]
    codes = []
    async with (
        node_of(Inventory, tmp_path) as node,
        serve(node, root_token=TOKEN, **settings) as server,
    ):
        for role in ("call:", ROOT):
            await add(node, User("shop", (role,)))
            words = ["dump", "--target", server.address, *options]
            codes.append((await cli_async(*words, code=None)).exit_code)

    assert codes == [5, 0]


@pytest.mark.slow
async def test_a_renewed_certificate_is_used_without_a_restart(
    node: Node, certificates: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def certificate() -> str:
        host, port = server.address.split(":")
        return ssl.get_server_certificate((host, int(port)))

    caplog.set_level("INFO", "dengine_sm.server")
    for name in ("node", "shop"):
        for end in ("crt", "key"):
            shutil.copy(certificates / f"{name}.{end}", tmp_path)
    async with serve(node, **settings_of(tmp_path)) as server:
        before = await asyncio.to_thread(certificate)

        (tmp_path / "shop.crt").replace(tmp_path / "node.crt")
        await until_async(lambda: "stays in force" in caplog.text)  # the key is still the old one
        assert await asyncio.to_thread(certificate) == before

        (tmp_path / "shop.key").replace(tmp_path / "node.key")
        await until_async(lambda: "is read again" in caplog.text)
        assert await asyncio.to_thread(certificate) != before


async def test_a_replaced_authority_for_clients_is_used_without_a_restart(
    node, certificates, tmp_path, caplog, monkeypatch
):
    async def get(context):
        async with Client(server.address, ssl_context=context) as client:
            return await client.get(b"key")

    monkeypatch.setattr("dengine_sm.server._access._REFRESH_S", 0.01)
    caplog.set_level("INFO", "dengine_sm.server")
    shutil.copy(certificates / "ca.crt", ca := tmp_path / "clients.crt")
    (authority := trustme.CA()).issue_cert("shop").configure_cert(renewed := tls(certificates))
    async with serve(node, **settings_of(certificates), tls_client_ca=str(ca)) as server:
        assert await get(tls(certificates, "shop")) is None

        authority.cert_pem.write_to_path(ca)
        await until_async(lambda: "is read again" in caplog.text)

        assert await get(renewed) is None
        with pytest.raises(ClientError, match="does the server accept your certificate"):
            await get(tls(certificates, "shop"))


def test_certificates_that_cannot_be_used_are_named(node: Node, certificates: Path) -> None:
    with pytest.raises(ConfigError, match=r"server: cannot use tls_cert '.*node.crt', tls_key 'x'"):
        serve(node, **settings_of(certificates) | {"tls_key": "x"})


def test_a_client_command_refuses_an_encrypted_key(certificates: Path, tmp_path: Path) -> None:
    key = tmp_path / "encrypted.key"
    encrypt = "openssl", "pkey", "-aes128", "-passout", "pass:word"
    subprocess.run([*encrypt, "-in", certificates / "shop.key", "-out", key], check=True)
    files = {"ca": certificates / "ca.crt", "cert": certificates / "shop.crt", "key": key}
    options = [f"--tls-{name}={file}" for name, file in files.items()]

    result = cli("status", "--target", tmp_path, *options, code=3)

    assert "encrypted.key: the key is encrypted" in result.output


@pytest.mark.slow
def test_the_commands_of_the_how_to_work(tmp_path: Path, certificates: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    section = PAGE.read_text().partition("## Serve other hosts")[2]
    text = section.replace("9081", port).replace("db1.example:", "localhost:")
    [settings] = re.findall(r"^```toml\n(.*?)^```", text, re.S | re.M)
    _, run, users, use, _ = re.findall(r"^```sh\n(.*?)^```", text, re.S | re.M)
    for file in certificates.iterdir():
        shutil.copy(file, tmp_path)
    (tmp_path / "node.toml").write_text(settings)
    prepare, run = run.splitlines()
    *users, token = users.splitlines()
    use = use.replace("TOKEN=...", f"TOKEN=$({token})")
    script = f"""
        PATH={Path(sys.executable).parent}:$PATH
        {prepare}
        coproc {run}
        read -ru "${{COPROC[0]}}" ready; echo "$ready"
        {"; ".join(users)}
        {use}
        dengine-sm get shop/chair
        dengine-sm get other || true
        kill $COPROC_PID
    """

    shown = subprocess.run(
        ["bash", "-ec", script], cwd=tmp_path, capture_output=True, text=True, check=False
    )

    assert shown.returncode == 0, shown.stderr
    assert shown.stdout.splitlines()[-1] == "3"
    assert "user 'shop' has no role for read:other" in shown.stderr


async def test_sites_in_a_browser_are_refused(node: Node) -> None:
    async def status(path: str, **headers: str) -> int:
        lines = "".join(f"{name}: {text}\r\n" for name, text in headers.items())
        reader, writer = await asyncio.open_connection(*server.address.split(":"))
        writer.write(f"GET {path} HTTP/1.1\r\n{lines}\r\n".encode())
        line = await reader.readline()
        writer.close()
        return int(line.split()[1])

    async with NodeServer(node, advertise="db.example:9081") as server:
        known = ["127.0.0.1:9081", "localhost:9081", "localhost", "[::1]:9081", "db.example:9081"]
        assert [await status("/status", host=host) for host in known] == [200] * 5
        assert await status("/status", host="rebound.example:9081") == 403
        assert await status("/livez", host="probe.example") == 200
        assert await status("/status", host="localhost:1", origin="http://localhost:1") == 200
        assert await status("/v3/kv/put", host="localhost", origin="https://evil.example") == 403
