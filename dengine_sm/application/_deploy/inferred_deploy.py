"""Decides when a process of `connect` that has not called `serve()` deploys its code.

These rules are frozen: released programs rely on them, so none is changed or added. A process that
does not serve may be a script that only reads. It deploys with the first command from any process
that has its code. If the deploy can be rolled back, it also deploys when a timer is due or a
schedule is new.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from typing import Literal, TypeAlias

from dengine_sm._base.log_once import warn_once
from dengine_sm.application._deploy.peers import Peers
from dengine_sm.application._model.schema_change import Outline
from dengine_sm.errors import NotRunningError

LOOK_S = 0.5
_NEW_SCHEDULES = (
    "no other code is running, so this process deploys its new schedules: %s. The service avoids "
    "this warning by calling serve(); with needs_serve=True on the class, no script deploys"
)

logger = logging.getLogger("dengine_sm.application")

DeployEvent: TypeAlias = (
    Literal["started_outdated", "started_with_drops", "up_to_date"]
    | Literal["deploy_possible", "deploy_needed", "timer_due", "loss_possible"]
)
"""The events that may trigger a deploy, such as a due timer.

The node reports each event to the election of the primary worker, which decides whether to deploy.
`Happened` in `_connect/election/rules.py` describes the events.
"""


class InferredDeploy:
    """Decides when a process that has not called `serve()` deploys its code.

    Such a process may be a script that only reads, and should then not change the schema. The
    election of the primary worker knows what the processes have done, so this class asks the
    election.

    Args:
        deploys_on: reports an event, and tells whether to deploy; None for a `Node`, which may
            always deploy.
        peers: the other nodes of a cluster.
        schedules: the schedules that this code declares.
    """

    def __init__(
        self,
        deploys_on: Callable[[DeployEvent], bool] | None,
        peers: Peers,
        schedules: dict[str, str],
    ) -> None:
        self._deploys_on = deploys_on
        self._peers = peers
        self._schedules = schedules
        self._has_warned = False
        self.is_commanded = deploys_on is None
        """Whether some process with this code has sent a command, which shows that it is not just a
        script that reads. It is always True for a plain `Node`.
        """
        self.look_s = math.inf
        """The monotonic time at which to check again whether timers call for a deploy; infinite if
        nothing is left to deploy.
        """

    def may_deploy(self, *, is_needed: bool) -> bool:
        """Tell whether a request may trigger the deploy.

        `is_needed` says that the request cannot run without the deploy. If the election refuses
        such a deploy, this process has to hand the node over to other code, and the method raises
        `NotRunningError`.
        """
        event: DeployEvent = "deploy_needed" if is_needed else "deploy_possible"
        if not is_needed and self._yields_to_peers():
            return False
        if self._deploys_on is None or self._deploys_on(event):
            return not self._yields_to_peers()
        if is_needed:
            text = "the primary worker has only read so far, and hands the node over to other code"
            raise NotRunningError(text)
        return False

    def deploys_for_timers(self, is_due: bool, stored: dict[str, str], due: Outline | None) -> bool:
        """Tell whether a due timer or a new schedule should trigger the deploy, without a command.

        Args:
            is_due: whether a timer is due.
            stored: the schedules in effect.
            due: the schema changes that the other nodes allow now, or None.
        """
        assert self._deploys_on is not None
        is_pending = due is not None or stored != self._schedules
        self.look_s = time.monotonic() + LOOK_S if is_pending else math.inf
        is_new = not self._schedules.items() <= stored.items()

        if not (is_pending and (is_due or is_new) and self._deploys_on("timer_due")):
            return False
        if self._yields_to_peers():
            return False

        may_lose = self._deploys_on("loss_possible")
        self.is_commanded |= may_lose
        if not may_lose and (new_schedules := self._schedules.keys() - stored.keys()):
            warn_once(logger.name, _NEW_SCHEDULES, ", ".join(sorted(new_schedules)))
        if due is None or may_lose or not due.ends_way_back:
            return True

        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "timers follow the earlier deploy: this one cannot be rolled back, so it waits for "
                "a command. If this process is the service, call serve() or connect with host=True"
            )

        return False

    def _yields_to_peers(self) -> bool:
        """Tell whether to leave the deploy undone, because other nodes run the service.

        The other nodes are assumed to be the service if their schema or schedules may differ from
        this code's, and no process with this code has sent a command. This process may then be a
        script that only reads.
        """
        if self._deploys_on is None or not self._peers.have_other_schema():
            return False
        # The election allows a deploy that may lose data only after a process has sent a command.
        return not self._deploys_on("loss_possible")
