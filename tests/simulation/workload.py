"""What a seed needs of an application, and the promises that all of its clients check."""

import asyncio
from collections import Counter
from contextlib import contextmanager

from simulation import faults
from simulation.cluster import NotServingError
from simulation.promises import Promise
from simulation.world import dice, now

from dengine_sm import CommitLogError, DEngineError, NotRunningError
from dengine_sm.application import DeployPending
from dengine_sm.errors import (
    DataLossError,
    ProposalOutcomeUnknown,
    ResultLostError,
    SessionExpiredError,
)


class Workload:
    """An application with its clients."""

    releases: tuple
    """The machine that the hosts start with, and the one that a rolling deploy brings."""
    canary_share = 0.5
    """The share of the runs in which the faults meet two releases."""
    strains = faults.race_snapshots, faults.race_snapshots, faults.purge_past
    """The faults that are hardest on this application. Most runs begin with one of them alone."""
    pause_s = 2
    """The mean time between two steps of a client."""
    store_bytes = 300_000
    """The size of a small store, which the run can fill."""

    def __init__(self, cluster):
        self.cluster = cluster
        self._acknowledged = set()
        self._refused = {}

    async def begin(self):
        """Start what lasts for the whole run."""

    async def step(self):
        """Do one client's next piece of work."""

    async def write(self, host, seconds=0.0):
        """Send a host one command that changes nothing, and is slow if the machine allows that."""

    async def roll_out(self, faulty_s):
        """Begin the deploy, while other faults begin for `faulty_s`."""
        if dice().random() < self.canary_share:
            await asyncio.sleep(dice().uniform(0, faulty_s * 0.6))
            await faults.start_a_canary(dice().choice(self.cluster.hosts))

    def note_version_entry(self, service):
        """Check a process that is about to append a version entry."""

    def answer_refusal(self, service, error):
        """React to a start that is refused for its format, and tell whether that was right."""
        return False

    async def complete_deploy(self):
        """Bring all hosts to the last release, once the faults have ended."""
        for host in self.cluster.hosts:
            await faults.start_a_canary(host)

    async def await_deploy(self):
        """Wait for what follows a deploy, once the faults have ended and all hosts serve."""

    async def finish(self):
        """Wait for the work in the background, and check the final state."""

    async def damage(self):
        """End the run with a fault that nodes must not outlast."""
        del self.cluster.servers.records[len(self.cluster.servers.records) // 2 :]
        await asyncio.sleep(3)
        for service in (host.service for host in self.cluster.hosts if host.service.is_ready):
            Promise.LOSS_STOPS.check(type(service.failure) is DataLossError, repr(service.failure))

    @contextmanager
    def sending(self, *names):
        """Yield a host to send the named commands to, and note what the caller learns of them."""
        host = dice().choice(self.cluster.hosts)
        service = host.service
        began_s = now()
        try:
            yield host
        except (NotServingError, ConnectionError):
            pass
        except ResultLostError:
            self._acknowledged.update(names)
        except DeployPending as exc:
            self._refused |= dict.fromkeys(names, repr(exc))
        except DEngineError as exc:
            self.cluster.note(f"{host.name} answers {names} with {exc!r}")
            if _is_refusal(exc):
                self._refused |= dict.fromkeys(names, repr(exc))
            is_excused = self.cluster.troubled_s > began_s - 15 or service.may_be_refused
            Promise.SERVES.check(is_excused, repr(exc))
        else:
            self._acknowledged.update(names)

    def check_applied(self, names):
        """Compare the commands in the final state with what their callers were told."""
        counts = Counter(names)
        Promise.ONCE.check_equal(dict.fromkeys(counts, 1), counts)

        lost = sorted(self._acknowledged - counts.keys())
        Promise.DURABLE.check(not lost, f"the loss of {lost}")

        for name, error in self._refused.items():
            Promise.ABSENT.check(name not in counts, f"{name} after {error}")


def _is_refusal(error):
    """Tell whether an error says that nothing was committed; raise one that no fault explains."""
    if isinstance(error, SessionExpiredError):
        return error.outcome_known
    if isinstance(error, ProposalOutcomeUnknown):
        return False
    if isinstance(error, CommitLogError | NotRunningError):
        return True
    raise error


async def in_session(node, send):
    """Await `send(session)` as an impatient caller, who asks again until the outcome is known."""
    session = await node.open_session(timeout_s=90)
    try:
        async with asyncio.timeout(dice().choice([0.005, 0.02, 0.1, 5, 90])):
            return await send(session)
    except TimeoutError:
        pass

    try:
        return await session.settle()
    except (CommitLogError, NotRunningError) as exc:
        if session.is_settled:
            raise
        raise ProposalOutcomeUnknown(f"the session is not settled: {exc}") from exc
