"""Runs a workload under the settings and faults that a seed chooses."""

import asyncio
import math
from contextlib import asynccontextmanager, suppress
from functools import partial

from simulation import faults
from simulation.cluster import NotServingError
from simulation.promises import Promise
from simulation.rough_store import DROP_S
from simulation.world import dice, now

from dengine_sm import CommitLogError, DEngineError
from dengine_sm.application import SchemaError
from dengine_sm.application.failures import ConversionFailed
from dengine_sm.config import HistorySection
from dengine_sm.errors import ProposalOutcomeUnknown, StorageFormatError, UpgradeRequiredError
from dengine_sm.log._records import unpack_commands
from dengine_sm.node._readiness import why_not_ready

_FAULTY_S = 30
"""For how long new faults and calls begin."""


async def run_with_faults(workload_class, cluster):
    cluster.workload = workload = workload_class(cluster)
    _choose_settings(cluster)
    await cluster.start(workload.releases[0], dice().choice([2, 3, 3]))
    await workload.begin()

    async with asyncio.TaskGroup() as group:
        supervisors = [group.create_task(_supervise(host)) for host in cluster.hosts]
        await _work_under_faults(cluster)
        await workload.finish()
        await _check_snapshot(cluster)
        for one in supervisors:
            one.cancel()

    for host in cluster.hosts:
        if host.service.is_ready:
            host.check_node()
    _check_times(cluster)
    await workload.damage()


def _check_times(cluster):
    """Check that no entry is dated ahead. Late requests make many seem to be dated back."""
    servers = cluster.servers
    for record in servers.records:
        if record.kind == "log":
            _, time_ms, _, _ = unpack_commands(record)
            ahead_s = (time_ms - record.stored_ms) / 1000
            Promise.RIGHT_TIME.check(ahead_s <= cluster.time_error_s, f"an entry {ahead_s} s ahead")


def _choose_settings(cluster):
    cluster.distance_s = dice().choice([0.001, 0.002, 0.01, 0.04])
    cluster.transfer_s = dice().choice([0, 1, 6, 6])
    cluster.work_s = dice().choice([0, 0.2, 1])
    cluster.record_bytes = 32 << 10
    cluster.snapshot_bytes *= dice().choice([1, 2, 100])
    retained_bytes = dice().choice([0, 0, 0, 200_000])
    cluster.servers.max_bytes = dice().choice([math.inf] * 3 + [cluster.workload.store_bytes])
    # A store that is full of retained history refuses commands for good.
    retained_bytes = int(min(retained_bytes, cluster.servers.max_bytes / 3))
    cluster.history = HistorySection(max_bytes=retained_bytes)


async def _work_under_faults(cluster):
    async def repeat(step, pause_s):
        while now() + (wait_s := dice().expovariate(1 / pause_s)) < end_s:
            await asyncio.sleep(wait_s)
            await step()

    async def call_until_done(rollout):
        await asyncio.sleep(_FAULTY_S)
        while not rollout.done():
            await call_often()
            await asyncio.sleep(dice().expovariate(1 / workload.pause_s))

    async def call_often():
        # A call that hangs must not keep the other hosts idle.
        await asyncio.wait([clients.create_task(workload.step())], timeout=3)

    workload = cluster.workload
    kinds = faults.choose_faults(workload)
    cluster.note(f"the faults are {', '.join(one.__name__ for one in kinds)}")
    if dice().random() < 0.7:
        await _strain(cluster)
    elif dice().random() < 0.7:
        await faults.flap_alone(dice().choice(cluster.hosts))
    end_s = now() + _FAULTY_S

    async with _within(400, Promise.ENDS), asyncio.TaskGroup() as clients:
        for _ in range(3):
            clients.create_task(repeat(call_often, workload.pause_s))
        clients.create_task(repeat(partial(_ask_for_status, cluster), 5))

        async with asyncio.TaskGroup() as group:
            rollout = group.create_task(workload.roll_out(_FAULTY_S))
            clients.create_task(call_until_done(rollout))
            for _ in range(2):
                group.create_task(repeat(partial(faults.strike_at_random, cluster, kinds), 6))
            aimed = partial(faults.strike_at_a_delicate_moment, cluster, kinds)
            group.create_task(repeat(aimed, 0.5))

        cluster.note("the faults have ended")
        await _recover(cluster)


async def _strain(cluster):
    """Give a healthy cluster a single fault, so that no other one excuses a broken promise."""
    workload = cluster.workload
    async with _within(400, Promise.ENDS), asyncio.TaskGroup() as group:
        await workload.step()
        group.create_task(dice().choice(workload.strains)(dice().choice(cluster.hosts)))
        for _ in range(4):
            await asyncio.sleep(dice().expovariate(1))
            group.create_task(workload.step())
    await asyncio.sleep(DROP_S)


async def _ask_for_status(cluster):
    async def ask(node):
        node.status()
        node.statistics()
        await node.describe_log()
        with suppress(CommitLogError):
            await node.describe_machine()
        await why_not_ready(node._core)

    with suppress(NotServingError, ConnectionError):
        await dice().choice(cluster.hosts).call(ask)


@asynccontextmanager
async def _within(seconds, promise, observed="a wait"):
    timer = asyncio.get_running_loop().call_later(
        seconds, promise.check, False, f"{observed} of more than {seconds} s"
    )
    try:
        yield
    finally:
        timer.cancel()


# The supervisor of a host


async def _supervise(host):
    """Restart a host's process when it has ended, and upgrade one that is too old to serve."""
    while True:
        await asyncio.sleep(dice().uniform(0.1, 1))
        service = host.service
        is_running = service.is_ready and not (service.is_stopping or service.is_frozen)
        if service.is_gone and now() >= host.down_until_s and not host.cluster.is_kept_down:
            await _start(host)
        elif is_running and (service.failure or service.is_outdated):
            _check_lockout(service)
            host.machine = host.cluster.workload.releases[-1]
            await host.stop()


async def _start(host):
    cluster = host.cluster
    try:
        await host.start()
    except (ConnectionError, NotServingError):
        pass
    except DEngineError as exc:
        service = host.service
        cluster.note(f"{host.name} does not start: {exc!r}")
        if isinstance(exc, UpgradeRequiredError | SchemaError):
            is_excused = service.may_be_refused
            host.machine = cluster.workload.releases[-1]
        elif isinstance(exc, StorageFormatError):
            is_excused = cluster.workload.answer_refusal(service, exc)
        else:
            # A migration reports a full log with an error of its own.
            is_full = isinstance(exc, ConversionFailed) and "the log is too full" in str(exc)
            is_of_log = is_full or isinstance(exc, CommitLogError | ProposalOutcomeUnknown)
            is_excused = (
                is_of_log and max(host.troubled_s, cluster.servers.full_s) > service.began_s
            )
        Promise.STARTS.check(is_excused, f"on {host.name}, {exc!r}")
        host.down_until_s = now() + 2


def _check_lockout(service):
    service.host.check_node()
    if service.is_outdated:
        is_excused = service.may_seem_dead_since(now() - 20)
        Promise.NOT_LOCKED_OUT.check(is_excused, f"a deploy without {service.host.name}")


# After the faults


async def _recover(cluster):
    """Check that all hosts serve again, finish the rollout, and let a host join without files."""
    for host in cluster.hosts:
        host.down_until_s = 0
        host.store.transfer_s = 0
    cluster.work_s = 0
    await asyncio.gather(*map(_check_recovery, cluster.hosts))

    if any(one.is_replaced for one in cluster.services):
        await cluster.workload.complete_deploy()
    host = dice().choice(cluster.hosts)
    if dice().random() < 0.5 and host.service.is_serving:
        await host.stop()
        if host.service.is_gone:
            host.wipe()
    await asyncio.gather(*map(_check_recovery, cluster.hosts))
    await cluster.workload.await_deploy()


async def _check_recovery(host):
    while True:
        async with _within(60, Promise.STARTS, f"on {host.name}, a restart"):
            while not host.service.is_serving:
                await asyncio.sleep(0.2)

        service = host.service
        async with _within(10, Promise.RECOVERS, f"on {host.name}, a pause"):
            while service.is_serving:
                with suppress(DEngineError, ConnectionError):
                    await host.cluster.workload.write(host)
                    await host.call(lambda node: node.wait_ready())
                    return
                await asyncio.sleep(0.2)


async def _check_snapshot(cluster):
    host = dice().choice(cluster.hosts)
    if not host.service.is_serving:  # a task has killed it
        return

    async with _within(15, Promise.SAVES):
        await cluster.workload.write(host)
        taken = await host.call(lambda node: node.take_snapshot())
        while cluster.servers.published_index < taken.last_included.index:
            await asyncio.sleep(0.2)
