"""Endpoints that are not what they were: other clusters, learners, restores and proxies."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import ExitStack

import pytest
from dengine_sm_etcd._endpoint import Endpoint
from dengine_sm_etcd._identity import Survey
from dengine_sm_etcd._link import Link
from etcd_machinery import ask, fill, one_member, read_to, shorten_searches, until
from support.polling import until_async

from dengine_sm import CommitLogError, DataLossError, Machine, command, connect
from dengine_sm._rpc.etcd import pb
from dengine_sm.log.store import Member, Place, StoreUnavailableError

pytestmark = pytest.mark.slow


@pytest.fixture
def real(tmp_path):
    with one_member(tmp_path / "real") as etcd:
        yield etcd


@pytest.fixture
def other(tmp_path):
    with one_member(tmp_path / "other") as etcd:
        yield etcd


@pytest.fixture
def short_searches(monkeypatch):
    shorten_searches(monkeypatch)


@pytest.fixture
def short_probes(monkeypatch):
    monkeypatch.setattr("dengine_sm_etcd._link._PROBE_S", 1)


def endpoints(*clusters):
    return [f"127.0.0.1:{one.ports[0]}" for one in clusters]


async def follow(store, place):
    """Start the watch of a store that has read up to a place, and let it deliver one record."""
    reading = asyncio.create_task(read_to(store, place.position + 1, place))
    await until_async(lambda: store._watch is not None)
    ((position, tag),) = (await fill(store, [place.tag + 1])).items()
    assert await reading == {position: tag}
    return Place(position, tag)


async def test_a_log_is_created_only_where_no_other_can_exist(real, other, short_searches):
    both = endpoints(other, real)
    with pytest.raises(CommitLogError, match="belong to different etcd clusters"):
        await real.open_once(endpoints=both)
    async with real.opened() as first:
        await fill(first, [1])

    with real.frozen(0), pytest.raises(StoreUnavailableError, match="does not answer"):
        await real.open_once(endpoints=both)

    async with real.opened(endpoints=both) as second:
        assert await fill(second, [2]) == {2: 2}
    assert "count" not in other.ask(0, "kv/range", key="AA==", range_end="AA==")


async def test_a_member_does_not_vouch_for_an_address_that_it_only_claims(
    real, other, short_searches
):
    other.kill(0)
    other.start_member(0, f"--advertise-client-urls=http://{endpoints(real)[0]}")
    until(other.is_ready)

    with real.frozen(0), pytest.raises(StoreUnavailableError, match="does not answer"):
        await real.open_once(endpoints=endpoints(real, other))

    assert "count" not in other.ask(0, "kv/range", key="AA==", range_end="AA==")


async def test_a_node_waits_only_for_the_log_that_it_has_data_of(
    real, other, short_searches, monkeypatch
):
    async def found(identity, listed):
        return await real.open_once(identity, endpoints=listed)

    def resume_when_outvoted(survey):
        if home := majority(survey):
            real.resume(0)
        return home

    own, foreign = await found("", endpoints(real)), await found("", endpoints(other))
    majority = Survey.majority

    with real.frozen(0):
        assert foreign == await found("unknown", endpoints(real, other))
        monkeypatch.undo()  # a single search has to wait for the resumed member
        monkeypatch.setattr("dengine_sm_etcd._link._SEARCH_S", 60)
        monkeypatch.setattr(Survey, "majority", resume_when_outvoted)
        assert own == await found(own, [*endpoints(real, other), f"localhost:{other.ports[0]}"])


class Counter(Machine):
    count: int = 0

    @command
    def add(self) -> int:
        self.count += 1
        return self.count


def test_a_cache_is_not_given_up_for_another_log_while_its_own_is_slow(
    real, other, short_searches, tmp_path, monkeypatch
):
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / "caches"))
    url = f"etcd://{','.join(endpoints(real, other))}{real.prefix}"
    surveys, survey = [], Link._survey

    async def create_log(etcd):
        async with etcd.opened():
            pass

    async def resume_after_three(*arguments):
        """Let the search for the identity, its confirmation and the first opening time out."""
        surveys.append(await survey(*arguments))
        if len(surveys) == 3:
            real.resume(0)
        return surveys[-1]

    asyncio.run(create_log(real))
    with connect(Counter, url).serve() as counter:
        assert counter.execute(Counter.add) == 1
    asyncio.run(create_log(other))
    monkeypatch.setattr(Link, "_survey", resume_after_three)

    with real.frozen(0), connect(Counter, url).serve() as counter:
        assert counter.execute(Counter.add) == 2

    assert not [*tmp_path.glob("caches/**/*-old-*")]


async def test_a_log_is_created_while_members_are_down(etcd, short_searches):
    follower = ((etcd.leader() or 0) + 1) % 3
    listed = etcd.options()["endpoints"]
    with etcd.frozen(follower):
        async with etcd.opened(endpoints=[listed[follower], listed[follower - 1]]) as store:
            assert await fill(store, [1]) == {1: 1}


@pytest.mark.parametrize("has_copy", [False, True])
async def test_a_node_never_fails_over_to_another_cluster(real, other, has_copy, short_searches):
    async with real.opened() as first:
        await fill(first, [1])
    async with real.opened(endpoints=endpoints(other, real)) as store:
        if has_copy:
            real.ctl("snapshot", "save", snapshot := real.directory / "snapshot")
            other.restore(snapshot)
            until(other.is_ready)
        real.kill(0)
        for _ in range(2):  # the first call finds the broken connection
            with pytest.raises(StoreUnavailableError) as caught:
                await store.append(2, "log", b"2", Place())
        assert "no member of the cluster" in str(caught.value)

        real.start_member(0)
        assert await fill(store, [2]) == {2: 2}
    if has_copy:
        with pytest.raises(CommitLogError, match="belong to different etcd clusters"):
            await real.open_once(endpoints=endpoints(other, real))


async def test_every_answer_must_come_from_the_cluster(real, other):
    """A load balancer can send the calls of one connection to different servers."""
    async with real.opened() as store:
        await fill(store, [1])
        endpoint = store._link.current
        foreign = Endpoint(endpoints(other)[0], store._options, None)
        endpoint.call = foreign.call
        with pytest.raises(StoreUnavailableError, match="another cluster answered"):
            await store.tail(Place())
        await foreign.channel.close()
        del endpoint.call

        assert await ask(store.tail, Place()) == 1


async def test_a_cluster_that_comes_back_empty_is_a_loss(real):
    async with real.opened() as store:
        real.kill(0)
        shutil.rmtree(real.directory / real.names[0])
        real.start_member(0)

        with pytest.raises(DataLossError, match="deleted or replaced"):
            await ask(store.members)


async def test_a_learner_is_not_used(real, other, monkeypatch):
    monkeypatch.setattr("dengine_sm_etcd._link._SEARCH_S", 60)  # no append below is repeated
    other.kill(0)
    shutil.rmtree(other.directory / other.names[0])
    real.ctl("member", "add", "new", "--learner", f"--peer-urls={other.peer_urls[0]}")
    cluster = f"--initial-cluster={real.names[0]}={real.peer_urls[0]},new={other.peer_urls[0]}"
    other.start_member(0, "--name=new", cluster, "--initial-cluster-state=existing")
    until(lambda: other.ask(0, "kv/range", key="AA==", serializable=True))

    async with real.opened(endpoints=endpoints(other, real)) as store:
        for key in 1, 2, 3:
            store._link._leave(store._link.current)  # so the learner is asked first
            assert await store.append(key, "log", b"", Place()) == key


@pytest.mark.usefixtures("short_probes")
@pytest.mark.parametrize(
    ("has_users", "token", "has_proxy"),
    [
        (False, "etcd-cluster", True),
        (False, "new", False),
        (True, "new", True),
        pytest.param(True, "new", False, marks=pytest.mark.exhaustive),
    ],
)
async def test_a_restore_is_a_loss_only_for_readers_of_lost_records(
    real, has_users, token, has_proxy
):
    options = real.require_users() if has_users else {}
    root = ["--user=root:root"] if has_users else []
    with ExitStack() as stack:
        if has_proxy:
            options["endpoints"] = [stack.enter_context(real.grpc_proxy())]
        async with real.opened(**options) as behind, real.opened(**options) as ahead:
            await ask(behind.announce, Member("behind", "", 0, 0))
            saved = await follow(behind, Place())
            real.ctl(*root, "snapshot", "save", snapshot := real.directory / "snapshot")
            lost = await follow(ahead, saved)

            real.restore(snapshot, token)

            # The new records have the positions of the lost one and its successor.
            assert await fill(behind, [7, 8]) == {2: 7, 3: 8}
            with pytest.raises(DataLossError, match="record 2 is another one"):
                await ask(ahead.tail, lost)
            with pytest.raises(DataLossError, match="record 2 is another one"):
                await read_to(ahead, 3, lost)
            behind._stop_watching()  # it holds the lost record, which this test has not read
            assert await read_to(behind, 3, saved) == {2: 7, 3: 8}
            await ask(behind.announce, Member("behind", "", 3, 0))
            assert [one.position for one in await ask(behind.members)] == [3]


@pytest.mark.parametrize("has_users", [False, True])
async def test_grpc_proxy_serves_a_current_log(real, has_users, monkeypatch):
    user = real.require_users() if has_users else {}
    with real.grpc_proxy() as proxy:
        async with (
            real.opened(**user) as direct,
            real.opened(endpoints=[proxy], **user) as one,
            real.opened(endpoints=[proxy], **user) as two,
        ):
            readers = asyncio.gather(read_to(one, 5), read_to(two, 5))
            for key in range(1, 6):
                await fill(direct, [key])  # the proxy does not see this write
                assert await one.tail(Place()) == await two.tail(Place()) == key
            assert await readers == [{key: key for key in range(1, 6)}] * 2

            place = Place(5, 5)
            for store, renews in (direct, True), (one, False):
                store._stop_watching()
                with monkeypatch.context() as patch:
                    if renews:  # a watch that is late is dropped, and only a watch allows renewals
                        patch.setattr("dengine_sm_etcd._store._WAIT_S", 60)
                    place = await follow(store, place)
                await store.announce(Member("node", "", 0, 0))
                lease = store._lease
                await store.announce(Member("node", "", place.position, 0))
                assert (store._lease == lease) == renews
                assert [member.position for member in await two.members()] == [place.position]


async def test_a_user_who_may_not_compact_is_told(real, caplog):
    version = real.ask(0, "maintenance/status")["version"]
    user = real.require_users()
    async with real.opened(prefix="/log/old/", **user) as store:
        try:
            await store._link.call(pb.CompactionRequest(revision=1))
        except CommitLogError:
            pass
        else:
            async with real.opened(compact=True, **user):
                pytest.skip(f"etcd {version} lets every user compact")

    async with real.opened(compact=True, user="root", password="root"):
        assert "role root" not in caplog.text
    for count, prefix in enumerate(("/log/old/", "/log/new/"), 1):
        async with real.opened(prefix=prefix, compact=True, **user):
            assert caplog.text.count("only users with the role root") == count
