"""Users, roles and what they may do are as on a real etcd; see test_etcd_equal.py."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import attrs
import pytest
from google.protobuf.message_factory import GetMessageClass
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from support.effort import EFFORT
from support.etcd import METHODS, run_etcd

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm._rpc import Channel, RpcError
from dengine_sm._rpc.etcd import pb
from dengine_sm.config import NodeSection
from dengine_sm.server import NodeServer

EXAMPLES = 3 * EFFORT
"""Fewer than for other operations: passwords take time."""
LEASE = 7

users = st.sampled_from(["ann", "ann", "bob", "root", ""])
roles = st.sampled_from(["reader", "reader", "writer", "root", ""])
ranges = st.sampled_from([(b"a", b""), (b"b", b"d"), (b"c", b"\0"), (b"aa", b"b"), (b"d", b"e")])
odd_ranges = st.one_of(ranges, ranges, st.sampled_from([(b"", b"b"), (b"e", b"d")]))
keys = st.sampled_from([b"a", b"aa", b"b", b"c", b"d", b"e"])
ends = st.sampled_from([b"", b"", b"b", b"d", b"e", b"\0"])
flags = st.booleans()


def permission(one: tuple[bytes, bytes], kind: int) -> Any:
    return pb.Permission(permType=kind, key=one[0], range_end=one[1])


reads = st.builds(pb.RangeRequest, key=keys, range_end=ends, serializable=flags)
puts = st.builds(
    pb.PutRequest,
    key=keys,
    value=st.just(b"1"),
    lease=st.sampled_from([0, 0, 0, LEASE]),
    prev_kv=flags,
)
deletes = st.builds(pb.DeleteRangeRequest, key=keys, range_end=ends, prev_kv=flags)
operations = st.one_of(
    st.builds(pb.RequestOp, request_range=reads),
    st.builds(pb.RequestOp, request_put=puts),
    st.builds(pb.RequestOp, request_delete_range=deletes),
)
transactions = st.builds(
    pb.TxnRequest,
    compare=st.lists(st.builds(pb.Compare, key=keys, range_end=ends), max_size=1),
    success=st.lists(operations, min_size=1, max_size=2),
    failure=st.lists(operations, max_size=1),
)
watches = st.builds(
    lambda key, end: pb.WatchRequest(create_request={"key": key, "range_end": end}),
    keys,
    st.sampled_from([b"", b"d"]),  # etcd takes a watch without an end for one of a single key
)
changes = st.one_of(
    st.builds(pb.AuthUserAddRequest, name=users, password=st.just("new")),
    st.builds(pb.AuthUserAddRequest, name=st.just("bob"), options=st.just({"no_password": True})),
    st.builds(pb.AuthUserDeleteRequest, name=users),
    st.builds(
        pb.AuthUserChangePasswordRequest,
        name=st.sampled_from(["ann", "bob"]),
        password=st.sampled_from(["new", "newer"]),
    ),
    st.builds(pb.AuthUserGrantRoleRequest, user=users, role=roles),
    st.builds(pb.AuthUserRevokeRoleRequest, name=users, role=roles),
    st.builds(pb.AuthRoleAddRequest, name=roles),
    st.builds(pb.AuthRoleDeleteRequest, role=roles),
    *[
        st.builds(
            pb.AuthRoleGrantPermissionRequest,
            name=roles,
            perm=st.builds(permission, odd_ranges, st.integers(0, 2)),
        )
    ]
    * 3,
    st.builds(
        lambda role, one: pb.AuthRoleRevokePermissionRequest(
            role=role, key=one[0], range_end=one[1]
        ),
        roles,
        ranges,
    ),
    st.sampled_from([pb.AuthEnableRequest(), pb.AuthDisableRequest()]),
)
questions = st.one_of(
    st.builds(pb.AuthUserGetRequest, name=st.sampled_from(["ann", "bob", "root"])),
    st.builds(pb.AuthRoleGetRequest, role=roles),
    st.sampled_from([pb.AuthUserListRequest(), pb.AuthRoleListRequest(), pb.AuthStatusRequest()]),
)
leases = st.sampled_from(
    [
        pb.LeaseGrantRequest(ID=LEASE, TTL=5000),
        pb.LeaseRevokeRequest(ID=LEASE),
        pb.LeaseTimeToLiveRequest(ID=LEASE, keys=True),
    ]
)
logins = st.builds(
    pb.AuthenticateRequest,
    name=st.sampled_from(["ann", "ann", "bob", "root"]),
    password=st.sampled_from(["new", "new", "newer"]),
)
steps = st.one_of(
    st.tuples(st.sampled_from(["root", "root", "root", "ann", ""]), changes),
    st.tuples(st.sampled_from(["root", "ann", "ann", "bob", ""]), st.one_of(questions, logins)),
    *[
        st.tuples(
            st.sampled_from(["ann", "ann", "bob", "", "wrong"]),
            st.one_of(reads, puts, deletes, transactions, watches),
        )
    ]
    * 3,
    # etcd lets everybody grant leases, also without login.
    st.tuples(st.sampled_from(["ann", "bob", "root"]), leases),
)

BEGINNING = [
    pb.AuthUserAddRequest(name="root", password="new"),
    pb.AuthUserAddRequest(name="ann", password="new"),
    pb.AuthRoleAddRequest(name="reader"),
    pb.AuthRoleGrantPermissionRequest(name="reader", perm=permission((b"b", b"d"), 0)),
    pb.AuthUserGrantRoleRequest(user="root", role="root"),
    pb.AuthUserGrantRoleRequest(user="ann", role="reader"),
    pb.LeaseGrantRequest(ID=LEASE, TTL=5000),
    pb.PutRequest(key=b"b", lease=LEASE),
    pb.AuthEnableRequest(),
    pb.AuthenticateRequest(name="root", password="new"),
    pb.AuthenticateRequest(name="ann", password="new"),
]


@attrs.define
class Store:
    """A server, and the tokens that it gave."""

    channel: Channel
    tokens: dict[str, str] = attrs.field(factory=dict)

    async def ask(self, user: str, request: Any) -> Any:
        """Return the answer, or the status and text of an error."""
        path, method = METHODS[request.DESCRIPTOR.name]
        token = self.tokens.get(user, user)
        login = {"token": token} if token else {}
        if isinstance(request, pb.WatchRequest):
            return await self.watch(request, path, login)
        try:
            data = await self.channel.call(path, request.SerializeToString(), metadata=login)
        except RpcError as exc:
            if "authentication failed" in exc.message:
                return "authentication failed"  # etcd tells who has no password
            return exc.status.name, exc.message
        answer = GetMessageClass(method.output_type).FromString(data)
        revision = answer.header.revision
        answer.ClearField("header")
        if isinstance(answer, pb.AuthenticateResponse):
            self.tokens[request.name] = answer.token
            return "a token"
        if isinstance(answer, pb.AuthStatusResponse):
            answer.authRevision = 0
        if isinstance(answer, pb.LeaseTimeToLiveResponse):
            answer.TTL = 0  # time passes
        if isinstance(request, pb.AuthDisableRequest):
            self.tokens.clear()
        if isinstance(request, pb.AuthUserDeleteRequest | pb.AuthUserChangePasswordRequest):
            self.tokens.pop(request.name, None)  # ours is valid again if the password is
        return revision, answer

    async def watch(self, request: Any, path: str, login: dict[str, str]) -> Any:
        """Return the first answer to a watch; one that is refused does not end the stream."""
        async with self.channel.stream(path, timeout=20, metadata=login) as call:
            answers = []
            for _ in range(2):
                await call.send(request.SerializeToString())
                answer = pb.WatchResponse.FromString(await anext(aiter(call)))
                answers.append((answer.created, answer.canceled, answer.cancel_reason))
            return answers

    async def begin(self) -> None:
        """Remove all users, roles and keys."""
        await self.ask("", pb.AuthenticateRequest(name="root", password="new"))
        await self.ask("root", pb.AuthDisableRequest())
        for name in ("ann", "bob", "root"):
            await self.ask("", pb.AuthUserDeleteRequest(name=name))
        for name in ("reader", "writer", "root"):
            await self.ask("", pb.AuthRoleDeleteRequest(role=name))
        await self.ask("", pb.LeaseRevokeRequest(ID=LEASE))
        await self.ask("", pb.DeleteRangeRequest(key=b"\0", range_end=b"\0"))


@pytest.fixture
def stores(tmp_path: Path) -> Iterator[tuple[asyncio.Runner, Store, Store]]:
    with run_etcd(tmp_path / "etcd") as etcd, asyncio.Runner() as runner:
        node = NodeBuilder(NodeConfig(node=NodeSection(data_dir=tmp_path / "node"))).build()
        runner.run(node.start())
        server = NodeServer(node)
        runner.run(server.start())
        real, ours = (Store(Channel(address)) for address in (etcd, server.address))
        while runner.run(real.ask("", pb.RangeRequest(key=b"a")))[0] != 1:
            pass
        yield runner, real, ours
        for store in (real, ours):
            runner.run(store.channel.close())
        runner.run(server.stop())
        runner.run(node.stop())


@pytest.mark.slow
@pytest.mark.timeout(0)
def test_users_and_roles_are_those_of_etcd(stores: tuple[asyncio.Runner, Store, Store]) -> None:
    runner, real, ours = stores
    if runner.run(real.ask("", pb.StatusRequest()))[1].version < "3.6":
        pytest.skip("needs etcd 3.6: older ones check tokens and ranges differently")

    async def compare(sequence: list[tuple[str, Any]]) -> None:
        await asyncio.gather(real.begin(), ours.begin())
        for user, request in [*(("", one) for one in BEGINNING), *sequence]:
            expected, observed = await asyncio.gather(
                real.ask(user, request), ours.ask(user, request)
            )
            is_status = isinstance(expected[-1], pb.AuthStatusResponse)
            is_refused = re.search("permission denied|auth token|name is empty", str(observed))
            if is_status and expected[-1].enabled and is_refused:
                continue  # only root may ask us; etcd 3.7 answers anyone
            if "duplicate key" in str(expected) and re.search("token|name is empty", str(observed)):
                continue  # we check the login before the request
            assert observed == expected, (user, request)

    @settings(
        max_examples=EXAMPLES,
        deadline=None,
        suppress_health_check=list(HealthCheck),
        database=None,
        phases=[Phase.generate],
    )
    @given(st.lists(steps, min_size=20, max_size=40))
    def check(sequence: list[tuple[str, Any]]) -> None:
        runner.run(compare(sequence))

    check()
