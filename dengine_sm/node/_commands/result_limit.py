"""Withholds the oversized result of a custom state machine's command from its caller.

The command has run by then. Its result is replaced only on the way out of the node, so the session
table and the checksums of answers see what the machine has returned. The session table keeps no
result of this size, so a retry gets the same refusal as the first attempt.
"""

from __future__ import annotations

from dengine_sm._base.limits import MOST_RESULT_BYTES
from dengine_sm.contract import ApplyResult, Outcome
from dengine_sm.node._state.session_table import RESULT_LOST, Refusal


def is_oversized(result: ApplyResult) -> bool:
    """Tell whether a result is too large to send."""
    return len(result.value or b"") > MOST_RESULT_BYTES


def sendable(result: ApplyResult) -> ApplyResult:
    """Return a result unchanged, or the refusal `RESULT_LOST` if it is too large to send."""
    return Refusal(result.index, Outcome.REJECTED, RESULT_LOST) if is_oversized(result) else result
