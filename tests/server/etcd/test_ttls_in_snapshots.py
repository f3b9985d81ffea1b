"""What expires on a node also expires on an etcd that was restored from the node's snapshot."""

from __future__ import annotations

import shutil
import subprocess

import pytest
from support.etcd import METHODS, run_etcd
from support.polling import until_async

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm._base.system.clock import ManualClock
from dengine_sm._rpc import Channel, RpcError
from dengine_sm._rpc.etcd import pb
from dengine_sm.config import NodeSection
from dengine_sm.kv import GrantLease, Put, RevokeLease, encode_command
from dengine_sm.server import NodeServer

pytestmark = pytest.mark.slow

TAKEN_ID = 1 << 62


async def ask(channel, request):
    path, method = METHODS[request.DESCRIPTOR.name]
    answer = await channel.call(path, request.SerializeToString())
    return getattr(pb, method.output_type.name).FromString(answer)


async def save(node, file):
    async with NodeServer(node) as server, Channel(server.address) as channel:  # noqa: SIM117
        async with channel.stream("/etcdserverpb.Maintenance/Snapshot") as call:
            await call.send(b"")
            call.end()
            pieces = [pb.SnapshotResponse.FromString(data).blob async for data in call]
    file.write_bytes(b"".join(pieces))


def restore(file, directory):
    program = shutil.which("etcdutl") or shutil.which("etcdctl")
    if program is None:
        pytest.skip("needs etcdutl or etcdctl; on Debian: apt-get install etcd-client")
    subprocess.run([program, "snapshot", "restore", file, "--data-dir", directory], check=True)


async def leases_by_key(channel):
    try:
        entries = (await ask(channel, pb.RangeRequest(key=b"\0", range_end=b"\0"))).kvs
    except RpcError:  # etcd is starting
        return {}
    return {entry.key: entry.lease for entry in entries}


async def test_each_key_keeps_its_time_to_live(tmp_path, monkeypatch):
    clock = ManualClock()
    config = NodeConfig(node=NodeSection(data_dir=tmp_path / "node"))
    commands = [
        GrantLease(ttl_ms=900_500, lease=TAKEN_ID),
        GrantLease(ttl_ms=900_000, lease=7),
        Put(b"leased", b"", lease=TAKEN_ID),
        Put(b"revoked meanwhile", b"", lease=7),
        Put(b"plain", b""),
        Put(b"long", b"", ttl_ms=700_000),
        Put(b"centuries", b"", ttl_ms=10**13),
        Put(b"short", b"", ttl_ms=100_300),
    ]

    async with NodeBuilder(config).clock(clock).build() as node:
        for command in commands:
            assert (await node.propose(encode_command(command))).succeeded
        clock.advance(100)

        async def leases_after_a_revocation():
            await node.propose(encode_command(RevokeLease(7)))
            return await leases()

        leases = node.leases
        monkeypatch.setattr(node, "leases", leases_after_a_revocation)
        await save(node, tmp_path / "store.db")

    restore(tmp_path / "store.db", tmp_path / "etcd")

    async def lasting_keys():
        found = await leases_by_key(channel)
        return found if found.keys() == {b"leased", b"plain", b"long", b"centuries"} else None

    with run_etcd(tmp_path / "etcd") as address:
        async with Channel(address) as channel:
            found = await until_async(lasting_keys)
            ttls_s = {
                key: (await ask(channel, pb.LeaseTimeToLiveRequest(ID=lease))).grantedTTL
                for key, lease in found.items()
                if lease
            }

    assert ttls_s == {b"leased": 901, b"long": 600, b"centuries": 9_000_000_000}
    assert found[b"leased"] == TAKEN_ID


async def test_no_lease_is_granted_that_a_snapshot_would_shorten(tmp_path):
    async with (
        NodeBuilder(NodeConfig(node=NodeSection(data_dir=tmp_path))).build() as node,
        NodeServer(node) as server,
        Channel(server.address) as channel,
    ):
        longest = await ask(channel, pb.LeaseGrantRequest(TTL=9_000_000_000))
        with pytest.raises(RpcError, match="too large lease TTL"):
            await ask(channel, pb.LeaseGrantRequest(TTL=9_000_000_001))

    assert longest.TTL == 9_000_000_000
