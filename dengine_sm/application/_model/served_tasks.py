"""Tells whether this process serves data that may have pending runs of a task."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TypeAlias

MayHaveRuns: TypeAlias = Callable[[str, str], bool]
"""Takes the module and the name of a task's function, in any thread."""

_servers: dict[MayHaveRuns, int] = {}
"""The id of the process that has added each function. A forked child inherits no node."""


def add(may_have_runs: MayHaveRuns) -> None:
    """Note a node or a standby worker, until it calls `remove`."""
    _servers[may_have_runs] = os.getpid()


def remove(may_have_runs: MayHaveRuns) -> None:
    """Forget a node or a worker that has stopped."""
    _servers.pop(may_have_runs, None)


def may_be_pending(module: str, name: str) -> bool:
    """Tell whether this process may have to run a stored task with the function of this name."""
    own = [server for server, pid in _servers.copy().items() if pid == os.getpid()]
    return any(may_have_runs(module, name) for may_have_runs in own)
