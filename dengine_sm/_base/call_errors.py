"""The errors of a call with wrong arguments, which a client needs without the application code."""

from __future__ import annotations

from dengine_sm.errors import ClientError


class InvalidCallError(ClientError, TypeError):
    """A server has refused a call, for which a node in this process raises `TypeError`."""


REFUSED_BY_VALIDATORS = "(the validators of an argument run again)"
"""Ends the status message of such a refusal. gRPC has no code for it, so it is part of the wire."""


def as_wrong_call(error: ClientError) -> ClientError:
    """Return a server's refusal of a call as a `TypeError` too; any other error as it is."""
    if error.code != "INVALID_ARGUMENT" or isinstance(error, TypeError):
        return error
    return InvalidCallError(str(error), code=error.code, outcome_known=error.outcome_known)
