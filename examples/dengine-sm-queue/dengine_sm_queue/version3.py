"""The third version of the queue, which changes what a retry gets."""

import msgspec
from msgspec import Struct

from dengine_sm_queue.messages import Ack, Claim, Command, Enqueue, Job, parse
from dengine_sm_queue.version2 import JobQueueV2

_EARLIER_FORMATS = ("queue/1", "queue/2")


class Claimed(Struct):
    """What the queue remembers of a claim that has found a job.

    The earlier versions remember the whole `Job`. Its JSON has these fields too, so the answers
    that they have saved need no conversion.
    """

    id: int
    attempt: int


_CLAIMED: msgspec.json.Decoder[Claimed | None] = msgspec.json.Decoder(Claimed | None)


class JobQueueV3(JobQueueV2):
    """Remembers a claim without its job's body, so that large jobs do not fill the memory."""

    snapshot_format = "queue/3"
    readable_formats = _EARLIER_FORMATS
    same_commands_as = _EARLIER_FORMATS

    def apply(self, command: bytes) -> bytes:
        """Run a command, unless it is a retry. Every rejection comes before the first change."""
        if self.entry.format in _EARLIER_FORMATS:
            return super().apply(command)

        parsed = parse(command)
        remembered = self.requests.earlier_answer(parsed.request_id, command)
        if remembered is None:
            result = self._run_first_time(parsed)
            kept = Claimed(result.id, result.attempt) if isinstance(result, Job) else result
            self.requests.remember(
                parsed.request_id, command, msgspec.json.encode(kept), self.entry.elapsed_ms
            )
            return msgspec.json.encode(result)

        if isinstance(parsed, Claim):
            claimed = _CLAIMED.decode(remembered)
            return msgspec.json.encode(self._leased_job(claimed))
        return remembered

    def _run_first_time(self, command: Command) -> int | Job | bool | None:
        # As in the earlier versions, the holder of a lease can always acknowledge its job.
        if not (isinstance(command, Ack) and self._holds_lease(command)):
            self.requests.require_room_for_id()

        match command:
            case Enqueue():
                return self._enqueue(command)
            case Claim():
                return self._claim(command)
            case Ack():
                return self._ack(command)

    def _leased_job(self, claimed: Claimed | None) -> Job | None:
        """Return the job of an earlier claim, unless that claim's lease has ended."""
        if claimed is None:
            return None

        lease = self.leases.get(claimed.id)
        if lease is None or lease.job.attempt != claimed.attempt:
            return None
        return lease.job
