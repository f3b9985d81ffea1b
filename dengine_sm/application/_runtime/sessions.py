"""The sessions of a `Machine`, in which a call that a client resends runs only once."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dengine_sm._base.call_format import GUARDED_SESSION
from dengine_sm._base.codec import encode
from dengine_sm.application._containers import layout
from dengine_sm.application._containers.containers import StateDict
from dengine_sm.application._containers.layout import SESSION_COUNT, SESSIONS
from dengine_sm.application._model.operations import Answer
from dengine_sm.application._runtime.calls import Call, decoded
from dengine_sm.kv._results import SEQUENCE_PASSED, SESSION_UNKNOWN
from dengine_sm.storage._overlay import Overlay

SESSION_MS = 3_600_000


def session_to_open(request: bytes) -> int | None:
    """Return the id in the request `["open", id]`; None for another request.

    The server makes that request for a user who is to own the session.
    """
    match decoded(request):
        case ["open", int(session)] if GUARDED_SESSION <= session < 1 << 63:
            return session
    return None


class Sessions:
    """The client sessions that are stored in the rows of an evaluation.

    In every method, `most` is the largest number of sessions allowed.
    """

    def __init__(self, rows: Overlay) -> None:
        self._rows = rows
        self.table = StateDict[int, list[Any]](rows, SESSIONS)
        """The sessions by id, in the order of last use. Each has the elapsed time of that use, and
        the sequence number, success and answer of its last call.
        """

    def run_once(self, call: Call, run: Callable[[], Answer], elapsed_ms: int, most: int) -> Answer:
        """Return the answer of `run`, or the stored answer if the session has already run the call.

        The answer is an error if the session is unknown, or has since run a later call.
        """
        session, sequence = call.once
        used = self.table.get(session)
        if used is None:
            return False, SESSION_UNKNOWN

        if self.must_move(used[0], elapsed_ms, most):
            del self.table[session]
        if sequence >= used[1]:
            used[0] = elapsed_ms
        if sequence > used[1]:
            used[1:] = sequence, *run()

        self.table[session] = used  # A session that was deleted above moves to the end.
        return (False, SEQUENCE_PASSED) if sequence < used[1] else (used[2], used[3])

    def must_move(self, used_ms: int, elapsed_ms: int, most: int) -> bool:
        """Tell whether a session that is used now has to move to the end of the order of use.

        A move writes several rows more than an update. So until half of the allowed sessions exist,
        their order is accurate only to the second.
        """
        return 2 * len(self.table) > most or used_ms // 1000 != elapsed_ms // 1000

    def open(self, time_ms: int, elapsed_ms: int, most: int, session: int = 0) -> Answer:
        """Open a session. If `most` sessions exist, first close the one that was idle longest.

        `session` is the id, if the server has chosen one that names the session's owner.
        """
        while self.table and len(self.table) >= most:
            del self.table[next(iter(self.table))]
        if session:
            return self._store(session, elapsed_ms)

        # The id is derived from the time, and not only from a counter. Restoring a backup sets the
        # counter back, which would then give out ids that clients already have.
        number = max(layout.read(self._rows, SESSION_COUNT, 0) + 1, time_ms << 10)
        self._rows.update({SESSION_COUNT: encode(number)})
        return self._store(GUARDED_SESSION + number, elapsed_ms)

    def add(self, session: int, elapsed_ms: int) -> Answer:
        """Store a new session of a log of `machine NAME/1`, and count on from its id."""
        self._rows.update({SESSION_COUNT: encode(session)})
        return self._store(session, elapsed_ms)

    def _store(self, session: int, elapsed_ms: int) -> Answer:
        self.table[session] = [elapsed_ms, 0, False, None]
        return True, session.to_bytes(8, "big")

    def expire(self, elapsed_ms: int, count: int) -> None:
        """Delete the sessions that were idle for an hour, but only about `count` of them.

        `execute_many` keeps its calls in order only if no session outlasts one that was used later.
        The table is sorted by last use only to the second, so all sessions that were last used in
        the same second are deleted together.
        """
        previous_s = None
        for deleted, (session, used) in enumerate(self.table.items()):
            used_s = used[0] // 1000
            if used_s != previous_s and (deleted >= count or used[0] + SESSION_MS > elapsed_ms):
                return
            previous_s = used_s
            del self.table[session]
