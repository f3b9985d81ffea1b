"""For how long an upgraded node of a shared log waits for the snapshot of another host."""

import pytest
from log.scripted_cluster import MOMENT_S, ScriptedCluster, ends
from support.polling import until_async

from dengine_sm.log._outage import REJOIN_S
from dengine_sm.log._records import (
    Activity,
    Duty,
    pack_awaits,
    pack_duty,
    pack_extra,
    pack_skipped,
    pack_state,
)

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.fixture
async def cluster(tmp_path):
    async with ScriptedCluster(tmp_path) as cluster:
        await cluster.start()
        yield cluster


async def suffer_an_outage(cluster):
    """Let the store fail once, and return when the log under test has reached it again."""
    cluster.store.is_deaf = True
    await until_async(lambda: not cluster.log.reached_for_s(), interval_s=MOMENT_S)

    cluster.store.is_deaf = False
    await until_async(cluster.log.reached_for_s, interval_s=MOMENT_S)


async def add_host(cluster, name, activity=Activity.SERVES):
    cluster.join(name)
    await cluster.tell(pack_duty(name, Duty("custom/1", activity)))


def own_waiting(cluster, mark):
    return "state", pack_awaits(cluster.log.node_name, mark.index)


# The old code's last state, at a strict version entry


def begin_waiting(cluster, mark):
    return cluster.begin(cluster.log.snapshot_exchange().wait_for_old_state(mark.index))


@pytest.mark.parametrize("is_later", [False, True])
async def test_a_snapshot_at_or_after_the_version_entry_needs_no_wait(cluster, is_later):
    cluster.join("old")
    mark = await cluster.mark()
    published = await cluster.mark() if is_later else mark
    await cluster.publish(published)

    assert await ends(begin_waiting(cluster, mark))

    assert cluster.records_after(published) == []


@pytest.mark.parametrize("last_node", ["publishes", "waits too", "leaves"])
async def test_a_node_waits_while_another_one_may_publish(cluster, last_node):
    cluster.join("b", "c")
    await cluster.publish(await cluster.mark())
    mark = await cluster.mark()
    await cluster.tell(pack_awaits("b", mark.index))
    waiting = begin_waiting(cluster, mark)
    assert not await ends(waiting)
    assert cluster.records_after(mark)[1:] == [own_waiting(cluster, mark)]

    if last_node == "publishes":
        await cluster.publish(mark)
    elif last_node == "waits too":
        await cluster.tell(pack_awaits("c", mark.index))
    else:
        cluster.leave("c")

    assert await ends(waiting)


async def test_an_old_host_whose_save_stops_its_heartbeats_is_waited_for_a_while(cluster):
    await add_host(cluster, "old")
    waiting = begin_waiting(cluster, await cluster.mark())
    assert not await ends(waiting)

    cluster.leave("old")

    assert not await ends(waiting, 9.5)
    assert await ends(waiting, 1)


async def test_a_single_node_goes_on_at_once(cluster):
    assert await ends(begin_waiting(cluster, await cluster.mark()))


async def test_after_an_outage_a_node_waits_until_the_old_ones_can_be_back(cluster):
    mark = await cluster.mark()
    await suffer_an_outage(cluster)

    waiting = begin_waiting(cluster, mark)

    assert not await ends(waiting, REJOIN_S - 1)
    assert await ends(waiting, 2)


async def test_a_long_wait_names_the_nodes_that_may_publish(cluster, caplog):
    cluster.join("old", "upgraded")
    mark = await cluster.mark()
    await cluster.tell(pack_awaits("upgraded", mark.index))

    assert not await ends(begin_waiting(cluster, mark), 11)

    assert "for 'old' to publish the last state" in caplog.text


# The snapshot that a backup requests before the switch


async def begin_asking(cluster):
    """Ask the hosts for a snapshot after a new command; return the task, which still waits."""
    await cluster.command()
    asking = cluster.begin(cluster.log.ask_for_snapshot(cluster.index - 1))
    assert not await ends(asking)
    return asking


def mark_count(cluster):
    return sum(record.kind == "mark" for record in cluster.servers.records)


async def test_a_request_is_an_extra_mark_at_which_the_node_only_waits(cluster):
    await cluster.command()
    before = cluster.log.position

    assert await ends(cluster.begin(cluster.log.ask_for_snapshot(0)))

    extra, (kind, _), awaits = cluster.records_after(before)
    assert extra == ("state", pack_extra(cluster.log.node_name))
    assert kind == "mark"
    assert awaits == own_waiting(cluster, before)


async def test_a_request_ends_with_a_snapshot_after_its_index(cluster):
    await add_host(cluster, "b")
    too_old = await cluster.mark()
    await cluster.publish(too_old)
    asking = await begin_asking(cluster)

    await cluster.publish(cluster.log.position)

    assert await ends(asking)
    assert mark_count(cluster) == 2


@pytest.mark.parametrize(
    ("is_extra", "is_optional", "after", "is_shared"),
    [
        (True, False, 0, True),
        (True, False, 1, False),
        (True, True, 0, False),
        (False, False, 0, False),
    ],
)
async def test_a_request_shares_only_the_mark_of_an_equal_request(
    cluster, is_extra, is_optional, after, is_shared
):
    if is_extra:
        await cluster.tell(pack_extra("b"))
    await cluster.mark(is_optional=is_optional)

    await cluster.log.ask_for_snapshot(after)

    assert mark_count(cluster) == (1 if is_shared else 2)


async def test_a_request_that_the_hosts_decline_is_repeated_once(cluster):
    await add_host(cluster, "b")
    asking = await begin_asking(cluster)

    await cluster.tell(pack_skipped("b", [cluster.index]))
    assert not await ends(asking)
    await cluster.tell(pack_skipped("b", [cluster.index]))

    assert await ends(asking)
    assert mark_count(cluster) == 2


async def test_a_request_ends_if_the_checksums_of_the_hosts_differ(cluster):
    for name in "bc":
        await add_host(cluster, name)
    asking = await begin_asking(cluster)

    for name in "bc":
        await cluster.tell(pack_state(name, cluster.index, 32 * name.encode()))

    assert await ends(asking)


async def test_a_request_is_repeated_if_the_uploader_is_gone(cluster):
    await add_host(cluster, "b", Activity.STOPS)
    await add_host(cluster, "c")
    asking = await begin_asking(cluster)
    await cluster.tell(pack_state("b", cluster.index, b""))
    assert not await ends(asking)
    assert mark_count(cluster) == 1

    cluster.leave("b")

    assert not await ends(asking)
    assert mark_count(cluster) == 2


@pytest.mark.parametrize(("activity", "wait_s"), [(Activity.STOPS, 0), (Activity.SAVES, 9.5)])
async def test_a_silent_host_is_waited_for_a_while_unless_it_has_stopped(cluster, activity, wait_s):
    await add_host(cluster, "b", activity)
    asking = await begin_asking(cluster)

    cluster.leave("b")

    assert not await ends(asking, wait_s)
    assert await ends(asking, 1)
    assert mark_count(cluster) == 1


@pytest.mark.parametrize(
    ("member", "is_waited_for"),
    [("a client", False), ("an upgraded host", False), ("a host", True), ("an old host", True)],
)
async def test_after_three_seconds_a_request_waits_only_for_hosts_that_can_save(
    cluster, member, is_waited_for
):
    cluster.join("b")
    asking = await begin_asking(cluster)
    if member in ("a host", "an upgraded host"):
        await add_host(cluster, "b")
    if member == "an upgraded host":
        await cluster.tell(pack_awaits("b", cluster.index))
    if member == "an old host":
        await cluster.tell(pack_state("b", cluster.index, b""))

    assert not await ends(asking, 2)
    assert await ends(asking, 1.5) != is_waited_for


async def test_after_an_outage_a_request_waits_until_the_hosts_can_be_back(cluster, caplog):
    await suffer_an_outage(cluster)

    asking = await begin_asking(cluster)

    assert not await ends(asking, REJOIN_S - 2)
    assert await ends(asking, 3)
    assert "for any node that is still reconnecting to publish a snapshot" in caplog.text
