"""Commits a deploy as one effect, together with the results of its migrations.

The *check* of a deploy is a dry run on the stored rows, which shows whether they fit the new
schema.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

from dengine_sm._base.signatures import offered
from dengine_sm.application._deploy.node_access import NodeAccess, SupportsProgress
from dengine_sm.application._deploy.progress import SHOW_S, CheckProgress
from dengine_sm.application._deploy.service_offer import ServiceOffer
from dengine_sm.application._deploy.targets import Targets
from dengine_sm.application._model import schema_agreement
from dengine_sm.application._model.schema_change import Outline, Target
from dengine_sm.application._runtime.executor import Evaluation
from dengine_sm.application.failures import ConversionFailed
from dengine_sm.errors import CommitLogError
from dengine_sm.files import is_full_disk
from dengine_sm.log.store import StoreFullError

_ROW_BYTES = 3
"""About how many bytes the encoding of an effect adds to each row."""

logger = logging.getLogger("dengine_sm.application")


class _SupportsRoom(Protocol):
    """An `EvaluationContext` whose log may know how many more bytes it can store."""

    log_room_bytes: Callable[[], Awaitable[float]]


class DeployCommit:
    """Commits a deploy, which puts this program's schema into effect.

    The schema stays as it is if a node whose code conflicts with the deploy has started meanwhile.
    """

    def __init__(self, node: NodeAccess, targets: Targets, offer: ServiceOffer) -> None:
        self._node = node
        self._targets = targets
        self._offer = offer
        self.migrating: CheckProgress | None = None
        """The progress of the commit that is under way; None unless that commit runs migrations."""

    async def run(self, target: Target) -> None:
        """Commit a deploy, after checking the rows that have changed since the last check."""
        changes = self._targets.outline(target).changes
        progress = CheckProgress()

        def report(field: str, checked: int, rows: int) -> None:
            progress(field, checked, rows)
            self._node.state().watchdog.note_progress()

        def switch(evaluation: Evaluation) -> None:
            # The other nodes' offers are read again, because a node with other code may have
            # started during the check of the rows.
            rows = evaluation.rows
            outline = Outline(evaluation.scope.binding, target)
            keeps_indexes = self._targets.indexes_of_peers(rows) <= target.elsewhere
            if keeps_indexes and schema_agreement.allows(rows, self._offer.own.versions, outline):
                evaluation.deploy(partial(self._node.state().rehearsed, report=report), target)
                self._offer.adopt_schedules(evaluation)

        if self._targets.outline(target).rewrites_rows:
            await self._commit_migrations(switch, progress)
        else:
            await self._node.commit(switch)

        state = self._node.state()
        state.rehearsal = None
        state.deploy_error = ""
        state.is_deployed = self._targets.outline(target).is_empty
        if self._node.processes is not None and not state.bind(state.rows).unknown:
            self._node.processes.note_up_to_date()
        if changes and state.is_deployed:
            logger.info("deployed: %s", "; ".join(map(str, changes)))

    async def _commit_migrations(
        self, switch: Callable[[Evaluation], None], shown: CheckProgress
    ) -> None:
        log = offered(self._node.context, _SupportsRoom)
        room_bytes = await log.log_room_bytes() if log else math.inf

        def migrate(evaluation: Evaluation) -> None:
            times = evaluation.time_ms, evaluation.elapsed_ms, evaluation.clock_ms
            self._node.state()._rehearsal().set_times(*times)
            switch(evaluation)
            # Dropping the dry run frees memory. A retry of this commit could not reuse it anyway.
            self._node.state().rehearsal = None

            # A large effect is appended in parts. If only the first parts fitted, the deploy would
            # fail and leave the log full for the old code too. So the size is checked beforehand.
            rows = evaluation.rows.changes.items()
            size = sum(len(key) + len(row or b"") + _ROW_BYTES for key, row in rows)
            if size > room_bytes:
                raise _no_room(f"it writes {size} bytes, and {room_bytes:.0f} fit; raise its limit")

        async def show(notes: SupportsProgress) -> None:
            # The progress cannot be stored in the log, because nothing else can commit during the
            # migration. So it appears only in the status of this host.
            try:
                while True:
                    await asyncio.sleep(SHOW_S)
                    notes.show_check(shown.latest)
            finally:
                notes.show_check(None)

        showing = asyncio.create_task(show(self._node.notes)) if self._node.notes else None
        self.migrating = shown
        try:
            await self._node.commit(migrate)
        except CommitLogError as exc:
            if not (isinstance(exc.__cause__, StoreFullError) or is_full_disk(exc)):
                raise
            raise _no_room(str(exc)) from exc
        finally:
            self.migrating = None
            if showing:
                showing.cancel()


def _no_room(reason: str) -> ConversionFailed:
    return ConversionFailed.of([f"the log is too full for the migration: {reason}"])
