"""Finds an intact copy of a value that is damaged on a member; etcd's `db` has no checksums."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import aclosing
from typing import Any, NamedTuple, TypeAlias

from dengine_sm.errors import CommitLogError, CorruptionError
from dengine_sm.log.store import StoreUnavailableError
from dengine_sm_etcd._link import Link

Entries: TypeAlias = Sequence[Any]
"""The keys and values with which one member has answered."""

logger = logging.getLogger("dengine_sm.log")


class _Member(NamedTuple):
    id: int
    address: str

    def __str__(self) -> str:
        return f"the member {self.id:x} at {self.address}"


class Copies:
    """Compares the members' copies of a value, and logs each damaged copy once.

    Args:
        advice: tells the operator what to do about a damaged member.
    """

    def __init__(self, advice: str) -> None:
        self._advice = advice
        self._reported: set[tuple[str, _Member]] = set()
        self.damaged: set[str] = set()
        """The addresses of the members that have returned a damaged copy."""

    async def find_whole(
        self, link: Link, what: str, request: Any, check: Callable[[Entries], object]
    ) -> Entries:
        """Read a value from each member, and return the first copy that passes `check`.

        A copy that seems to have a newer format is returned too, if two members have the same copy,
        or if all endpoints lead to one member.

        Args:
            link: reaches the members.
            what: names the value in messages.
            request: reads the value.
            check: raises `CorruptionError` for damage, and `CommitLogError` for a newer format.

        Raises:
            StoreUnavailableError: a member that has not answered may have a whole copy.
            CorruptionError: every copy is damaged.
        """
        refused: dict[_Member, Entries] = {}
        newer: dict[int, Entries] = {}
        member_ids: set[int] = set()
        failures: list[str] = []

        async with aclosing(link.read_from_each(request)) as responses:
            async for address, response in responses:
                if isinstance(response, CommitLogError):
                    failures.append(str(response))
                    continue
                # If the value was trimmed meanwhile, the caller's next attempt finds that out.
                if not (copy := [*response.kvs]):
                    failures.append(f"etcd at {address} does not have it")
                    continue

                member_id = response.header.member_id
                member_ids.add(member_id)
                try:
                    check(copy)
                    is_whole = True
                except CorruptionError:
                    is_whole = False
                except CommitLogError:
                    # A flipped bit can look like a newer format, but not on two members alike.
                    newer[member_id] = copy
                    is_whole = [*newer.values()].count(copy) > 1

                if is_whole:
                    self._report(
                        what, [member for member in refused if refused[member] != copy], address
                    )
                    return copy
                refused[_Member(member_id, address)] = copy

        text = f"{what} is damaged on {' and '.join(map(str, refused)) or 'a member'}"
        if failures:
            text += f", and no other copy is within reach: {'; '.join(failures)}"
            raise StoreUnavailableError(text, is_in_doubt=False)
        if newer and len(member_ids) == 1:  # nothing contradicts the only copy
            return newer.popitem()[1]
        raise CorruptionError(
            f"{text}, and no listed member has a whole copy. Keep the members' data; read from "
            "another member if there is one, or else restore a backup"
        )

    def _report(self, what: str, members: Sequence[_Member], source: str) -> None:
        for member in members:
            self.damaged.add(member.address)
            if (what, member) not in self._reported:
                self._reported.add((what, member))
                text = "%s is damaged on %s, so it was read from %s. %s"
                logger.error(text, what, member, source, self._advice)
