"""Checks the stored rows for a deploy in a thread, and reports the progress of that check."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from dengine_sm._base.concurrency.threads import in_daemon
from dengine_sm.application._deploy import progress
from dengine_sm.application._deploy.node_access import NodeAccess
from dengine_sm.application._deploy.progress import SHOW_S, CheckProgress
from dengine_sm.application._deploy.targets import Targets
from dengine_sm.application._model.schema_change import Target
from dengine_sm.application._runtime.dry_run import rounds
from dengine_sm.application._runtime.executor import Evaluation
from dengine_sm.errors import DEngineError


class RowCheck:
    """Checks that a node's stored rows fit the schema of a deploy, by a dry run of that deploy.

    Args:
        node: the node that deploys.
        targets: tells which deploys need a check.
        may_write: tells whether the node may record the progress in the log of its cluster.
    """

    def __init__(self, node: NodeAccess, targets: Targets, may_write: Callable[[], bool]) -> None:
        self._node = node
        self._targets = targets
        self._may_write = may_write
        self._progress: CheckProgress | None = None
        """How far the running check has come; None without a check."""
        self._is_shown = False
        self.show_s = math.inf
        """The monotonic time at which `show_progress` is due."""

    async def run(self, target: Target) -> None:
        """Check the rows for a deploy, in a thread.

        The check is repeated for the rows that have changed meanwhile, so that the commit of the
        deploy has few rows left to check. A deploy that rewrites rows is checked only once.
        """
        if not self._targets.has_check(target):
            return

        self._progress = report = CheckProgress()
        self.show_s = time.monotonic() + SHOW_S
        try:
            for _ in rounds():
                with self._node.state().rehearsing() as rehearse:
                    await in_daemon(partial(rehearse, target, report), "dengine-sm-deploy")
                if self._targets.outline(target).rewrites_rows:
                    break
        finally:
            self._progress = None

    async def run_now(self, target: Target) -> None:
        """Check the rows for a deploy, while the node's commands wait."""
        if self._targets.has_check(target):
            await self.wait_for(asyncio.create_task(self.run(target)))

    async def wait_for(self, checking: asyncio.Task[None]) -> None:
        """Show the progress of a running check until it ends; raise its error if it has failed."""
        try:
            while not (await asyncio.wait([checking], timeout=SHOW_S))[0]:
                await self.show_progress()
        finally:
            checking.cancel()
        await self.show_progress()
        checking.result()

    async def show_progress(self) -> None:
        """Show how far the deploy has checked the rows, or stop showing that after the check.

        This may commit, so no other commit may be under way.
        """
        latest = self._progress.latest if self._progress else None
        self.show_s = time.monotonic() + SHOW_S if self._progress else math.inf
        if not (latest or self._is_shown):
            return

        self._is_shown = bool(latest)
        is_recorded = self._may_write()
        if self._node.notes is not None:
            self._node.notes.show_check(None if is_recorded else latest)
        if is_recorded:
            with suppress(DEngineError):  # The deploy can go on without showing its progress.
                await self._node.commit(self.record_progress)

    def record_progress(self, evaluation: Evaluation) -> None:
        """Store the progress, so that the other nodes can show it."""
        latest = self._progress.latest if self._progress else None
        node = self._node.name
        progress.record(evaluation.rows, node, latest if node else None, evaluation.elapsed_ms)
