"""Helpers for the errors of calls that a retry cannot help.

They live here, so that a client can use them without importing `application/`.
"""

from __future__ import annotations

from typing import TypeVar

from dengine_sm.errors import ClientError, DEngineError

E = TypeVar("E", bound=DEngineError)


class InvalidCallError(ClientError, TypeError):
    """A server has refused a call as invalid.

    It is also a `TypeError`, because a node in the caller's own process raises `TypeError` for an
    invalid call.
    """


REFUSED_BY_VALIDATORS = "(the validators of an argument run again)"
"""The text that ends a server's error message if a validator of an argument has refused a call.

gRPC has no status code for this case. So clients look for the text, which is part of the protocol.
"""


def as_wrong_call(error: ClientError) -> ClientError:
    """Turn an `INVALID_ARGUMENT` error into an `InvalidCallError`; return any other unchanged."""
    if error.code != "INVALID_ARGUMENT" or isinstance(error, TypeError):
        return error
    invalid_call = InvalidCallError(str(error), code=error.code, outcome_known=error.outcome_known)
    return lasting_like(error, invalid_call)


def is_lasting(error: object) -> bool:
    """Tell whether an error has `is_lasting` set, which means that a retry cannot help."""
    return isinstance(error, DEngineError) and error.is_lasting


def lasting_like(cause: object, error: E) -> E:
    """Return `error`, with the flag `is_lasting` (a retry cannot help) copied from `cause`."""
    error.is_lasting = is_lasting(cause)
    return error
