"""Reads on the releases of etcd whose linearizable read can be stale after a pause."""

from __future__ import annotations

import pytest
from dengine_sm_etcd._releases import has_fresh_reads
from etcd_machinery import ask, fill, one_member

from dengine_sm._rpc.etcd import pb
from dengine_sm.log.store import Member, Place, StoreUnavailableError

OLD, FIXED = "3.5.27", "3.5.28"


@pytest.fixture(scope="module")
def member(tmp_path_factory):
    with one_member(tmp_path_factory.mktemp("etcd")) as etcd:
        yield etcd


class Intercepted:
    """Lets a store's member claim a release, and answer the next read from an earlier revision."""

    def __init__(self, store, version):
        self.requests = []
        self.stale_revision = 0
        self._version = version
        self._endpoint = store._link.current
        self._call = self._endpoint.call
        self._endpoint.call = self.call
        self._endpoint.disconnect()

    async def call(self, request):
        self.requests.append(type(request))
        is_stale = isinstance(request, pb.RangeRequest) and self.stale_revision
        if is_stale:
            request = pb.RangeRequest.FromString(request.SerializeToString())
            request.revision = self.stale_revision

        response = await self._call(request)
        if is_stale:
            response.header.revision = self.stale_revision
        if isinstance(request, pb.StatusRequest):
            response.version = self._version
        return response


async def status_of(store):
    return await ask(store._link.call, pb.StatusRequest())


@pytest.mark.parametrize("version", ["3.4.42", FIXED, "3.6.9", "3.7.0-rc.0", "3.10.0"])
def test_a_fixed_release_is_trusted(version):
    assert has_fresh_reads(version)


@pytest.mark.parametrize("version", ["3.3.50", "3.4.41", OLD, "3.6.8", "", "unknown"])
def test_an_old_or_unknown_release_is_not_trusted(version):
    assert not has_fresh_reads(version)


async def test_no_read_returns_a_stale_answer(member):
    async with member.opened(prefix="/stale/") as store:
        connection = Intercepted(store, OLD)
        before = (await status_of(store)).header.revision
        await fill(store, [1])
        await ask(store.swap_manifest, b"new", 0)
        await ask(store.announce, Member("node", "", 0, 0))

        connection.stale_revision = before
        for read in store.members, store.read_manifest, lambda: store.tail(Place()):
            with pytest.raises(StoreUnavailableError, match="stale read"):
                await read()

        connection.stale_revision = 0
        assert await ask(store.tail, Place()) == 1


async def test_the_write_passes_through_raft_and_changes_nothing(member):
    async with member.opened(prefix="/raft/") as store:
        Intercepted(store, OLD)
        before = await status_of(store)

        await ask(store.tail, Place())

        after = await status_of(store)
        assert after.raftIndex > before.raftIndex
        assert after.header.revision == before.header.revision


async def test_a_fixed_release_gets_no_write_until_another_answers_at_its_address(member):
    async with member.opened(prefix="/fixed/") as store:
        connection = Intercepted(store, FIXED)
        for _ in range(3):
            await ask(store.tail, Place())
        assert pb.DeleteRangeRequest not in connection.requests

        downgraded = Intercepted(store, OLD)
        await ask(store.tail, Place())
        assert pb.DeleteRangeRequest in downgraded.requests


@pytest.mark.slow
async def test_a_read_only_user_reads_and_its_refused_write_passes_through_raft(tmp_path):
    with one_member(tmp_path) as etcd:
        async with etcd.opened() as store:
            await fill(store, [1])
        reader = etcd.require_users()
        etcd.ctl("--user=root:root", "role", "revoke-permission", "log", "--prefix", etcd.prefix)
        etcd.ctl("--user=root:root", "role", "grant-permission", "log", "--prefix", "read", "/log/")

        async with (
            etcd.opened(**reader) as store,
            etcd.opened(user="root", password="root") as root,
        ):
            Intercepted(store, OLD)
            await ask(store.tail, Place())  # logs in, which may pass through Raft too
            before = await status_of(root)

            assert await ask(store.tail, Place()) == 1
            assert (await status_of(root)).raftIndex > before.raftIndex
