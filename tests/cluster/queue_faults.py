"""Breaks the cluster of the example queue, and upgrades it to its third version meanwhile.

    python tests/cluster/queue_faults.py --log peers --seconds 300

Producers and workers use the example's client, and each attempt of a command goes to a random
node. The workers abandon some leases. At the end: the log has switched, every added job was
acknowledged once, no command has run twice, no lease has ended early by this host's clock, and the
snapshots are equal.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing, suppress
from itertools import count
from pathlib import Path

import attrs
from custom_faults import alarms_in
from faults import NODES, PATIENCE_S, main, until_answered
from support.polling import until_async

from dengine_sm import ClientError, ResultLostError, connect
from dengine_sm.client import Client

sys.path.append(str(Path(__file__).parents[2] / "examples/dengine-sm-queue"))
from dengine_sm_queue import Counts, JobQueueV2, JobQueueV3, QueueClient

LEASE_MS = 1000
_ROUNDING_MS = 2
"""The log's clock counts whole milliseconds."""
_TIMEOUT_S = 2
"""The timeout of a call is short, so that the example's client has to retry."""
_PRODUCERS, _WORKERS = 3, 6
_TOO_OLD = "it needs the upgrade"


@attrs.frozen
class Lease:
    """The queue has begun this lease between two times of the monotonic clock."""

    sent_s: float
    received_s: float


@attrs.define
class Told:
    """What clients were told."""

    added: list = attrs.field(factory=list)
    """Pairs of a job's id and its body."""
    claimed: list = attrs.field(factory=list)
    """Pairs of a job and its `Lease`."""
    acknowledged: Counter = attrs.field(factory=Counter)
    """By the job's id, how many acknowledgements have succeeded."""
    refused_after_ms: list = attrs.field(factory=list)
    """For each refused acknowledgement, the longest time that its lease can have lasted."""
    empty_retries: list = attrs.field(factory=list)
    """The claims that got null after an attempt in doubt, which may have leased a job."""


class AnyNode:
    """The connection of one client. It sends each attempt to a random node, and counts them."""

    def __init__(self, connections, seen, told, rng):
        self._connections = connections
        self._seen = seen
        self._told = told
        self._rng = rng
        self._loop = asyncio.get_running_loop()
        self._is_closed = False
        self._command = None
        self._is_in_doubt = False
        self.sent_s = 0.0
        """When the first attempt of the latest command began."""

    def close(self):
        """End the client's retries, which would open the connections again and delay the exit."""
        self._is_closed = True

    def execute(self, command):
        if self._is_closed:
            raise ClientError("the run is over", code="CLOSED")

        if command != self._command:
            self._command = command
            self._is_in_doubt = False
            self.sent_s = time.monotonic()

        node = self._rng.choice(NODES)
        try:
            answer = self._connections[node].execute(command)
        except (ClientError, ResultLostError) as exc:
            may_have_run = isinstance(exc, ResultLostError) or not exc.outcome_known
            self._seen.unknown += may_have_run
            self._is_in_doubt |= may_have_run
            raise

        if self._is_in_doubt and answer == b"null":
            self._told.empty_retries.append(command)
        self._loop.call_soon_threadsafe(self._seen.acknowledged, node)
        return answer

    def query(self, query):
        return self._rng.choice(self._connections).query(query)

    def watch(self, query):
        return self._rng.choice(self._connections).watch(query)


async def produce(connection, seen, rng, told, is_over):
    queue = QueueClient(connection)
    name = f"{rng.getrandbits(32):x}"
    for number in count():
        if is_over.is_set():
            return
        body = f"{name}-{number}"
        told.added.append((await asyncio.to_thread(queue.enqueue, body), body))
        await seen.pace(rng)


async def work(connection, rng, told):
    """Acknowledge most jobs at once, some around the end of their lease, and some never."""
    queue = QueueClient(connection)
    while True:
        try:
            job = await asyncio.to_thread(queue.wait_for_job, LEASE_MS)
        except ClientError:  # the watch could not begin
            await asyncio.sleep(0.1)
            continue
        lease = Lease(connection.sent_s, received_s=time.monotonic())
        told.claimed.append((job, lease))

        luck = rng.random()
        if luck < 0.2:
            continue
        if luck < 0.3:
            await asyncio.sleep(rng.uniform(0.8, 1.3) * LEASE_MS / 1000)

        if await asyncio.to_thread(queue.ack, job):
            told.acknowledged[job.id] += 1
        else:
            told.refused_after_ms.append((time.monotonic() - lease.sent_s) * 1000)


class Upgrade:
    """Restarts the nodes with the third version, one at a time."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._nodes = cluster.nodes
        self._rng = cluster.new_rng()
        self._old = self._rng.sample(NODES, len(NODES))
        self.overtaken = 0
        """How often an old node has stopped, because the others switched while it was away."""

        for node in NODES:
            self._nodes.arguments[node] = ["--machine", "dengine_sm_queue:JobQueueV2"]
            self._nodes.environments[node] = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}

    def _install(self):
        """Give the next old node the new code for its next start, and return its number."""
        node = self._old.pop()
        # Only the last host is hasty. An earlier one would take a frozen old host for upgraded.
        is_hasty = not self._old and not self._cluster.given.full_grace
        module = "hasty_queue" if is_hasty else "dengine_sm_queue"
        self._nodes.arguments[node] = ["--machine", f"{module}:JobQueueV3"]
        return node

    async def next_node(self, _hold=None):
        """Upgrade a node; if all have the new version, restart one."""
        await self._nodes.restart_cleanly(self._install() if self._old else self._rng.choice(NODES))

    async def follow_early_switch(self):
        """Upgrade the old nodes if the log switches without them, which the guarantees allow."""
        while True:
            for words in [one for one in self._nodes.ended if _TOO_OLD in one]:
                self._nodes.ended.remove(words)
                self.overtaken += 1
                while self._old:
                    self._install()
            await asyncio.sleep(0.5)

    async def finish(self):
        """Upgrade the remaining nodes, and wait for the switch."""
        while self._old:
            await self.next_node()
            await self._cluster.seen.until_written()

        await until_async(self.has_switched, "the switch", timeout_s=PATIENCE_S, interval_s=0.3)

    async def has_switched(self):
        """Tell whether the first node's log has the third version."""
        async with Client(self._nodes.targets[0], timeout_s=20) as client:
            shared_log = (await until_answered(client.status))["shared_log"]
        return shared_log.get("versions", {}).get("log") == JobQueueV3.snapshot_format


def judge(told, figures):
    """Return what is wrong with the answers, of which every command got one."""
    leases = defaultdict(dict)
    for job, lease in told.claimed:
        leases[job.id][job.attempt] = lease

    # The next holder cannot have got a job before the previous lease ended.
    handed_on_after_ms = [
        (attempts[number + 1].received_s - lease.sent_s) * 1000
        for attempts in leases.values()
        for number, lease in attempts.items()
        if number + 1 in attempts
    ]
    lasted_ms = handed_on_after_ms + told.refused_after_ms
    figures["jobs"] = len(told.added)
    figures["expired_leases"] = len(handed_on_after_ms)
    figures["refused_acknowledgements"] = len(told.refused_after_ms)
    figures[f"shortest_expired_lease_of_{LEASE_MS}_ms"] = round(min(lasted_ms, default=0), 1)

    # No worker hears of a lease only if it has ended before the retry of its claim.
    unseen_leases = [
        (job, attempt)
        for job, known in leases.items()
        for attempt in range(1, max(known))
        if attempt not in known
    ]
    figures["unseen_leases"] = len(unseen_leases)

    claims = Counter((job.id, job.attempt) for job, _ in told.claimed)
    return {
        "lost": [job for job, _ in told.added if not told.acknowledged[job]],
        "acknowledged_twice": [job for job, times in told.acknowledged.items() if times > 1],
        "added_twice_or_changed": [
            *{(job.id, job.body) for job, _ in told.claimed} - {*told.added}
        ],
        "id_given_twice": len(told.added) - len(dict(told.added)),
        "leased_twice": [claim for claim, times in claims.items() if times > 1],
        "claim_ran_twice": unseen_leases[len(told.empty_retries) :],
        "leases_ended_early": [one for one in lasted_ms if one < LEASE_MS - _ROUNDING_MS],
        "no_lease_expired": not handed_on_after_ms,
    }


async def until_drained(connection, told):
    """Wait until the queue is empty, and the workers have got the answers that say so."""

    async def is_empty():
        with suppress(ClientError):
            return await asyncio.to_thread(QueueClient(connection).counts) == Counts(0, 0)

    def has_all_answers():
        wrong = judge(told, figures={})
        return not (wrong["lost"] or wrong["claim_ran_twice"])

    await until_async(is_empty, "an empty queue", timeout_s=PATIENCE_S, interval_s=0.2)
    with suppress(AssertionError):  # the report names the jobs
        await until_async(has_all_answers, timeout_s=30, interval_s=0.2)


async def run(cluster, wrong, figures):
    seen = cluster.seen
    told = Told()
    is_over = asyncio.Event()
    upgrade = Upgrade(cluster)
    cluster.node_faults["upgrade-node"] = upgrade.next_node
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(32))

    async with AsyncExitStack() as stack:
        stack.callback(lambda: wrong.update(alarms=alarms_in(cluster.directory)))

        # Clients of both versions run before and after the switch.
        of_each_version = [
            [
                stack.enter_context(
                    closing(connect(version, f"http://{one}", timeout_s=_TIMEOUT_S))
                )
                for one in cluster.nodes.targets
            ]
            for version in (JobQueueV2, JobQueueV3)
        ]

        def new_connection(number):
            connection = AnyNode(of_each_version[number % 2], seen, told, cluster.new_rng())
            return stack.enter_context(closing(connection))

        await stack.enter_async_context(cluster.running())
        cluster.add_helper(upgrade.follow_early_switch())
        producers = [
            cluster.add_helper(produce(new_connection(at), seen, cluster.new_rng(), told, is_over))
            for at in range(_PRODUCERS)
        ]
        for at in range(_WORKERS):
            cluster.add_client(work(new_connection(at), cluster.new_rng(), told))

        await cluster.break_things()
        figures["switched_during_faults"] = await upgrade.has_switched()
        await upgrade.finish()
        await seen.until_written(writes=10)

        is_over.set()
        await asyncio.wait(producers)
        await until_drained(new_connection(0), told)

        async with cluster.at_rest() as clients:
            wrong |= judge(told, figures)
            wrong |= await cluster.compare(clients)

    figures["stops_of_overtaken_old_nodes"] = upgrade.overtaken


def add_flags(add):
    add("--full-grace", action="store_true", help="wait the whole minute before the switch")


if __name__ == "__main__":
    main(__doc__, run, ["file"] * 3, keepers="nodes", add_flags=add_flags)
