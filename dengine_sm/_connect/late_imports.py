"""Imports the gRPC client and the server of a connection to a directory, once it may need them.

A short script that is alone with its node needs neither, nor protobuf. A process that goes on
imports them after a few seconds even without a need, because pip may later replace their files
with those of another release. For that reason, it also imports what it would need to take over as
the primary worker.
"""

from __future__ import annotations

import asyncio
import importlib
import logging
import os
import sys
import threading
import time
from functools import cache

from dengine_sm._base import module_digests, version
from dengine_sm._base.concurrency.threads import in_thread
from dengine_sm.errors import ClientError

_MODULES = ("dengine_sm._connect.calls.grpc_calls", "dengine_sm.server._private")
_FOR_A_TAKEOVER = (
    "dengine_sm._connect.calls.series_caller",
    "dengine_sm._connect.custom.call_server",
    "dengine_sm._tools.purge",
    "dengine_sm.node._backup.reader",
    "dengine_sm.node._backup.rounds",
    "dengine_sm.node._backup.schedule",
    "dengine_sm.node._backup.takeover",
    "dengine_sm.plugins._builtin",
    "dengine_sm.server._metrics",
)
_FOR_A_MACHINE = (
    "dengine_sm._tools.application.past_marks",
    "dengine_sm._tools.application.purge",
    "dengine_sm.application._internal",
    "dengine_sm.kv._builtin",
    "dengine_sm.server._application.calls",
    "dengine_sm.server._application.jobs",
    "dengine_sm.server._application.metrics",
    "dengine_sm.server._application.pages",
)
_DELAY_S = 3.0
"""The time from a process's first connection until it imports the modules without a need."""

logger = logging.getLogger("dengine_sm.connect")


class _Importer:
    def __init__(self) -> None:
        self.began_s = time.monotonic()
        self._has_client = False
        self.is_done = False
        self._release = module_digests.loaded(version.__name__)

        # A fork waits for the import, or its child would inherit modules that are never finished.
        self._lock = threading.RLock()
        os.register_at_fork(
            before=self._lock.acquire,
            after_in_parent=self._lock.release,
            after_in_child=self._lock.release,
        )

    def import_client_and_server(self) -> None:
        if not self._has_client:
            self._import(_MODULES)
            self._has_client = True

    def import_all(self) -> None:
        if self.is_done:
            return

        self.import_client_and_server()
        self._import(_FOR_A_TAKEOVER)
        if "dengine_sm._connect.application.machine" in sys.modules:
            self._import(_FOR_A_MACHINE)
        self.is_done = True

    def _import(self, names: tuple[str, ...]) -> None:
        if self._release is not None and self._release.is_replaced():
            raise ClientError(
                f"another release has replaced dengine-sm {version.VERSION} before this process "
                "had loaded its client and server; start the process again",
                code="FAILED_PRECONDITION",
                is_lasting=True,
            )

        with self._lock:
            for name in names:
                importlib.import_module(name)


_importer = cache(_Importer)


def import_now() -> None:
    """Import the client and the server; raise `ClientError` if they are of another release."""
    _importer().import_client_and_server()


async def import_soon() -> None:
    """Import all those modules in a thread, once the process is no short script."""
    importer = _importer()
    if importer.is_done:
        return

    await asyncio.sleep(importer.began_s + _DELAY_S - time.monotonic())
    try:
        await in_thread(importer.import_all)
    except (ClientError, ImportError, OSError) as exc:
        logger.error("cannot load the client and the server: %s", exc)
    except RuntimeError:  # the process is exiting, and starts no thread
        return
