"""Builds the `ClientError` of a call that has no result, wherever the node runs."""

from __future__ import annotations

import logging

from dengine_sm._base.concurrency.call_errors import lasting_like
from dengine_sm._base.reporting.short_traceback import one_line
from dengine_sm._rpc._messages import NOTHING_DONE
from dengine_sm.errors import ClientError, ProposalOutcomeUnknown
from dengine_sm.server._key_value.errors import status_for

TEMPORARY = ("UNAVAILABLE", "DEADLINE_EXCEEDED", "FAILED_PRECONDITION")
"""The codes of the errors after which another attempt may succeed."""

logger = logging.getLogger("dengine_sm.connect")


def failure(text: str, code: str, *, is_known: bool = True) -> ClientError:
    """Return the `ClientError` for a call that has got no result.

    `is_known` is True if the call has certainly not run, and False if it may have run.
    """
    doubt = "" if is_known else "; the command may or may not have run"
    return ClientError(text + doubt, code=code, outcome_known=is_known)


def closed(*, is_known: bool = True) -> ClientError:
    """Return the error of a call whose connection was closed before the call had a result."""
    return failure("the connection was closed", "CLOSED", is_known=is_known)


def crashed(cause: BaseException, *, is_known: bool) -> ClientError:
    """Log an unexpected exception, such as a library's panic, and return the call's error."""
    logger.error("a command has failed on its way to the node, or back", exc_info=cause)
    error = failure(one_line(cause), "INTERNAL", is_known=is_known)
    error.__cause__ = cause
    return error


def not_sent() -> ClientError:
    """Return the error for a command of a series that is not sent after an earlier one failed."""
    return failure("an earlier command has failed, so this one was not sent", "UNAVAILABLE")


def as_from_server(error: Exception, *, writes: bool) -> ClientError:
    """Turn an error of this process's node into the error that a caller over gRPC would get."""
    status = status_for("a call to this process's node", error)
    is_known = not writes or status in NOTHING_DONE
    client_error = ClientError(str(error), code=status.name, outcome_known=is_known)
    client_error.__cause__ = error
    return lasting_like(error, client_error)


def command_error(error: BaseException) -> ClientError:
    """Convert an exception that the node in this process raised for a command to a `ClientError`.

    A cancellation means that the node has stopped, so the command's outcome is unknown.
    """
    cause = error if isinstance(error, Exception) else ProposalOutcomeUnknown("the node stopped")
    return as_from_server(cause, writes=True)
