"""Decides which endpoints belong to the cluster that holds the log.

An endpoint may lead to another cluster: a member that came back empty, or a copy that was restored
from a snapshot. A restore of the whole cluster also changes its ID, so a new ID alone is no fault.
The log has moved when most endpoints show it under the same new ID.

The log's *head key* is the etcd key whose value identifies the log. A *refusal* is any error of an
endpoint other than `StoreUnavailableError`.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from dengine_sm.errors import CommitLogError, DataLossError
from dengine_sm.log.store import StoreUnavailableError

logger = logging.getLogger("dengine_sm.log")


class Home(NamedTuple):
    """An etcd cluster, together with the log that this cluster has under the configured prefix."""

    cluster_id: int
    head: bytes
    """The value of the head key, which has the log's identity; empty if there is no log."""


class Answer(NamedTuple):
    """An endpoint's answer to a linearizable read of the log's head key."""

    home: Home
    member_id: int
    term: int


class Survey:
    """The latest answer or error of each endpoint, by its address."""

    def __init__(self, addresses: list[str]) -> None:
        self.outcomes: dict[str, Answer | CommitLogError] = {
            address: StoreUnavailableError(f"etcd at {address}: no answer") for address in addresses
        }

    @property
    def answers(self) -> Mapping[str, Answer]:
        """The outcomes that are not errors, by address."""
        return {
            address: outcome
            for address, outcome in self.outcomes.items()
            if isinstance(outcome, Answer)
        }

    def is_majority(self, count: int) -> bool:
        """Tell whether `count` endpoints are more than half of all endpoints."""
        return 2 * count > len(self.outcomes)

    def majority(self) -> Home | None:
        """Return the cluster and log that more than half of all endpoints show, or None."""
        homes = Counter(answer.home for answer in self.answers.values() if answer.home.head)
        return next((home for home, count in homes.items() if self.is_majority(count)), None)

    def first_home(self, identity: str) -> Home:
        """Return where a starting node finds its log, or else where the log would be created.

        Args:
            identity: the identity of the log of which the node has data; may be empty.
        """
        homes = {answer.home for answer in self.answers.values()}
        logs = {place for place in homes if place.head}
        candidates = {log for log in logs if identity.encode() in log.head} or logs or homes
        if not candidates:
            raise next(iter(self._refusals()), self.unavailable())

        home = candidates.pop() if len(candidates) == 1 else self.majority()
        if home is None:
            raise CommitLogError(
                f"the endpoints belong to different etcd clusters: {self}", is_lasting=True
            )

        # Compare only the cluster IDs. Two members of one cluster may show different head keys,
        # because a new log may be created between their answers.
        if len({place.cluster_id for place in homes}) > 1:
            logger.warning("this node uses only the etcd cluster %x: %s", home.cluster_id, self)
        return home

    def next_home(self, home: Home) -> Home:
        """Return the cluster to which the log has moved, now that no endpoint shows it at `home`.

        Unless most endpoints show the same log in one cluster, this raises the error that best
        explains their answers.
        """
        moved = self.majority()
        if moved is not None and moved.head == home.head:
            text = "the log has moved from the etcd cluster %x to %x, as after a restore"
            logger.warning(text, home.cluster_id, moved.cluster_id)
            return moved

        others = [answer for answer in self.answers.values() if answer.home.head != home.head]
        if home.head and self.is_majority(len(others)):
            raise DataLossError(f"the log was deleted or replaced: {self}")
        # One endpoint's refusal is not final, because it may come from another cluster.
        if self.is_majority(len(self._refusals())):
            raise self._refusals()[0]
        if self.answers:
            raise self.unavailable(f"no member of the cluster {home.cluster_id:x} has the log: ")
        raise self.unavailable()

    def unavailable(self, reason: str = "") -> StoreUnavailableError:
        """Return an error that describes every endpoint."""
        outcomes = self.outcomes.values()
        is_lasting = all(
            not isinstance(outcome, Answer) and outcome.is_lasting for outcome in outcomes
        )
        return StoreUnavailableError(f"{reason}{self}", is_in_doubt=False, is_lasting=is_lasting)

    def _refusals(self) -> list[CommitLogError]:
        errors = [outcome for outcome in self.outcomes.values() if not isinstance(outcome, Answer)]
        return [error for error in errors if not isinstance(error, StoreUnavailableError)]

    def __str__(self) -> str:
        texts = []
        for address, outcome in self.outcomes.items():
            if isinstance(outcome, Answer):
                home = outcome.home
                log = "no log"
                if home.head:
                    log = f"the log {home.head.decode(errors='replace')!r:.80}"
                texts.append(
                    f"etcd at {address} is in the cluster {home.cluster_id:x}, and has {log}"
                )
            else:
                texts.append(str(outcome))

        return "; ".join(texts)
