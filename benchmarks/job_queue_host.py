"""What a host of `job_queue.py` does, through our connection or one to PySyncObj."""

from __future__ import annotations

import sys
import time
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from uuid import uuid4

from msgspec.json import encode

from benchmarks.custom_machine import in_threads
from dengine_sm import CustomConnection, connect

sys.path.append(str(Path(__file__).parents[1] / "examples/dengine-sm-queue"))
from dengine_sm_queue import Counts, JobQueueV3, QueueClient
from dengine_sm_queue.machine import CLOCK_MARGIN_MS
from dengine_sm_queue.messages import Claim, Enqueue

_BODY = "j" * 100
_SHORT_LEASE_MS = 150
_HOUR_MS = 3_600_000


def add_backlog(connection: CustomConnection, jobs: int) -> None:
    connection.execute_many(encode(Enqueue(uuid4().hex, _BODY)) for _ in range(jobs))


def lease_backlog(connection: CustomConnection, jobs: int) -> None:
    connection.execute_many(encode(Claim(uuid4().hex, _HOUR_MS)) for _ in range(jobs))

    counts = QueueClient(connection).counts()
    assert counts == Counts(ready=0, leased=jobs), counts


def work(connection: CustomConnection, workers: int, round_s: float) -> float:
    """Return the jobs a second."""
    queue = QueueClient(connection)

    def one_job(_: int) -> None:
        queue.enqueue(_BODY)
        is_acknowledged = queue.ack(queue.wait_for_job())
        assert is_acknowledged

    return in_threads(one_job, workers, round_s)


def abandon_a_lease(connection: CustomConnection) -> float:
    """Add a job and claim it; return the earliest time at which its lease may end."""
    queue = QueueClient(connection)
    queue.enqueue(_BODY)

    sent_s = time.monotonic()
    job = queue.claim(_SHORT_LEASE_MS)
    assert job is not None
    return sent_s + (_SHORT_LEASE_MS + CLOCK_MARGIN_MS) / 1000


def take_over(connection: CustomConnection) -> float:
    """Wait for an abandoned job, and return when it has arrived."""
    queue = QueueClient(connection)
    job = queue.wait_for_job()
    received_s = time.monotonic()

    assert job.attempt == 2
    queue.ack(job)
    return received_s


def answer_requests(pipe: Pipe, connection: CustomConnection) -> None:
    """Answer each tuple of one of these functions and its further arguments."""
    QueueClient(connection).claim()  # waits until the cluster commits
    pipe.send(None)
    for function, *arguments in iter(pipe.recv, None):
        pipe.send(function(connection, *arguments))


def serve_ours(pipe: Pipe, url: str) -> None:
    with connect(JobQueueV3, url) as connection, connection.serve():
        answer_requests(pipe, connection)
