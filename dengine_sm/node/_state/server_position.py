"""Notices when the database server of a custom machine has gone back in time.

The node sees nothing of such a state but `last_applied()`. So it asks for that id before each
chunk, after each read, and before it publishes a snapshot. If the id is lower than an earlier one,
the server has gone back. The rows of an engine on a server have a check of their own, in
`storage/_server_store.py`.
"""

from __future__ import annotations

from dengine_sm.contract import LogId, StateMachine
from dengine_sm.errors import CorruptionError
from dengine_sm.storage._write_numbers import gone_back


class ServerPosition:
    """Remembers the highest log id that a machine has reported, to notice when its id goes back.

    This is for a custom machine on a database server, which the node recognizes by its method
    `destroy_state`.
    """

    def __init__(self, machine: StateMachine, reported: LogId) -> None:
        self.reported = reported
        self._machine = machine
        self._loss: CorruptionError | None = None

    def restart(self) -> None:
        """Forget the reported ids, because a machine that starts again may have an older state."""
        self.reported = self._machine.last_applied()
        self._loss = None

    def note(self, applied: LogId) -> None:
        """Record a result of `last_applied()`; if it has gone back, `require_no_loss` raises."""
        if applied < self.reported and self._loss is None:
            self._loss = gone_back(f"last_applied() is {applied}, after {self.reported}")
        self.reported = max(self.reported, applied)

    def confirm(self) -> None:
        """Raise `CorruptionError` if the state has gone back; no chunk may be under way."""
        if self._loss is None:
            self.note(self._machine.last_applied())
        self.require_no_loss()

    def require_no_loss(self) -> None:
        """Raise `CorruptionError` if `note` has got an id that was lower than an earlier one."""
        if self._loss is not None:
            raise CorruptionError(str(self._loss))
