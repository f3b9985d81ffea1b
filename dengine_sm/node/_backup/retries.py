"""The backup's retry policy: repeat a request to an unavailable target until a deadline."""

from __future__ import annotations

import copy
import operator
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from dengine_sm.backup import (
    MAX_DELETED_NAMES,
    BackupTarget,
    SupportsBulkDelete,
    SupportsListFrom,
    TargetUnavailableError,
)
from dengine_sm.node._backup import targets
from dengine_sm.node._backup.protocols import BackupClock

T = TypeVar("T")

BRIEF_S = 3.0
"""For how long a node retries a failed request to its backup before it reports an outage. A program
that reads a backup, such as a restore, retries its first request for the same time.
"""
READ_S = 60.0
"""For how long a program that reads a backup retries a failed request, once its first request has
succeeded. The time is long, because giving up would waste all downloads so far.
"""
_FIRST_PAUSE_S = 0.05
_LONGEST_PAUSE_S = 1.0
_SINGLE_DELETES = 8


class RetryingTarget:
    """Wraps a `BackupTarget`, and retries its requests while it is unavailable.

    It always has `list_from` and `delete_many`, even if the wrapped target lacks them.

    Args:
        target: any target.
        clock: tells the time.
        patience_s: returns for how long a request is repeated.
        pause: sleeps between two attempts, and may raise.
    """

    def __init__(
        self,
        target: BackupTarget,
        clock: BackupClock,
        patience_s: Callable[[], float],
        pause: Callable[[float], object],
    ) -> None:
        self.target = target
        self.name = target.name
        self._clock = clock
        self._patience_s = patience_s
        self._pause = pause
        self.can_seek = targets.optional(target, SupportsListFrom) is not None
        """Whether `list_from` is cheaper than `list`."""
        is_bulk = targets.optional(target, SupportsBulkDelete) is not None
        self.most_deletes = MAX_DELETED_NAMES if is_bulk else _SINGLE_DELETES
        """The most names that a caller should pass to `delete_many`, so that the call stays short.
        """
        self._around: Callable[[Callable[[], Any]], Any] = operator.call

    def through(self, around: Callable[[Callable[[], Any]], Any]) -> RetryingTarget:
        """Return a copy of this target that makes each request by calling `around(request)`.

        `around` may do other work first, such as uploading new log entries.
        """
        other = copy.copy(self)
        other._around = around
        return other

    def _repeat(self, request: Callable[..., T], *arguments: Any) -> T:
        result: T = self._around(lambda: self._until_deadline(request, *arguments))
        return result

    def _until_deadline(self, request: Callable[..., T], *arguments: Any) -> T:
        began_s = self._clock.now()
        pause_s = _FIRST_PAUSE_S
        while True:
            try:
                return request(*arguments)
            except TargetUnavailableError as exc:
                if exc.is_lasting or self._clock.now() + pause_s > began_s + self._patience_s():
                    raise
            self._pause(pause_s)
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)

    def create(self, name: str, data: bytes) -> None:
        self._repeat(self.target.create, name, data)

    def read(self, name: str) -> bytes:
        return self._repeat(self.target.read, name)

    def list(self, prefix: str) -> Sequence[str]:
        return self._repeat(lambda: [*self.target.list(prefix)])

    def list_from(self, prefix: str, after: str) -> Sequence[str]:
        return self._repeat(lambda: [*targets.list_from(self.target, prefix, after)])

    def delete(self, name: str) -> None:
        self._repeat(self.target.delete, name)

    def delete_many(self, names: Sequence[str]) -> None:
        self._repeat(targets.delete_many, self.target, names)

    def close(self) -> None:
        self.target.close()
