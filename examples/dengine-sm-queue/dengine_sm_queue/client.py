"""A typed client. For asyncio, use `connect_async`, and await the same calls."""

import time
from contextlib import closing
from typing import TypeVar
from uuid import uuid4

import msgspec

from dengine_sm import ClientError, CustomConnection, Rejected, ResultLostError
from dengine_sm_queue.messages import COUNTS, HAS_WORK, Ack, Claim, Command, Counts, Enqueue, Job
from dengine_sm_queue.request_ids import BUSY

T = TypeVar("T")

RETRY_S = 120
"""How long a command is retried. With the connection's `timeout_s`, keep it below `KEPT_MS`."""
_PAUSE_S = 0.2

_JOB_ID = msgspec.json.Decoder(int)
_JOB: msgspec.json.Decoder[Job | None] = msgspec.json.Decoder(Job | None)
_BOOL = msgspec.json.Decoder(bool)


class QueueClient:
    """The queue's calls on a connection, for any thread.

    A command raises `Rejected` if an argument is out of range. It raises `TimeoutError` if the
    queue stays busy or out of reach for `RETRY_S`; the command may then have run, or still run.
    """

    def __init__(self, connection: CustomConnection) -> None:
        self._connection = connection

    def enqueue(self, body: str) -> int:
        """Add a job, and return its id."""
        return self._send(Enqueue(uuid4().hex, body), _JOB_ID)

    def claim(self, lease_ms: int = 30_000) -> Job | None:
        """Lease the next job; return None if no job is ready.

        The lease begins when the claim is committed, so a late answer leaves less of it, or none.
        If the answer was lost, and the lease has ended before the retry, the result is None too.
        """
        return self._send(Claim(uuid4().hex, lease_ms), _JOB)

    def wait_for_job(self, lease_ms: int = 30_000) -> Job:
        """Lease the next job, and wait for one if necessary."""
        # Another worker may be quicker, so a claim can still find nothing after the wait.
        while (job := self.claim(lease_ms)) is None:
            self._wait_for_work()
        return job

    def ack(self, job: Job) -> bool:
        """Delete a finished job. False means that its lease had ended, so it may run again."""
        return self._send(Ack(uuid4().hex, job.id, job.attempt), _BOOL)

    def counts(self) -> Counts:
        """Return how many jobs there are."""
        return msgspec.json.decode(self._connection.query(COUNTS), type=Counts)

    def _wait_for_work(self) -> None:
        # Each wait needs a new watch. One that has yielded true would miss a brief false, and then
        # stay silent although there is work.
        with closing(self._connection.watch(HAS_WORK)) as answers:
            for answer in answers:
                if _BOOL.decode(answer):
                    return

    def _send(self, command: Command, decoder: msgspec.json.Decoder[T]) -> T:
        """Send the same bytes until they are answered; the request id lets them run only once."""
        encoded = msgspec.json.encode(command)
        give_up_s = time.monotonic() + RETRY_S

        while True:
            try:
                answer = self._connection.execute(encoded)
            except (ClientError, ResultLostError, Rejected) as error:
                if not _is_temporary(error):
                    raise
                if time.monotonic() >= give_up_s:
                    text = f"gave up on the request {command.request_id} after {RETRY_S} s: {error}"
                    raise TimeoutError(text) from error
                time.sleep(_PAUSE_S)
            else:
                assert answer is not None
                return decoder.decode(answer)


def _is_temporary(error: ClientError | ResultLostError | Rejected) -> bool:
    if isinstance(error, Rejected):
        return error.message == BUSY
    if isinstance(error, ResultLostError):  # the command has run, and a retry gets its answer
        return True
    # A retry would open a closed connection again.
    return not error.is_lasting and error.code != "CLOSED"
