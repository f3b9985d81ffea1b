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
from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm._connect.application.machine import TypedMachine
from dengine_sm._connect.election.decisions import Candidate
from dengine_sm._connect.election.fingerprint import GivesWay, fingerprint_of
from dengine_sm._connect.election.worker import WorkerState
from dengine_sm._connect.primary.processes import LiveProcesses
from dengine_sm._connect.target import resolve
from dengine_sm.application._deploy.progress import CheckProgress, recorded
from dengine_sm.application._model import periodic
from dengine_sm.application._runtime.executor import Evaluation
from dengine_sm.application.failures import ConversionFailed, SchemaError
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._internal import build_as
from dengine_sm.node._role import Role

pytestmark = [pytest.mark.usefixtures("virtual_time"), pytest.mark.one_python]

COUPONS = "visits: int = 0", "visits: int = 0; coupons: int = 0"
NO_COUPONS = "(Machine", "(Machine, dropped=['coupons']"
UNIQUE = "Table[int, Customer]", "Table[int, Customer] = table(unique=['street'])"
ADD_DUPLICATE = "self.customers.add(Customer('n', '1 Elm'))"
VISIT = "self.visits += 1"
LIKES = "visits: int = 0", "visits: int = 0; likes: int = 0"
LIKE = "self.likes += 1"
HOURLY = (
    "    @query",
    """
    @every(timedelta(hours=1))
    @command
    def tick(self) -> None: ...

    @query""",
)


def shop(*edits):
    return edited(OLD, *edits).Shop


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

    async def start(self, machine, *, serves=False, is_failover=False):
        """Start a `Node`; with `serves`, as the primary worker of `connect`."""
        path = self._directory / f"host-{next(self._numbers)}"
        role = Role()
        if serves:
            role = Role(processes=self._processes(machine, path))
            role.processes.follows_same_code = is_failover

        log = SharedLog(path / "log", VirtualStore(self._directory / "log.db"), timeout_s=10)
        node = build_as(role, builder(machine, path).commit_log(log))
        self._stack.push_async_callback(node.stop)
        await node.start()
        return node

    def _processes(self, machine, path):
        directory = resolve(path).as_service()
        description = TypedMachine(machine).describe()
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


@pytest.mark.parametrize("serves", [False, True])
async def test_a_node_or_a_worker_that_serves_deploys_an_index_at_its_start(hosts, serves):
    old, _ = await hosts.start_old()
    await old.stop()

    node = await hosts.start(with_index(), serves=serves)

    assert state_of(node).is_deployed


async def test_a_worker_that_serves_stores_a_new_schedule_at_its_start(hosts):
    await hosts.start_old(shop())

    node = await hosts.start(shop(HOURLY), serves=True)

    assert [*periodic.stored_in(state_of(node).rows)] == ["tick"]


async def test_a_worker_with_older_code_than_the_state_would_give_way(hosts):
    await hosts.start_old(shop())
    await hosts.start(shop(COUPONS), serves=True)

    await hosts.start(shop(), serves=True)

    assert hosts.worker.own.code.gives_way == GivesWay.OUTDATED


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
async def test_a_command_during_a_deploy_waits_only_for_a_short_check(hosts, check, is_long):
    old, _ = await hosts.start_old()
    machine = with_index()
    node = await hosts.start(machine, serves=True)
    if is_long:
        check.hold()
    await old.stop()
    await until(lambda: not node._core.committer.evaluator._deployer.offer.peers.other_code)

    await node.execute(machine.do, VISIT)

    assert state_of(node).is_deployed is not is_long


async def test_a_removed_schedule_ends_once_the_older_node_has_stopped(hosts):
    old, _ = await hosts.start_old(shop(HOURLY, ("hours=1", "seconds=9")))
    node = await hosts.start(shop(HOURLY, ("@every(timedelta(hours=1))", "")), serves=True)
    assert periodic.stored_in(state_of(node).rows)

    await old.stop()
    await asyncio.sleep(10)

    assert not periodic.stored_in(state_of(node).rows)


async def test_a_migration_that_has_waited_runs_once_when_the_older_node_stops(hosts):
    old, _ = await hosts.start_old(edited(OLD).Shop)
    release = edited(NEW)
    node = await hosts.start(release.Shop)
    release.RUNS.clear()

    await old.stop()

    await until(lambda: state_of(node).is_deployed)
    assert await node.query(release.Shop.ask, ADDRESSES) == BOTH
    assert release.RUNS == [1, 2]


async def test_the_check_before_a_waiting_deploy_shows_its_progress_to_the_other_nodes(
    hosts, check
):
    old, run = await hosts.start_old()
    await run(f"self.call_later(timedelta(seconds=5), Shop.do, {VISIT!r})")
    node = await hosts.start(with_index(), serves=True)
    check.hold()
    await old.stop()

    await until(lambda: recorded(state_of(node).rows))

    check.may_end.set()
    await until(lambda: state_of(node).is_deployed)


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

    with pytest.raises(DeployPending, match="street"):
        await node.execute(machine.do, ADD_DUPLICATE)

    await node.execute(machine.do, "del self.customers[3]")
    another = await hosts.start(shop(COUPONS))
    await another.stop()
    await until(lambda: state_of(node).is_deployed)


@pytest.mark.parametrize("has_peer", [False, True])
async def test_a_primary_worker_that_cannot_deploy_steps_down_unless_it_has_peers(hosts, has_peer):
    old, run = await hosts.start_old()
    machine = with_index()
    if has_peer:
        await hosts.start(machine)
    node = await hosts.start(machine, serves=True)
    await run(ADD_DUPLICATE)

    await old.stop()

    await until(lambda: state_of(node).deploy_error)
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
