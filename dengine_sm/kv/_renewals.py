"""Answers committed lease renewals early, while a slow chunk before them is still being applied."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from dengine_sm._base.codec import decode_prefix
from dengine_sm.entries import EntryBlock
from dengine_sm.kv._commands import (
    GrantLease,
    InSession,
    KeepAlive,
    RevokeLease,
    decode_command,
    plain_puts,
)
from dengine_sm.kv._results import LeaseAnswer, encode_answer
from dengine_sm.kv._state import LEASE, State, lease_bytes

_UNCERTAIN = (0, 0)


class Renewals:
    """Computes the answers to lease renewals that are committed but not applied; changes nothing.

    A granted lease ends only when it expires or by `RevokeLease`, so a renewal's outcome does not
    depend on other commands.

    Args:
        state: the bookkeeping of the state before the first entry that is not applied.
        get: reads a row of that state.
    """

    def __init__(self, state: State, get: Callable[[bytes], bytes | None]) -> None:
        self._revision = state.revision
        self._elapsed_ms = state.elapsed_ms
        self._get = get
        self._leases: dict[int, tuple[int, int]] = {}
        """The time to live and the deadline of each lease that the unapplied entries have named.

        A lease is `_UNCERTAIN` if it is not stored, or if such an entry grants or revokes it. Its
        renewals are then not answered early.
        """

    def answers(self, block: EntryBlock) -> Iterator[tuple[int, bytes]]:
        """Yield the position in the block and the encoded answer of each renewal that must succeed.

        Renewals inside a session are left out.

        The caller has to pass the blocks in log order.
        """
        for position, key in enumerate(plain_puts(block.payloads).keys):
            self._elapsed_ms = max(self._elapsed_ms, block.times[position][1])
            if key is not None:
                continue

            try:
                command = decode_command(block.payloads[position])
            except ValueError:
                continue

            match command:
                case KeepAlive(lease) if lease > 0 and (ttl_ms := self._renew(lease)):
                    yield position, encode_answer(LeaseAnswer(self._revision, lease, ttl_ms))
                case GrantLease() | RevokeLease():
                    self._leases[command.lease] = _UNCERTAIN
                case InSession(command=GrantLease() | RevokeLease() as change):
                    self._leases[change.lease] = _UNCERTAIN

    def _renew(self, lease: int) -> int:
        """Note a lease's new deadline, and return its time to live; 0 if it may have ended."""
        if lease not in self._leases:
            row = self._get(LEASE + lease_bytes(lease))
            self._leases[lease] = tuple(decode_prefix(row)[:2]) if row else _UNCERTAIN

        ttl_ms, deadline_ms = self._leases[lease]
        if deadline_ms <= self._elapsed_ms:
            return 0
        self._leases[lease] = ttl_ms, self._elapsed_ms + ttl_ms
        return ttl_ms
