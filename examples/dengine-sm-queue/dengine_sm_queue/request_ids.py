"""Remembers the answers to recent commands, so that a retry does not run again."""

from collections import OrderedDict
from collections.abc import Iterable
from zlib import crc32

from msgspec import Struct

from dengine_sm import Rejected

# These numbers are rules of the machine. A change needs a new version, and none may be an option.
KEPT_MS = 300_000
"""An answer is kept for at least this long."""
MAX_BYTES = 256 << 20
"""New commands are rejected while the answers take this much memory."""
_OVERHEAD_BYTES = 350
"""The memory that a request takes beside its answer, roughly."""
_STEP_MS = 10_000
"""Requests expire in groups, because each deadline of an idle machine costs a log entry."""

BUSY = "too many recent requests; try again later"


class Request(Struct, array_like=True, gc=False):
    """A command that has run."""

    id: str
    checksum: int
    answer: bytes
    expires_ms: int


class RequestIds:
    """The recent requests, the oldest first."""

    def __init__(self, requests: Iterable[Request] = ()) -> None:
        self.by_id: OrderedDict[str, Request] = OrderedDict()
        self.size_bytes = 0
        for request in requests:
            self._add(request)

    def earlier_answer(self, request_id: str, command: bytes) -> bytes | None:
        """Return the answer if the command has run, and None if it may run now.

        Raises:
            Rejected: the id belongs to another command, or there is no room for a new id.
        """
        request = self.by_id.get(request_id)
        if request is None:
            # Dropping the oldest id instead would let its retry run a second time.
            if self.size_bytes >= MAX_BYTES:
                raise Rejected(BUSY)
            return None

        if request.checksum != crc32(command):
            raise Rejected(f"the request id {request_id!r} belongs to another command")
        return request.answer

    def remember(self, request_id: str, command: bytes, answer: bytes, now_ms: int) -> None:
        """Keep the answer of a command that has just run."""
        next_step_ms = (now_ms // _STEP_MS + 1) * _STEP_MS
        self._add(Request(request_id, crc32(command), answer, next_step_ms + KEPT_MS))

    def next_expiry_ms(self) -> int | None:
        """Return when the oldest request expires, if there is one."""
        oldest = next(iter(self.by_id.values()), None)
        return None if oldest is None else oldest.expires_ms

    def forget_expired(self, now_ms: int) -> None:
        """Drop the requests whose time is over."""
        while (expiry_ms := self.next_expiry_ms()) is not None and expiry_ms <= now_ms:
            _, request = self.by_id.popitem(last=False)
            self.size_bytes -= _OVERHEAD_BYTES + len(request.answer)

    def _add(self, request: Request) -> None:
        self.by_id[request.id] = request
        self.size_bytes += _OVERHEAD_BYTES + len(request.answer)
