"""When a keeper defragments its member."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import attrs
import pytest
from dengine_sm_etcd._endpoint import send
from dengine_sm_etcd._peers import quota, rules, shrinking
from dengine_sm_etcd._peers.care import Care
from dengine_sm_etcd._peers.cluster import Cluster
from dengine_sm_etcd._peers.health import Health
from dengine_sm_etcd._peers.program import program_at, program_path
from dengine_sm_etcd._peers.rules import FileView, Member
from dengine_sm_etcd._releases import defragments_safely
from etcd_machinery import members
from peers_shop import cluster_of, selling
from support.polling import until_async

from dengine_sm._rpc import Channel, RpcError, Status
from dengine_sm._rpc.etcd import pb

pytestmark = pytest.mark.newer_etcd

MIB = 1 << 20
MOSTLY_FREE = FileView(
    etcd_version="3.5.23", size_bytes=80 * MIB, in_use_bytes=32 * MIB, free_disk_bytes=1024 * MIB
)


@pytest.mark.parametrize("version", ["3.4.38", "3.5.23", "3.6.5", "3.7.0"])
def test_a_file_of_mostly_free_pages_is_shrunk(version):
    assert rules.should_shrink(attrs.evolve(MOSTLY_FREE, etcd_version=version))


@pytest.mark.parametrize(
    "change",
    [
        {"etcd_version": "3.4.37"},
        {"etcd_version": "3.5.22"},
        {"etcd_version": "3.6.4"},
        {"in_use_bytes": 40 * MIB},
        {"size_bytes": 16 * MIB, "in_use_bytes": MIB},
        {"free_disk_bytes": 100 * MIB},
    ],
    ids=str,
)
def test_a_file_is_left_alone_if_that_is_unsafe_or_gains_little(change):
    assert not rules.should_shrink(attrs.evolve(MOSTLY_FREE, **change))


@pytest.mark.parametrize(
    ("listed", "present", "voting", "is_healthy"),
    [
        ("abc", "abc", "abc", True),
        ("abc", "abc", "ab", False),
        ("abc", "ab", "ab", False),
        ("abc", "abcd", "abcd", False),
    ],
)
def test_all_listed_hosts_and_no_others_must_vote(listed, present, voting, is_healthy):
    known = {host: Member(ord(host), is_learner=False) for host in present}

    assert rules.are_all_healthy(tuple(listed), known, [*voting]) == is_healthy


def test_a_long_defragmentation_is_repeated_more_rarely():
    assert [rules.shrink_wait_s(took_s) for took_s in (0.1, 9)] == [60, 900]


class PlainCluster(Cluster):
    """The calls of a keeper, to members without TLS, which claim a release with all fixes."""

    def __init__(self, etcd):
        self.hosts = tuple(f"127.0.0.1:{port}" for port in etcd.ports)
        self._names = dict(zip(etcd.names, self.hosts, strict=True))
        self._channels = {host: Channel(host) for host in self.hosts}
        self.defragmented = []
        self.may_defragment = asyncio.Event()
        self.may_defragment.set()

    async def call(self, host, request, timeout_s=None):
        if isinstance(request, pb.DefragmentRequest):
            self.defragmented.append(host)
            await self.may_defragment.wait()

        response = await send(self._channels[host], request, {}, 30)
        if isinstance(request, pb.StatusRequest):
            response.version = "3.7.0"
        return response

    async def members(self, via):
        listed = (await self.call(via, pb.MemberListRequest())).members
        return {self._names[member.name]: Member(member.ID, False) for member in listed}

    def options_of(self, host, quota_bytes=2048 * MIB):
        return SimpleNamespace(hosts=self.hosts, me=host, quota_bytes=quota_bytes)


async def sizes_of(cluster, hosts):
    statuses = [await cluster.call(host, pb.StatusRequest()) for host in hosts]
    return [(status.dbSize, status.dbSizeInUse) for status in statuses]


async def leave_free_pages(cluster, host):
    """Write 24 MiB, and compact them away."""
    for _ in range(24):
        written = await cluster.call(host, pb.PutRequest(key=b"replaced", value=bytes(MIB)))
    await cluster.call(host, pb.CompactionRequest(revision=written.header.revision, physical=True))


@pytest.fixture
def synced(monkeypatch):
    """The paths that keepers sync after their defragmentations."""
    paths = []
    monkeypatch.setattr(quota, "sync_path", paths.append)
    return paths


async def test_the_folder_is_synced_also_if_the_answer_is_lost(tmp_path, synced):
    async def call(*_):
        assert synced == []
        raise RpcError(Status.UNAVAILABLE, "connection lost")

    with pytest.raises(RpcError):
        await quota.defragment(SimpleNamespace(call=call), "host", tmp_path)

    assert synced == [tmp_path / "etcd/member/snap"]


@pytest.mark.slow
async def test_keepers_take_turns_and_wait_for_a_missing_member(tmp_path, monkeypatch, synced):
    monkeypatch.setattr(shrinking, "_RETRY_S", 0)
    monkeypatch.setattr(quota, "free_bytes", lambda _: 1024 * MIB)

    async def stay_leader():
        pass

    async def are_mostly_free():
        await cluster.call(hosts[0], pb.PutRequest(key=b"small"))  # etcd counts at later commits
        return all(size > used + 16 * MIB for size, used in await sizes_of(cluster, hosts))

    with members(tmp_path, 3) as etcd:
        async with PlainCluster(etcd) as cluster:
            hosts = cluster.hosts
            first, *others = (
                shrinking.Shrinker(cluster.options_of(host), cluster, tmp_path, stay_leader)
                for host in hosts
            )
            await leave_free_pages(cluster, hosts[0])
            await until_async(are_mostly_free)

            etcd.kill(2)
            await first.shrink_if_due()
            assert cluster.defragmented == []

            etcd.start_member(2)
            await until_async(lambda: cluster.votes(hosts[2]))
            await until_async(are_mostly_free)
            cluster.may_defragment.clear()
            turn = asyncio.create_task(first.shrink_if_due())
            await until_async(lambda: cluster.defragmented)
            for other in others:
                await other.shrink_if_due()
            assert cluster.defragmented == [hosts[0]]

            cluster.may_defragment.set()
            await turn
            for shrinker in *others, first, *others:
                await shrinker.shrink_if_due()

            assert cluster.defragmented == [*hosts]
            assert len(synced) == len(hosts)
            assert all(size < 8 * MIB for size, _ in await sizes_of(cluster, hosts))


@pytest.mark.slow
async def test_a_full_member_waits_for_room_on_its_disk_and_then_recovers(
    tmp_path, monkeypatch, synced
):
    disk = SimpleNamespace(free_bytes=8 * MIB)
    monkeypatch.setattr(quota, "free_bytes", lambda _: disk.free_bytes)

    async def accepts_writes():
        await care.check(lambda: None)
        try:
            await cluster.call(host, pb.PutRequest(key=b"replaced", value=bytes(MIB)))
        except RpcError as exc:
            assert "space exceeded" in exc.message
            return False
        return True

    with members(tmp_path, 1, f"--quota-backend-bytes={16 * MIB}") as etcd:
        async with PlainCluster(etcd) as cluster:
            [host] = cluster.hosts
            health = Health(host)
            care = Care(cluster.options_of(host, 16 * MIB), cluster, health, tmp_path)
            with pytest.raises(RpcError, match="space exceeded"):
                while True:  # etcd measures its file only when it commits a batch
                    await cluster.call(host, pb.PutRequest(key=b"replaced", value=bytes(MIB)))

            assert [await accepts_writes() for _ in range(3)] == [False] * 3
            assert f"MiB free in {tmp_path}; free or enlarge that disk" in health.warning
            assert cluster.defragmented == []

            disk.free_bytes = 64 * MIB
            await until_async(accepts_writes)
            assert health.warning == ""
            assert len(synced) == len(cluster.defragmented) > 0


@pytest.mark.slow
async def test_real_keepers_shrink_their_members_while_a_service_writes(peers):
    version = ".".join(map(str, program_at(program_path()).version))
    if not defragments_safely(version):
        pytest.skip(f"etcd {version} is not defragmented below its quota")

    await asyncio.to_thread(peers.found)
    with selling(peers.url()):
        async with cluster_of(peers) as cluster:
            await leave_free_pages(cluster, peers.host(0))
            for number in peers.listed:
                await asyncio.to_thread(peers.until_printed, number, "has defragmented its member")

            sizes = await sizes_of(cluster, map(peers.host, peers.listed))
    assert all(size < 16 * MIB for size, _ in sizes)
