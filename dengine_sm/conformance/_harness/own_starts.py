"""Keeps the time that the kit's own processes take to start from counting against the plugin."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection, wait
from socket import socket
from typing import IO

import pytest

from dengine_sm.conformance._harness.findings import HangError
from dengine_sm.conformance._harness.skips import NOT_TESTED, TO_TEST
from dengine_sm.conformance._harness.watchdog import Watchdog

LEAST_LIMIT_S = 60.0
"""The time limit for starting a process of the kit. If the limit for one call of the plugin is
higher, that limit applies instead.
"""


class StartError(pytest.skip.Exception):  # type: ignore[name-defined, misc]  # pytest's `Skipped`
    """A process of the kit has not started. The check is skipped, and the run exits with 1."""

    def __init__(self, problem: str, remedy: str) -> None:
        super().__init__(f"{NOT_TESTED}an error of the kit: {problem}{TO_TEST}{remedy}")


@contextmanager
def own_start(name: str, call_limit_s: float = 0) -> Iterator[float]:
    """Wrap a block in which the kit waits for one of its own processes, and not for the plugin.

    The `Watchdog` takes no samples meanwhile, so it does not report the wait as a hang of the
    plugin. A timeout within the block becomes a `StartError`.

    Args:
        name: names the process in the error, such as "its fork server".
        call_limit_s: the time limit for one call of the plugin.

    Yields:
        The seconds for which the block may wait.
    """
    limit_s = max(call_limit_s, LEAST_LIMIT_S)

    Watchdog.pauses += 1
    try:
        yield limit_s
    except (TimeoutError, HangError):
        problem = f"{name} did not start within {limit_s:g} s"
        remedy = "run the kit when the host is less busy, or look for a fork handler that hangs"
        raise StartError(problem, remedy) from None
    finally:
        Watchdog.pauses -= 1


def wait_readable(source: Connection | socket | IO[str], limit_s: float) -> None:
    """Wait until a process has written to `source` or has closed it, or raise `TimeoutError`."""
    if not wait([source.fileno()], limit_s):
        raise TimeoutError
