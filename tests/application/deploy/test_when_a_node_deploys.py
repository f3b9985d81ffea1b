"""When a running node deploys, what its commands do meanwhile, and what follows a refusal."""

import asyncio
from contextlib import AsyncExitStack
from itertools import count

import pytest
from application.cluster_releases import state_of
from support.applications import builder
from support.migrations import ADD_BAD, ADDRESSES, BOTH, FILL, NEW, OLD, edited
from support.polling import until_async
from support.virtual_time import VirtualStore

from dengine_sm import DEngineError, DeployPending, NotRunningError, UniqueViolation
from dengine_sm._base.log_once import warn_once
from dengine_sm._connect.election.fingerprint import GivesWay, fingerprint_of
from dengine_sm._connect.election.rules import Candidate
from dengine_sm._connect.election.worker import WorkerState
from dengine_sm._connect.primary.processes import LiveProcesses
from dengine_sm._connect.target import resolve
from dengine_sm.application._containers.layout import NEXT_DUE
from dengine_sm.application._deploy.progress import CheckProgress, recorded
from dengine_sm.application._model import periodic
from dengine_sm.application._runtime.executor import Evaluation
from dengine_sm.application.failures import ConversionFailed, SchemaError
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._internal import build_as
from dengine_sm.node._role import Role

pytestmark = pytest.mark.usefixtures("virtual_time")

LENIENT = "strict=True, needs_serve=True", "strict=False"
COUPONS = "visits: int = 0", "visits: int = 0; coupons: int = 0"
NO_COUPONS = "strict=False", "strict=False, dropped=['coupons']"
UNIQUE = "Table[int, Customer]", "Table[int, Customer] = table(unique=['street'])"
ADD_DUPLICATE = "self.customers.add(Customer('n', '1 Elm'))"
VISIT = "self.visits += 1"
LIKES = "visits: int = 0", "visits: int = 0; likes: int = 0"
LIKE = "self.likes += 1"
LIKE_LATER = f"self.call_later(timedelta(seconds=5), Shop.do, {LIKE!r})"
HOURLY = (
    "    @query",
    """
    @every(timedelta(hours=1))
    @command
    def tick(self) -> None: ...

    @query""",
)


def shop(*edits):
    return edited(OLD, LENIENT, *edits).Shop


def with_index():
    """Return a release whose check reads the rows, and whose drop waits for the older nodes."""
    return shop(NO_COUPONS, UNIQUE)


class Hosts:
    """Starts nodes with new directories on one shared log."""

    def __init__(self, directory, stack):
        self._directory = directory
        self._stack = stack
        self._numbers = count()
        self.worker = None
        """The state of the process that was started last as a primary worker."""

    async def start(
        self, machine, *, serves=None, is_failover=False, has_commanded=True, has_rival=False
    ):
        """Start a `Node`; unless `serves` is None, as the primary worker of `connect`.

        With `has_rival`, another worker of its host counts as live, and as having other code.
        """
        path = self._directory / f"host-{next(self._numbers)}"
        role = Role()
        if serves is not None:
            role = Role(processes=self._processes(machine, path, serves))
            role.processes.follows_same_code = is_failover
            if has_commanded:
                self.worker.note_command()
            if has_rival:
                self.worker.have_other_schema = lambda: True

        log = SharedLog(path / "log", VirtualStore(self._directory / "log.db"), timeout_s=10)
        node = build_as(role, builder(machine, path).commit_log(log))
        self._stack.push_async_callback(node.stop)
        await node.start()
        return node

    def _processes(self, machine, path, serves):
        directory = resolve(path).as_service() if serves else resolve(path)
        description = machine.__hosted__().describe()
        own = Candidate(fingerprint_of(description, directory))
        self.worker = WorkerState(description, directory, own)
        return LiveProcesses(self.worker)

    async def start_old(self, machine=None):
        """Start a node with two customers; return it and a function that runs a statement."""
        machine = machine or shop(COUPONS)
        node = await self.start(machine)
        await node.execute(machine.do, FILL)
        return node, lambda statement: node.execute(machine.do, statement)


@pytest.fixture
async def hosts(tmp_path):
    warn_once.cache_clear()
    async with AsyncExitStack() as stack:
        yield Hosts(tmp_path, stack)


class HeldCheck:
    """Once `hold` is called, checks of the rows wait for `may_end`, and one then raises `error`."""

    def __init__(self, monkeypatch, world):
        self._monkeypatch = monkeypatch
        self.has_begun = False
        self.may_end = world.Event()
        self.error = None

    def hold(self):
        report = CheckProgress.__call__

        def held(progress, *arguments):
            report(progress, *arguments)
            self.has_begun = True
            self.may_end.wait()

            error, self.error = self.error, None
            if error is not None:
                raise error

        self._monkeypatch.setattr("dengine_sm.application._runtime.dry_run._REPORTED_ROWS", 1)
        self._monkeypatch.setattr(CheckProgress, "__call__", held)


@pytest.fixture
async def check(hosts, monkeypatch, virtual_time):
    check = HeldCheck(monkeypatch, virtual_time)
    yield check
    check.may_end.set()


async def until(condition):
    await until_async(condition, timeout_s=30, interval_s=0.1)


async def during_the_check(hosts, check, machine):
    """Return a node whose deploy has waited for an older node, and now checks the rows."""
    old, _ = await hosts.start_old()
    node = await hosts.start(machine)
    check.hold()
    await old.stop()
    await until(lambda: check.has_begun)
    return node


# Deploys that succeed


@pytest.mark.parametrize(("serves", "is_deployed"), [(None, True), (True, True), (False, False)])
async def test_a_node_or_a_worker_that_serves_deploys_an_index_at_its_start(
    hosts, serves, is_deployed
):
    old, _ = await hosts.start_old()
    await old.stop()

    node = await hosts.start(with_index(), serves=serves)

    assert state_of(node).is_deployed is is_deployed


async def test_a_worker_that_serves_stores_a_new_schedule_at_its_start(hosts):
    await hosts.start_old(shop())

    node = await hosts.start(shop(HOURLY), serves=True)

    assert [*periodic.stored_in(state_of(node).rows)] == ["tick"]


async def test_a_worker_that_does_not_serve_ends_a_schedule_only_with_a_command(hosts):
    old, _ = await hosts.start_old(shop(HOURLY))
    await old.stop()
    machine = shop(HOURLY, ("@every(timedelta(hours=1))", ""))
    node = await hosts.start(machine, serves=False)

    await node.tick()
    assert periodic.stored_in(state_of(node).rows)

    await node.execute(machine.do, VISIT)
    assert not periodic.stored_in(state_of(node).rows)


async def test_a_worker_with_older_code_than_the_state_would_give_way(hosts):
    await hosts.start_old(shop())
    await hosts.start(shop(COUPONS), serves=True)

    await hosts.start(shop(), serves=True)

    assert hosts.worker.own.code.gives_way == GivesWay.OUTDATED


async def test_a_worker_that_only_reads_leaves_deploys_and_timers_to_the_service_until_that_stops(
    hosts,
):
    old, run = await hosts.start_old(shop())
    await run(f"self.call_later(timedelta(seconds=5), Shop.do, {VISIT!r})")
    machine = shop(COUPONS)
    node = await hosts.start(machine, serves=False, has_commanded=False)

    await node.tick()
    assert not state_of(node).runs_jobs
    assert not state_of(node).is_deployed

    await old.stop()
    await until(lambda: state_of(node).is_deployed)


async def test_a_worker_that_becomes_the_service_runs_a_stored_timer_without_a_command(hosts):
    old, run = await hosts.start_old(shop())
    await run(f"self.call_later(timedelta(seconds=5), Shop.do, {VISIT!r})")
    machine = shop()
    node = await hosts.start(machine, serves=False, has_commanded=False)
    assert not state_of(node).runs_jobs

    await old.stop()
    await asyncio.sleep(6)

    assert not state_of(node).watched[NEXT_DUE]
    assert await node.query(machine.ask, "self.visits") == "1"


async def test_a_drop_waits_until_a_killed_node_counts_as_gone(hosts):
    old, _ = await hosts.start_old()
    machine = shop(NO_COUPONS, LIKES)
    node = await hosts.start(machine)

    with pytest.raises(DeployPending):
        await node.execute(machine.do, "self.likes += 1")
    old._core._fail(RuntimeError("killed"))

    await until(lambda: state_of(node).is_deployed)


async def test_a_mere_addition_awaits_a_command_also_after_the_older_node_has_stopped(hosts):
    old, _ = await hosts.start_old(shop())
    machine = shop(COUPONS)
    node = await hosts.start(machine)

    await old.stop()
    await asyncio.sleep(2)
    assert not state_of(node).is_deployed

    await node.execute(machine.do, VISIT)
    assert state_of(node).is_deployed


async def test_a_timer_that_needs_a_new_field_deploys_it(hosts):
    old, run = await hosts.start_old(shop())
    await run("self.call_later(timedelta(seconds=5), Shop.do, 'self.coupons += 1')")
    await old.stop()
    machine = shop(COUPONS)
    node = await hosts.start(machine)
    assert not state_of(node).is_deployed

    await until(lambda: state_of(node).is_deployed)

    await node.tick()
    assert await node.query(machine.ask, "self.coupons") == "1"


async def test_a_due_timer_deploys_for_a_worker_that_does_not_serve(hosts):
    old, run = await hosts.start_old(shop())
    await run(f"self.call_later(timedelta(seconds=5), Shop.do, {VISIT!r})")
    await old.stop()
    node = await hosts.start(shop(COUPONS), serves=False)

    await asyncio.sleep(1)
    assert not state_of(node).is_deployed

    await until(lambda: state_of(node).is_deployed)


async def test_commands_go_on_during_a_long_check_and_the_deploy_follows_it(hosts, check):
    machine = with_index()
    node = await during_the_check(hosts, check, machine)

    await node.execute(machine.do, VISIT)
    assert not state_of(node).is_deployed
    await until(lambda: recorded(state_of(node).rows))

    check.may_end.set()
    await until(lambda: state_of(node).is_deployed)


async def test_a_command_that_needs_a_new_field_cuts_no_running_check_short(hosts, check):
    machine = shop(NO_COUPONS, UNIQUE, LIKES)
    node = await during_the_check(hosts, check, machine)

    with pytest.raises(DeployPending):
        await node.execute(machine.do, LIKE)

    check.may_end.set()
    await until(lambda: state_of(node).is_deployed)
    await node.execute(machine.do, LIKE)


async def test_a_command_that_the_new_index_must_check_waits_for_the_deploy(hosts, check):
    machine = with_index()
    node = await during_the_check(hosts, check, machine)

    adding = asyncio.create_task(node.execute(machine.do, ADD_DUPLICATE))
    await asyncio.sleep(2)
    assert not adding.done()

    check.may_end.set()
    with pytest.raises(UniqueViolation):
        await adding


@pytest.mark.parametrize("is_long", [False, True])
async def test_the_command_that_causes_a_deploy_waits_only_for_a_short_check(hosts, check, is_long):
    old, _ = await hosts.start_old()
    machine = with_index()
    node = await hosts.start(machine, serves=False)
    await old.stop()
    if is_long:
        check.hold()

    await node.execute(machine.do, VISIT)

    assert state_of(node).is_deployed is not is_long


async def test_a_migration_that_has_waited_runs_once_when_the_older_node_stops(hosts):
    old, _ = await hosts.start_old(edited(OLD).Shop)
    release = edited(NEW)
    node = await hosts.start(release.Shop)
    release.RUNS.clear()

    await old.stop()

    await until(lambda: state_of(node).is_deployed)
    assert await node.query(release.Shop.ask, ADDRESSES) == BOTH
    assert release.RUNS == [1, 2]


async def test_the_check_before_a_timers_deploy_shows_its_progress_to_the_other_nodes(hosts, check):
    old, run = await hosts.start_old()
    await run(f"self.call_later(timedelta(seconds=5), Shop.do, {VISIT!r})")
    node = await hosts.start(with_index(), serves=False)
    await old.stop()
    check.hold()

    await until(lambda: recorded(state_of(node).rows))

    check.may_end.set()
    await until(lambda: state_of(node).is_deployed)


# Workers that have only read


async def start_reader(hosts, machine, statement=VISIT, **options):
    """Start a worker that has sent no command, after an older node has run a statement and gone."""
    old, run = await hosts.start_old()
    await run(statement)
    await old.stop()
    return await hosts.start(machine, serves=False, has_commanded=False, **options)


@pytest.mark.parametrize(
    ("edits", "has_rival", "gives_way"),
    [
        ([NO_COUPONS], True, GivesWay.AWAITS_DEPLOY),
        ([NO_COUPONS], False, GivesWay.NO),
        ([COUPONS, LIKES], True, GivesWay.NO),
    ],
)
async def test_a_reader_gives_way_at_its_start_only_if_it_drops_a_field_beside_other_code(
    hosts, edits, has_rival, gives_way
):
    await start_reader(hosts, shop(*edits), has_rival=has_rival)

    assert hosts.worker.own.code.gives_way == gives_way
    assert hosts.worker.leave.is_set() is bool(gives_way)


async def test_a_reader_beside_other_code_hands_over_only_for_a_command_that_needs_its_deploy(
    hosts,
):
    machine = shop(COUPONS, LIKES)
    node = await start_reader(hosts, machine, has_rival=True)

    await node.execute(machine.do, VISIT)
    assert not hosts.worker.leave.is_set()

    with pytest.raises(NotRunningError, match="hands the node over"):
        await node.execute(machine.do, LIKE)
    assert hosts.worker.leave.is_set()
    assert not state_of(node).is_deployed


async def test_a_reader_deploys_no_needed_field_while_another_node_has_other_code(hosts):
    machine = shop(COUPONS, LIKES)
    node = await start_reader(hosts, machine)
    await hosts.start(shop(COUPONS), serves=False, has_commanded=False)
    await node.query(machine.ask, "0")  # so that it has read the other node's offer

    with pytest.raises(DeployPending):
        await node.execute(machine.do, LIKE)

    assert state_of(node).runs_jobs
    assert not state_of(node).is_deployed


async def test_a_reader_that_drops_a_field_runs_no_command_beside_other_code(hosts):
    machine = shop(NO_COUPONS)
    node = await start_reader(hosts, machine, has_rival=True)

    with pytest.raises(NotRunningError, match="hands the node over"):
        await node.execute(machine.do, VISIT)

    assert not state_of(node).is_deployed


async def test_a_timer_that_needs_a_new_field_makes_no_reader_drop_another(hosts):
    machine = shop(NO_COUPONS, LIKES)
    node = await start_reader(hosts, machine, LIKE_LATER)

    await asyncio.sleep(6)
    assert state_of(node).runs_jobs
    assert not state_of(node).is_deployed

    await node.execute(machine.do, VISIT)
    assert state_of(node).is_deployed


async def test_a_timer_makes_a_reader_deploy_a_new_field_but_no_new_version(hosts):
    later_version = "\nclass Later(Shop, version=2): ...\n"
    release = edited(OLD + later_version, LENIENT, COUPONS, LIKES)
    node = await start_reader(hosts, release.Later, LIKE_LATER)

    await until(lambda: not state_of(node).watched[NEXT_DUE])

    assert await node.query(release.Shop.ask, "self.likes") == "1"
    assert state_of(node).version == 1


async def test_a_reader_abandons_its_check_when_another_node_becomes_the_service(hosts, check):
    old, _ = await hosts.start_old()
    machine = with_index()
    node = await hosts.start(machine, serves=False, has_commanded=False)
    await old.stop()
    await until(lambda: state_of(node).runs_jobs)
    check.hold()
    await node.execute(machine.do, VISIT)
    _, checking = node._core.committer.evaluator._deployer._checking

    await hosts.start(shop(COUPONS))

    await until(checking.cancelled)
    assert not state_of(node).runs_jobs
    assert not state_of(node).is_deployed


# Deploys that fail


async def test_a_lone_node_fails_the_command_whose_deploy_is_refused(tmp_path, monkeypatch):
    def refuse(*_):
        raise SchemaError("a row does not fit")

    older = shop()
    async with builder(older, tmp_path).build() as node:
        await node.execute(older.do, VISIT)

    machine = shop(COUPONS)
    async with builder(machine, tmp_path).build() as node:
        with monkeypatch.context() as patch:
            patch.setattr(Evaluation, "deploy", refuse)
            with pytest.raises(NotRunningError, match="outdated code: a row does not fit"):
                await node.execute(machine.do, VISIT)

        await node.execute(machine.do, VISIT)
        assert state_of(node).is_deployed
        assert await node.query(machine.ask, "self.visits") == "2"


async def test_a_node_goes_on_after_a_late_duplicate_and_deploys_once_that_is_gone(hosts, caplog):
    old, run = await hosts.start_old()
    machine = with_index()
    node = await hosts.start(machine)
    await run(ADD_DUPLICATE)
    await old.stop()

    await until(lambda: state_of(node).deploy_error == "SchemaError")
    await node.execute(machine.do, VISIT)
    assert caplog.text.count("the deploy does not take effect") == 1

    caplog.clear()
    await node.execute(machine.do, ADD_DUPLICATE)
    assert "street" in caplog.text  # the warning that the index is not enforced

    await node.execute(machine.do, "del self.customers[3], self.customers[4]")
    another = await hosts.start(shop(COUPONS))
    await another.stop()
    await until(lambda: state_of(node).is_deployed)


@pytest.mark.parametrize("has_peer", [False, True])
async def test_a_primary_worker_that_cannot_deploy_steps_down_unless_it_has_peers(hosts, has_peer):
    old, run = await hosts.start_old()
    machine = with_index()
    if has_peer:
        await hosts.start(machine)
    node = await hosts.start(machine, serves=False)
    await run(ADD_DUPLICATE)
    await old.stop()

    if has_peer:
        await node.execute(machine.do, VISIT)
    else:
        with pytest.raises(NotRunningError, match="cannot be deployed"):
            await node.execute(machine.do, VISIT)

    assert hosts.worker.leave.is_set() is not has_peer
    assert state_of(node).deploy_error == "SchemaError"


async def test_a_primary_worker_that_has_served_while_its_migration_waited_goes_on(hosts):
    old, run = await hosts.start_old(edited(OLD).Shop)
    machine = edited(NEW).Shop
    node = await hosts.start(machine, serves=True)
    await run(ADD_BAD)

    await old.stop()

    await until(lambda: state_of(node).deploy_error == "ConversionFailed")
    await node.execute(machine.do, VISIT)
    assert not hosts.worker.leave.is_set()


async def test_only_a_failover_starts_although_its_migration_fails(hosts):
    old, run = await hosts.start_old(edited(OLD).Shop)
    await run(ADD_BAD)
    await old.stop()
    machine = edited(NEW).Shop

    with pytest.raises(ConversionFailed):
        await hosts.start(machine, serves=True)
    node = await hosts.start(machine, serves=True, is_failover=True)

    assert state_of(node).deploy_error == "ConversionFailed"
    await node.execute(machine.do, VISIT)


async def test_a_failover_does_not_start_with_an_index_that_the_rows_break(hosts):
    _, run = await hosts.start_old()
    await run(ADD_DUPLICATE)

    with pytest.raises(SchemaError):
        await hosts.start(with_index(), serves=True, is_failover=True)


async def test_a_background_check_that_loses_its_state_is_repeated_for_the_next_command(
    hosts, check
):
    machine = with_index()
    node = await during_the_check(hosts, check, machine)

    check.error = DEngineError("the state was replaced")
    check.may_end.set()
    await asyncio.sleep(0.5)

    assert not state_of(node).is_deployed
    assert not state_of(node).deploy_error

    await node.execute(machine.do, VISIT)
    assert state_of(node).is_deployed


async def test_a_stop_abandons_the_check(hosts, check):
    node = await during_the_check(hosts, check, with_index())
    await asyncio.sleep(2)
    _, checking = node._core.committer.evaluator._deployer._checking

    await node.stop()

    await until(checking.cancelled)
