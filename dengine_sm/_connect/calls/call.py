"""A command on its way through a connection. Each kind of machine has a subclass."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, ClassVar

from dengine_sm._base.concurrency.overload.shed import is_spared
from dengine_sm._base.concurrency.unawaited import TASK_CALLS
from dengine_sm._base.concurrency.waiters import Waiter

if TYPE_CHECKING:
    from dengine_sm._connect.calls.series import Series


class Call(ABC):
    """A command on its way from its caller to the node.

    Args:
        command: the command as it is sent without a session.
    """

    waiter: Waiter
    """The queue or future on which the caller waits for the result or the error.

    The dispatcher sets it before it queues the call. A call of a series has none.
    """
    series: Series[Call] | None = None
    """The commands of the `execute_many` that has made this call, if any; they run in order."""
    session: tuple[int, int] | None = None
    """The id of the session that the call has borrowed, and the call's sequence number in it."""
    may_have_run = False
    """Whether an attempt is under way, or has ended with an unknown outcome."""
    is_abandoned = False
    """Whether the caller has stopped waiting."""
    failures = 0
    """The number of attempts that have ended without a final result."""
    has_key = False
    """Whether the command has an idempotency key, and so can be repeated without a session."""
    sending: set[object] | None = None
    """For a task's call, the set of that task's unfinished calls (`TaskCalls.sending`).

    The call is removed from the set when it ends.
    """
    is_typed: ClassVar[bool] = False
    """Whether this is a command of a `Machine`. Its rejections have a known encoding, so the queue
    can recognize those that call for a retry, such as an expired session.
    """

    def __init__(self, command: bytes) -> None:
        self.command = command
        self.began_s = time.monotonic()
        self.is_spared = is_spared()
        """Whether an overload neither holds the call back nor sheds it. That is so for a task's
        call, a call of a series, and a call that is sent again because it may have run.
        """

    def hold_outcome(self) -> None:
        """If a task makes this call, hold back the task's outcome until the call has ended.

        For that, the call joins the set of the task's unfinished calls.
        """
        if (task := TASK_CALLS.get()) is not None:
            self.sending = task.sending
            self.sending.add(self)

    @abstractmethod
    def encoded(self) -> bytes:
        """Return the command as it is sent: in the call's session, if the call has one."""
