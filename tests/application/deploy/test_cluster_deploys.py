"""Rolling deploys of nodes on a shared log follow the rules of one host."""

from __future__ import annotations

import asyncio
import json
import random
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
from application.cluster_releases import release, state_of, tasks_of, with_task
from conformance.plugins.stores import Unsynced
from support.applications import rows_of
from support.deploys import seeds
from support.polling import until_async
from support.shared_nodes import Cluster
from support.virtual_time import VirtualStore

from dengine_sm import DeployPending, ManualClock, Rejected
from dengine_sm._base.codec import encode
from dengine_sm.application._containers.layout import NODES, TASK_DEATHS
from dengine_sm.application._internal import Limits, plan_of
from dengine_sm.application._model import periodic, schema_agreement
from dengine_sm.application._model.operations import result_of
from dengine_sm.application._model.task_records import TASK_REPORT
from dengine_sm.application._tasks import workers
from dengine_sm.client import Client
from dengine_sm.node._session import until_deployed
from dengine_sm.server import NodeServer

pytestmark = [pytest.mark.slow, pytest.mark.one_python]
in_virtual_time = pytest.mark.usefixtures("virtual_time")


@pytest.fixture
async def cluster(tmp_path, request):
    store = VirtualStore if "virtual_time" in request.fixturenames else Unsynced
    async with Cluster(tmp_path, store) as cluster:
        yield cluster


async def indexes_in(node):
    await node._core.reads.barrier()
    state = state_of(node)
    return {*state.bind(state.rows).stored["fields"]["users"]["indexes"]}


@pytest.mark.parametrize("seed", seeds(1))
@in_virtual_time
async def test_no_call_fails_through_deploys_rollbacks_and_restarts(cluster, seed):
    rng, expected = random.Random(seed), {}
    fields = [(), ("a",), ("a", "b"), ("a", "b", "c")]
    indexes = [("name",), ("name", "a"), ("b",), ("name", "b", "c")]
    codes = [release(fields=f, indexes=i).Site for f, i in zip(fields, indexes, strict=True)]
    live = [(await cluster.start(codes[0]), 0) for _ in range(3)]

    async def write(node, at, id, name, number):
        await node.execute(codes[at].put, id, name, number)
        row = expected.setdefault(id, dict.fromkeys("abc", 0))
        row |= {"name": name} | dict.fromkeys(fields[at], number)

    newest = 0
    for _ in range(9):
        node, _ = live.pop(rng.randrange(3))
        await (node.stop() if rng.random() < 0.7 else cluster.kill(node))
        at = rng.choice([min(newest + 1, 3)] * 2 + [rng.randint(0, newest)])
        newest = max(newest, at)
        live.append((await cluster.start(codes[at]), at))
        ids = rng.sample(range(5), 3)
        values = [(id, rng.choice("xy"), rng.randint(1, 3)) for id in ids]
        await asyncio.gather(*(write(*one, *new) for one, new in zip(live, values, strict=True)))

        for node, at in live:
            users = await node.query(codes[at].all)
            known = {id: {k: row[k] for k in ("name", *fields[at])} for id, row in expected.items()}
            assert {id: vars(user) for id, user in users.items()} == known
            assert {*indexes[at]} <= await indexes_in(node)
            for index in indexes[at]:
                value = expected[ids[0]][index]
                found = await node.query(codes[at].find, index, value)
                assert found == sorted(id for id in expected if expected[id][index] == value)


@in_virtual_time
async def test_a_node_goes_on_when_newer_code_overtakes_its_deploy(cluster):
    first, second, third = (release(fields=one).Site for one in ("", "a", "ab"))
    _, idle, newest = [await cluster.start(one) for one in (first, second, third)]

    await newest.execute(third.put, 1, "x", 1)
    await idle.execute(second.put, 1, "y", 2)

    assert vars((await newest.query(third.all))[1]) == {"name": "y", "a": 2, "b": 1}


@in_virtual_time
async def test_an_argument_of_older_code_keeps_a_newer_field(cluster):
    old, new = release(), release(fields="a")
    behind, ahead = await cluster.start(old.Site), await cluster.start(new.Site)
    await ahead.execute(new.Site.put, 1, "x", 7)

    await behind.execute(old.Site.save, 1, old.User("y"))
    await ahead.once("key").execute(old.Site.save, 1, old.User("z"))

    assert await ahead.query(new.Site.all) == {1: new.User("z", 7)}


@in_virtual_time
async def test_an_index_goes_with_the_last_node_that_declares_it(cluster):
    old, new = release(indexes=["name"]).Site, release(fields="a", indexes="a").Site
    behind, ahead = await cluster.start(old), await cluster.start(new)
    for node, code in [(ahead, new), (behind, old), (ahead, new)]:
        await node.execute(code.put, 1, "x", 1)
        assert await indexes_in(node) == {"name", "a"}

    await behind.stop()
    await ahead.execute(new.put, 1, "x", 1)

    assert await indexes_in(ahead) == {"a"}


VERSION = """
        class Next(Site, version=2):
            visits: int = 0

            @command
            def visit(self) -> int:
                self.visits += 1
                return self.visits
"""


@pytest.mark.parametrize("ending", ["stop", "kill"])
@in_virtual_time
async def test_a_version_waits_only_as_long_as_older_code_runs(cluster, ending):
    old, new = release().Site, release(fields="a", body=VERSION).Next
    behind = await cluster.start(old)
    with state_of(behind).pinned() as rows:
        plan = plan_of(new, rows, Limits(), lambda *_: None)
    assert [one.place for one in plan.waiting] == ["Next", "visits"]
    assert len(plan.changes) == 3
    ahead = await cluster.start(new)

    # Only the repetition has a time limit, so a slow attempt cannot end with an unknown outcome.
    visit = new.visit.to_bytes((), {}, "key")
    with pytest.raises(DeployPending, match="version 2"):
        result_of(new.visit, await until_deployed(lambda: ahead.propose(visit), 0.2))
    waiting = asyncio.create_task(ahead.once("key").execute(new.visit))
    await behind.execute(old.put, 1, "x")
    assert not waiting.done()
    await (behind.stop() if ending == "stop" else cluster.kill(behind))

    assert await waiting == 1
    assert len(schema_agreement.live(state_of(ahead).rows)) == 1


async def leave_a_short_offer(cluster, machine):
    """Store the offer that a killed node of 0.3.0 leaves: only a time and the versions."""

    def store(evaluation):
        versions = schema_agreement.offer_of(machine)
        evaluation.rows.update({NODES: encode({"killed": [evaluation.elapsed_ms, versions]})})

    node = await cluster.start(machine)
    await node._core.committer.evaluator._commit_maintenance(store)
    await node.stop()


@in_virtual_time
async def test_a_stored_short_offer_holds_up_no_addition_and_no_schedule(cluster):
    body = """
            @every(timedelta(hours=1))
            @command
            def tick(self) -> None: ...
    """
    await leave_a_short_offer(cluster, release().Site)

    node = await cluster.start(release(indexes=["name"], body=body).Site)

    assert await indexes_in(node) == {"name"}
    assert [*periodic.stored_in(state_of(node).rows)] == ["tick"]
    assert not schema_agreement.offers(state_of(node).rows)["killed"].runs_jobs


@in_virtual_time
async def test_a_stored_short_offer_holds_up_a_drop_until_its_node_is_missed(cluster):
    await leave_a_short_offer(cluster, release(body="    visits: int = 0").Site)

    node = await cluster.start(release(bases=", dropped=['visits']").Site)
    state = state_of(node)
    assert "visits" in state.bind(state.rows).stored["fields"]
    await until_async(lambda: "visits" not in state.bind(state.rows).stored["fields"])

    assert "killed" not in schema_agreement.offers(state.rows)


@in_virtual_time
async def test_a_node_that_stops_withdraws_its_offer(cluster):
    staying, leaving = [await cluster.start(release().Site) for _ in range(2)]
    await leaving.stop()
    await staying._core.reads.barrier()
    assert [*schema_agreement.live(state_of(staying).rows)] == [staying._core.shared.node_name]


@in_virtual_time
async def test_an_addition_beside_a_drop_waits(cluster):
    old = release(body="    coupons: int = 0").Site
    new = release(fields="a", bases=", dropped=['coupons']").Site
    behind, ahead = await cluster.start(old), await cluster.start(new)

    with pytest.raises(DeployPending) as raised:
        await ahead.execute(new.put, 1, "x", 1)
    assert isinstance(raised.value, Rejected)
    await behind.stop()
    await ahead.execute(new.put, 1, "x", 1)


def scheduled(**hours):
    body = "".join(
        f"""
            @every(timedelta(hours={count}))
            @command
            def {name}(self) -> None:
                self.users[len(self.users)] = User("{name}")
        """
        for name, count in hours.items()
    )
    return release(body=body).Site


@in_virtual_time
async def test_a_schedule_stays_while_a_live_node_declares_it(cluster):
    def hours_in(node):
        return {k: int(text[6]) for k, text in periodic.stored_in(state_of(node).rows).items()}

    old, new = scheduled(ended=1, edited=1), scheduled(edited=2, added=2)
    first, ahead = await cluster.start(old), await cluster.start(new)
    restarted = await cluster.start(old)
    assert hours_in(restarted) == {"ended": 1, "edited": 1, "added": 2}

    await first.stop()
    await restarted.stop()
    await until_async(lambda: hours_in(ahead) == {"edited": 2, "added": 2})


@in_virtual_time
async def test_old_code_leaves_a_timer_to_a_node_that_knows_it(cluster):
    old, new, clock = scheduled(), scheduled(tick=1), ManualClock()
    behind, ahead = await cluster.start(old, clock=clock), await cluster.start(new, clock=clock)
    await behind._core.reads.barrier()
    clock.advance(3600)

    waiting = asyncio.create_task(behind.execute(old.put, 9, "x"))
    await until_async(lambda: behind._core.committer.evaluator._evaluation.timers.postponed)
    await ahead.execute(new.put, 8, "x")
    await waiting

    assert (await ahead.query(new.all))[0].name == "tick"


@in_virtual_time
async def test_a_busy_runner_hands_over_a_task_that_it_does_not_know(cluster, monkeypatch):
    old, new = with_task("known"), with_task("newer")
    behind = await cluster.start(old.Site)
    await behind.execute(old.Site.order, [0])
    await until_async(lambda: old.RUNS)

    def stored_call(stored, signatures, machine, find=workers.stored_call):
        if machine is old.Site and stored[2] == "newer":  # one process has the tasks of both
            raise workers.MissingTaskError("no such task")
        return find(stored, signatures, machine)

    monkeypatch.setattr(workers, "stored_call", stored_call)
    ahead = await cluster.start(new.Site)
    await ahead.execute(new.Site.order, [1])

    async with asyncio.timeout(120):  # a missed hand-over is repeated after 20 s
        while not new.RUNS:
            await behind.execute(old.Site.order, [0])


@in_virtual_time
async def test_a_pending_deploy_is_no_failure_of_a_task(cluster, virtual_time):
    body = "if len(RUNS) < 2 or not GO_ON.wait(): raise DeployPending('wait')"
    code = with_task("early", body, "attempts=1")
    code.GO_ON = virtual_time.Event()
    node = await cluster.start(code.Site)

    await node.execute(code.Site.order, [1])

    await until_async(lambda: tasks_of(node).failing)
    assert [stored[4] for _, stored in tasks_of(node).items()] == [0]
    code.GO_ON.set()
    await until_async(lambda: not state_of(node).has_tasks())
    assert code.RUNS == [1, 1]


async def take_over(cluster, code):
    """Start a node, and end the last runner's lease instead of waiting until it runs out."""
    node = await cluster.start(code.Site)
    holder, deaths = tasks_of(node).runner()[0], tasks_of(node).deaths()
    of_lease = [deaths, True, 0, [], []]
    await node._core.commit_own(TASK_REPORT + encode([holder, []]) + encode(of_lease))
    return node


@in_virtual_time
async def test_a_task_that_kills_its_node_is_quarantined_without_a_disk(cluster, virtual_time):
    code = with_task("risky", "number in HARMLESS or GO_ON.wait()")
    code.GO_ON = virtual_time.Event()
    code.HARMLESS = {3}
    node = await cluster.start(code.Site)
    await node.execute(code.Site.order, [3])
    await until_async(lambda: code.RUNS and not state_of(node).has_tasks())

    async def crash_during(*numbers):
        await until_async(lambda: sorted(code.RUNS) == [*numbers])
        await cluster.kill(node)
        code.RUNS.clear()
        return await take_over(cluster, code)

    code.RUNS.clear()
    await node.execute(code.Site.order, [1, 2])
    await until_async(lambda: len(code.RUNS) == 2)
    assert TASK_DEATHS not in rows_of(node), "a healthy task costs no commit before it begins"
    for _ in range(3):
        node = await crash_during(1, 2)
    await until_async(lambda: code.RUNS)
    code.HARMLESS.add(2)
    node = await crash_during(1)

    await until_async(lambda: code.RUNS == [2] and not tasks_of(node).new)
    assert [stored[3] for _, stored in tasks_of(node).items()] == [{"number": 1}]
    assert tasks_of(node).describe()["parked"] == "risky"
    code.HARMLESS.add(1)
    await until_async(lambda: not state_of(node).has_tasks())
    assert code.RUNS == [2, 1]
    assert TASK_DEATHS not in rows_of(node)
    code.GO_ON.set()


@in_virtual_time
async def test_orderly_restarts_count_no_death(cluster, virtual_time):
    code = with_task("long", "GO_ON.wait()")
    code.GO_ON = virtual_time.Event()
    node = await cluster.start(code.Site)
    await node.execute(code.Site.order, [1])

    for count in range(1, 6):
        await until_async(lambda count=count: len(code.RUNS) == count)
        await node.stop()
        node = await take_over(cluster, code)

    code.GO_ON.set()
    await until_async(lambda: not state_of(node).has_tasks())


async def test_the_server_answers_a_pending_deploy_with_503_and_a_client_waits(cluster):
    old, new = release().Site, release(body=VERSION).Next
    behind, ahead = await cluster.start(old), await cluster.start(new)
    async with NodeServer(ahead, listen="127.0.0.1:0") as server, Client(server.address) as client:
        waiting = asyncio.create_task(client.execute(new.visit))
        url = f"http://{server.address}/machine/commands/visit"
        request = Request(url, b"{}", {"Content-Type": "application/json"})
        with pytest.raises(HTTPError) as raised:
            await asyncio.to_thread(urlopen, request)
        with raised.value as response:
            assert (response.status, json.load(response)["error"]) == (503, "DeployPending")

        await behind.stop()
        assert await waiting == 1
