"""The faults that a seed chooses from. Each is a coroutine that returns when the fault is over."""

import asyncio
from contextlib import ExitStack, suppress

from simulation.promises import Promise
from simulation.rough_store import DROP_S, REFUSALS
from simulation.world import dice, now

from dengine_sm import CommitLogError, Node, NotRunningError
from dengine_sm.errors import ProposalOutcomeUnknown, SnapshotError

_RECONNECT_S = 10
"""The time that STORE-12 gives a host to reconnect."""
_READ_LIMIT_S = 30
"""After this time, a node gives up the first read that hangs."""
_PAUSE_S = 2
"""The second after which a silent host loses the write lease, and a few round trips."""
_DOCUMENTED_ERRORS = CommitLogError, NotRunningError, ProposalOutcomeUnknown, SnapshotError
_MOMENTS = "start", "stop", "upload", "download", "large append", "rebuild"


def _a_while():
    return dice().choice([0.2, 2, 8, 15, 45]) * dice().uniform(0.6, 1)


async def host_at(cluster, moments, limit_s=8):
    """Return the next host that reaches one of the moments; None if no host does so soon."""
    with suppress(TimeoutError):
        async with asyncio.timeout(limit_s):
            return await cluster.next_moment(moments)
    return None


# Of a host's connection


async def _trouble(host, what, **of_store):
    with host.trouble(what, **of_store):
        await asyncio.sleep(_a_while())


async def lose_requests(host):
    await _trouble(host, "loses requests", loss=0.2)


async def lose_answers(host):
    await _trouble(host, "gets no answers", loses_answers=True)


async def deafen(host):
    await _trouble(host, "cannot read", is_deaf=True)


async def silence(host):
    await _trouble(host, "has calls that hang", is_silent=True)


async def slow_down(host):
    await _trouble(host, "has a slow link", delay_s=dice().choice([0.1, 0.5, 2]))


async def refuse(host):
    refusal = dice().choice([*REFUSALS])
    await _trouble(host, f"is refused {refusal}", refusal=refusal)


async def break_off(host):
    """Lose the answer to an append, and keep the host from finding out what became of it."""
    host = await host_at(host.cluster, ["append"]) or host
    with host.trouble("loses an answer", loses_answers=True):
        await asyncio.sleep(0.1)
    await dice().choice([refuse, refuse, cut_off])(host)


async def cut_off(host):
    service = host.service
    was_ready = service.is_ready
    seconds = _a_while()
    with host.cut_off():
        await asyncio.sleep(seconds)
        if seconds > 10 and was_ready and service.is_serving and service.paused_s < now() - 10:
            Promise.CUT_OFF.check(service.node.outage, f"no outage on {host.name}")


async def flap(host, appends=None):
    """Cut a writing host off, and again at one of its first appends after the recovery.

    Return how long another host's write takes during the second cut. The appends of a `Machine` are
    the effect that has lost meanwhile, the reservation of the write lease, and the new effect.
    """
    cluster = host.cluster
    write = cluster.workload.write
    other = dice().choice([one for one in cluster.hosts if one is not host])

    async def timed_write():
        began_s = now()
        await _try(write(other))
        return now() - began_s

    async with asyncio.TaskGroup() as group:
        with host.cut_off():
            group.create_task(_try(write(host)))
            group.create_task(_try(write(other)))
            await asyncio.sleep(dice().uniform(3, 20))

        with suppress(TimeoutError):
            async with asyncio.timeout(2 * DROP_S):
                for _ in range(appends or dice().choice([1, 2, 3, 3, 3, 4])):
                    while await cluster.next_moment(["append"]) is not host:
                        pass

        with host.cut_off():
            pause = group.create_task(timed_write())
            await asyncio.sleep(dice().uniform(4, 12))
    return pause.result()


async def flap_alone(host, appends=None):
    """Let a host flap while no other fault or slow command can excuse a pause."""
    pause_s = await flap(host, appends)
    Promise.OTHERS_GO_ON.check(pause_s < _PAUSE_S, f"a pause of {pause_s:.1f} s")


async def hang_a_read(host):
    # Each read that hangs doubles the node's patience.
    if host.hung_until_s > 0 or host.has_been_silent:
        return

    host.hung_until_s = now() + 1.5 + _READ_LIMIT_S
    with host.trouble("waits for a read"):
        with host.trouble("begins a read that hangs", hangs_read=True):
            await asyncio.sleep(1.5)
        await asyncio.sleep(_READ_LIMIT_S)


# Of the servers


async def outage(host):
    """Cut all hosts off. This one reconnects first, and the others within the time of STORE-12."""

    async def cut(one):
        later_s = 0.5 if one is host else spread_s * dice().uniform(0.9, 1)
        with one.trouble("is in an outage", is_shared=True, **{kind: True}):
            await asyncio.sleep(end_s - now() + later_s)

    kind = dice().choice(["is_cut", "is_cut", "is_silent"])
    spread_s = dice().choice([1, *[_RECONNECT_S - DROP_S] * 3])
    end_s = now() + 3 + _a_while()
    host.cluster.outage_ends.append(end_s)
    await asyncio.gather(*map(cut, host.cluster.hosts))


async def fill_the_disk(host):
    with ExitStack() as stack:
        for one in host.cluster.hosts:
            stack.enter_context(one.trouble("finds the store full", is_full=True))
        await asyncio.sleep(_a_while())


async def set_servers_clock(host):
    by_s = dice().uniform(-20, 20)
    host.cluster.note(f"the clock of the log's servers jumps by {by_s:+.1f} s")
    host.cluster.servers.jump(by_s)
    host.cluster.jumps.append((now(), max(0, by_s)))
    host.cluster.skews_s.append(host.cluster.servers.skew_s)


# Of a host's process


async def pause(host):
    if not host.service.is_frozen:
        with host.paused():
            await asyncio.sleep(_a_while())


async def restart(host):
    host.down_until_s = now() + _a_while() / 2
    await host.stop()


async def kill(host):
    if not host.service.is_gone:
        host.down_until_s = now() + _a_while() / 2
        host.kill()
        if dice().random() < 0.5:
            host.wipe()
        elif dice().random() < 0.5:
            host.damage_a_snapshot()


async def kill_all(host):
    for one in host.cluster.hosts:
        await kill(one)


async def interrupt(host):
    """Keep a host from completing the step that it has just begun."""
    kinds = kill, kill, kill_all, cut_off, lose_answers, outage, pause, restart
    await dice().choice(kinds)(host)


async def set_clock(host):
    host.set_clock(dice().uniform(-25, 25))
    host.cluster.skews_s.append(host.skew_s)


async def break_clock(host):
    """Set a clock far off, for good or for a while. In one run, this hits only one host."""
    cluster = host.cluster
    host = cluster.wrong_host = cluster.wrong_host or host
    wrong_s = dice().choice([-1, 1, 1]) * dice().choice([900, 3600, 86_400, 400 * 86_400])
    host.set_clock(wrong_s)
    if dice().random() < 0.3:
        await dice().choice([restart, kill, kill_all])(host)
    await asyncio.sleep(_a_while())

    service = host.service
    if service.is_ready and not service.is_stopping and host.skew_s == wrong_s:
        host.check_node()
        with suppress(NotRunningError, ConnectionError):
            problem = await host.call(_clock_problem)
            # A host learns the other clocks from records, which a full store refuses.
            is_excused = host.skew_s != wrong_s or host.has_found_store_full
            Promise.WRONG_CLOCK_SHOWN.check(problem or is_excused, f"nothing on {host.name}")

    if dice().random() < 0.5:
        host.set_clock(0)


async def _clock_problem(node):
    return node.status().clock_problem


# Of clients and operators


async def burst(host):
    hosts = dice().choice([[host], host.cluster.hosts])
    count, seconds = dice().choice([(30, 0.2), (12, 0.6), (4, 1.7)])
    host.cluster.note(f"{[one.name for one in hosts]} get {count} commands of {seconds} s")
    await asyncio.gather(
        *(_try(host.cluster.workload.write(one, seconds)) for one in hosts * count)
    )


async def _try(call):
    with suppress(*_DOCUMENTED_ERRORS, ConnectionError):
        await call


async def take_snapshot(host, after_s=0):
    async def back_up(node):
        return [piece async for piece in node.backup()]

    await asyncio.sleep(after_s)
    await _try(host.cluster.workload.write(host))
    host.cluster.note(f"{host.name} asks for a snapshot")
    await _try(host.call(dice().choice([Node.take_snapshot, Node.defragment, back_up])))


async def race_snapshots(host):
    hosts = dice().choices(host.cluster.hosts, k=6)
    await asyncio.gather(*(take_snapshot(one, dice().uniform(0, 6)) for one in hosts))


async def purge_past(host):
    """Let a host lag while the others take so many snapshots that it has to download one."""
    others = [one for one in host.cluster.hosts if one is not host]
    kind = dice().choice(["is_cut", "is_deaf"])
    with host.trouble("lags", **{kind: True}), suppress(TimeoutError):
        async with asyncio.timeout(20):
            for _ in range(3):
                await take_snapshot(dice().choice(others))

    if dice().random() < 0.6 and await host_at(host.cluster, ["download"]) is host:
        await dice().choice([restart, restart, kill, cut_off, refuse])(host)


async def _install(host, machine):
    host.machine = machine
    if host.service.machine != machine:
        await host.stop()


async def start_a_canary(host):
    await _install(host, host.cluster.workload.releases[-1])


async def undo_a_canary(host):
    await _install(host, host.cluster.workload.releases[0])


async def interrupt_a_rollout(host):
    """Let an outage meet a canary, during its start or afterwards."""
    await start_a_canary(host)
    await asyncio.sleep(dice().choice([0, 3, 6]) * dice().random())
    await outage(host)


async def roll_back(host):
    await start_a_canary(host)
    await asyncio.sleep(_a_while() / 2)
    await undo_a_canary(host)


async def deploy(host):
    for one in host.cluster.hosts:
        await start_a_canary(one)
        await asyncio.sleep(dice().uniform(0, 5))


async def deploy_at_once(host):
    await asyncio.gather(*map(start_a_canary, host.cluster.hosts))


async def stop_all_and_install(cluster, machine):
    """Stop all hosts, in turn or at once; their supervisors then start them with this machine."""
    cluster.note("the operator stops all hosts")
    cluster.is_kept_down = True
    if dice().random() < 0.5:
        await asyncio.gather(*(host.stop() for host in cluster.hosts))

    for host in dice().sample(cluster.hosts, len(cluster.hosts)):
        await host.stop()
        while not host.service.is_gone:  # a fault may have begun the stop
            await asyncio.sleep(0.2)

    for host in cluster.hosts:
        host.machine = machine
    cluster.is_kept_down = False


_OF_THE_LOG = (
    *(lose_requests, lose_answers, deafen, silence, slow_down, refuse, cut_off, hang_a_read),
    *(outage, outage, outage, break_off, break_off, fill_the_disk, flap),
)
_OF_PROCESSES = pause, restart, restart, kill, kill, kill_all, set_clock, set_servers_clock
_OF_USERS = burst, race_snapshots, purge_past, purge_past, roll_back, deploy, deploy_at_once


def choose_faults(workload):
    """Return a few kinds of fault. With all kinds, no host would be healthy for long."""
    kinds = dice().sample(_OF_THE_LOG, dice().choice([0, 1, 1, 2, 3]))
    kinds += dice().sample(_OF_PROCESSES, dice().choice([0, 0, 1, 2]))
    kinds += [break_clock] * (dice().random() < 0.35)
    return kinds + dice().sample(_OF_USERS + workload.strains, dice().choice([1, 2]))


async def strike_at_random(cluster, kinds):
    await dice().choice(kinds)(dice().choice(cluster.hosts))


async def strike_at_a_delicate_moment(cluster, kinds):
    """Wait a while for a host to start, stop or transfer something, and give it a fault then."""
    moments = _MOMENTS if dice().random() < 0.8 else ["append"]
    if (host := await host_at(cluster, moments)) is None:
        return
    await asyncio.sleep(cluster.distance_s * dice().choice([2, 10, 50]) * dice().random())
    harmful = [one for one in kinds if one not in _OF_USERS]
    await dice().choice(harmful or kinds)(host)
