"""The errors of calls that cannot succeed, which a client needs without the application code."""

from __future__ import annotations

from typing import TypeVar

from dengine_sm.errors import ClientError, DEngineError

E = TypeVar("E", bound=DEngineError)


class InvalidCallError(ClientError, TypeError):
    """A server has refused a call, for which a node in this process raises `TypeError`."""


REFUSED_BY_VALIDATORS = "(the validators of an argument run again)"
"""Ends the status message of such a refusal. gRPC has no code for it, so it is part of the wire."""


def as_wrong_call(error: ClientError) -> ClientError:
    """Return a server's refusal of a call as a `TypeError` too; any other error as it is."""
    if error.code != "INVALID_ARGUMENT" or isinstance(error, TypeError):
        return error
    wrong = InvalidCallError(str(error), code=error.code, outcome_known=error.outcome_known)
    return lasting_like(error, wrong)


def is_lasting(error: object) -> bool:
    """Tell whether any exception says that waiting cannot help."""
    return isinstance(error, DEngineError) and error.is_lasting


def lasting_like(cause: object, error: E) -> E:
    """Return an error that stands for another one, and is lasting if that is."""
    error.is_lasting = is_lasting(cause)
    return error
