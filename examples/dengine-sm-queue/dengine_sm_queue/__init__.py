"""The backend `queue`: a job queue with visibility timeouts. Begin to read at `machine.py`."""

from typing import TYPE_CHECKING

from msgspec.json import encode

from dengine_sm import Backend, hookimpl
from dengine_sm_queue.client import QueueClient
from dengine_sm_queue.messages import COUNTS, HAS_WORK, Ack, Claim, Counts, Enqueue, Job
from dengine_sm_queue.version2 import JobQueueV2
from dengine_sm_queue.version3 import JobQueueV3

if TYPE_CHECKING:
    from dengine_sm.conformance import Workload

__all__ = ["Counts", "Job", "JobQueueV2", "JobQueueV3", "QueueClient"]


def workload() -> "Workload":
    """Return commands and queries for the conformance kit."""
    # Imported here, so that a node runs without the extra `conformance`.
    from dengine_sm.conformance import Workload

    commands = [
        Enqueue("r1", body="send the invoice"),
        Enqueue("r2", body="resize the photo"),
        Enqueue("r3", body="rebuild the index"),
        Claim("r4", lease_ms=100),
        Claim("r5", lease_ms=60_000),
        Ack("r6", job=2, attempt=1),
        Claim("r7", lease_ms=2000),
        Claim("r5", lease_ms=60_000),  # a retry, whose lease has ended
        Claim("r7", lease_ms=2000),  # a retry, whose lease lasts
    ]
    return Workload(
        name="queue",
        commands=[*map(encode, commands), b"nonsense"],
        queries=[HAS_WORK, COUNTS, b"nonsense"],
        grow=lambda number, text: encode(Enqueue(f"grow-{number}", body=text)),
    )


@hookimpl
def dengine_sm_backends() -> list[Backend]:
    """Register the newest version of the queue under the name of its entry point."""
    backend = Backend(
        "queue",
        JobQueueV3,
        contract_version=2,
        summary="a job queue with visibility timeouts",
        workload=workload,
    )
    return [backend]
