"""Extends the error of a call with the fact that the shared log's servers are out of reach.

A call may time out in any process and at any step, but only the node knows why it is waiting. So
the node writes that cause to a file in the data directory, which any process can read.
"""

from __future__ import annotations

from dengine_sm._connect.target import Directory
from dengine_sm.errors import ClientError
from dengine_sm.log._outage import noted_cause


def add_cause(error: BaseException, directory: Directory | None) -> None:
    """If a call has got no result while the shared log is out of reach, say so in its error."""
    if not isinstance(error, ClientError) or directory is None or directory.has_own_log:
        return
    if error.code in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "UNKNOWN"):
        cause = noted_cause(directory.path)
        if cause.partition(": ")[2] not in str(error):
            error.args = (f"{error}; {cause}",)
