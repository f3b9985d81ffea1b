"""The state machine. A job is ready until a worker claims it, and then leased.

An acknowledgement deletes the job. If none comes before the lease ends, the job is ready again.
"""

from collections import deque
from pathlib import Path

import msgspec
from msgspec import Struct
from sortedcontainers import SortedList

from dengine_sm import QueryError, SimpleStateMachine
from dengine_sm_queue.messages import (
    COUNTS,
    HAS_WORK,
    Ack,
    Claim,
    Command,
    Counts,
    Enqueue,
    Job,
    parse,
)
from dengine_sm_queue.request_ids import Request, RequestIds


class Lease(Struct):
    """A job that a worker holds."""

    job: Job
    ends_ms: int


class Saved(Struct):
    """The file of a snapshot. It has the requests too, because a retry may follow a restart."""

    last_job_id: int
    ready: list[Job]
    leases: list[Lease]
    requests: list[Request]


class JobQueue(SimpleStateMachine):
    """Hands each job to one worker at a time, until a worker acknowledges it."""

    snapshot_format = "queue/1"
    has_reproducible_snapshots = True
    has_forkable_state = True  # all state is in this process's memory, and `save` changes nothing

    def __init__(self) -> None:
        self.last_job_id = 0
        self.ready: deque[Job] = deque()
        self.leases: dict[int, Lease] = {}
        self.requests = RequestIds()
        self._lease_ends = SortedList()
        """An index of `leases`, with pairs of a lease's end and its job's id."""

    def apply(self, command: bytes) -> bytes:
        """Run a command, unless it is a retry. Every rejection comes before the first change."""
        parsed = parse(command)

        answer = self.requests.earlier_answer(parsed.request_id, command)
        if answer is None:
            answer = msgspec.json.encode(self._run(parsed))
            self.requests.remember(parsed.request_id, command, answer, self.entry.elapsed_ms)
        return answer

    def _run(self, command: Command) -> int | Job | bool | None:
        # Rejecting a holder's acknowledgement would make a finished job run again. Each lease has
        # only one, so the memory stays bounded.
        if not (isinstance(command, Ack) and self._holds_lease(command)):
            self.requests.require_room()

        match command:
            case Enqueue():
                return self._enqueue(command)
            case Claim():
                return self._claim(command)
            case Ack():
                return self._ack(command)

    def _enqueue(self, command: Enqueue) -> int:
        self.last_job_id += 1
        self.ready.append(Job(self.last_job_id, command.body))
        return self.last_job_id

    def _claim(self, command: Claim) -> Job | None:
        if not self.ready:
            return None

        job = self.ready.popleft()
        job.attempt += 1
        self._begin_lease(Lease(job, ends_ms=self.entry.elapsed_ms + command.lease_ms))
        return job

    def _ack(self, command: Ack) -> bool:
        if not self._holds_lease(command):
            return False

        self._end_lease(command.job)
        return True

    def _holds_lease(self, command: Ack) -> bool:
        # An expired lease is gone by now, because `on_deadline` runs before an entry's command.
        lease = self.leases.get(command.job)
        return lease is not None and lease.job.attempt == command.attempt

    def _begin_lease(self, lease: Lease) -> None:
        self.leases[lease.job.id] = lease
        self._lease_ends.add((lease.ends_ms, lease.job.id))

    def _end_lease(self, job_id: int) -> Job:
        lease = self.leases.pop(job_id)
        self._lease_ends.remove((lease.ends_ms, job_id))
        return lease.job

    def next_deadline(self) -> int | None:
        """Return when the next lease or request expires, on the clock `elapsed_ms`."""
        deadlines: list[int] = []
        if self._lease_ends:
            ends_ms, _ = self._lease_ends[0]
            deadlines.append(ends_ms)
        if (expiry_ms := self.requests.next_expiry_ms()) is not None:
            deadlines.append(expiry_ms)
        return min(deadlines, default=None)

    def on_deadline(self) -> None:
        """Do everything that is due, so that the next deadline is in the future."""
        now_ms = self.entry.elapsed_ms
        self.requests.forget_expired(now_ms)

        expired = []
        while self._lease_ends:
            ends_ms, job_id = self._lease_ends[0]
            if ends_ms > now_ms:
                break
            expired.append(self._end_lease(job_id))
        self._put_back(expired)

    def _put_back(self, expired: list[Job]) -> None:
        """Make jobs ready again, at the end of the queue."""
        self.ready.extend(expired)

    def query(self, query: bytes) -> bytes:
        """Answer `has_work` or `counts`."""
        if query == HAS_WORK:
            return msgspec.json.encode(bool(self.ready))
        if query == COUNTS:
            return msgspec.json.encode(Counts(ready=len(self.ready), leased=len(self.leases)))
        raise QueryError("expected has_work or counts")

    def prometheus_metrics(self) -> dict[str, float]:
        """Return the gauges that the node serves at `/metrics`."""
        return {
            "queue_ready_jobs": len(self.ready),
            "queue_leased_jobs": len(self.leases),
            "queue_request_bytes": self.requests.size_bytes,
        }

    def len(self) -> int:
        """Return the number of jobs, for the node's status."""
        return len(self.ready) + len(self.leases)

    def save(self, path: Path) -> None:
        """Write the state, without the index."""
        saved = Saved(
            last_job_id=self.last_job_id,
            ready=list(self.ready),
            leases=list(self.leases.values()),
            requests=list(self.requests.by_id.values()),
        )
        path.write_bytes(msgspec.msgpack.encode(saved))

    def load(self, path: Path) -> None:
        """Read the state, and build the index."""
        saved = msgspec.msgpack.decode(path.read_bytes(), type=Saved)
        self.last_job_id = saved.last_job_id
        self.ready = deque(saved.ready)
        self.requests = RequestIds(saved.requests)
        for lease in saved.leases:
            self._begin_lease(lease)
