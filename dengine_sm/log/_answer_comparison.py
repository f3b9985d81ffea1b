"""Compares a custom machine's answers with the checksums that hosts have appended to the log.

The answer to each entry has a checksum, which is 4 bytes in little-endian order. The checksum of
several entries is the CRC-32 of their checksums. Both are part of the log's format, `answers/1`:

    Answer                        Checksum
    a rejection                   1, because the reason for a rejection may differ between hosts
    an answer without a value     2
    an entry without a command    3; this includes a retry, and the entry that opens a session
    any other answer              the CRC-32 of its value

A machine with `SupportsAnswerLimit` omits some values, depending on how the entries were divided
into chunks. So all answers of that machine, except rejections, count as answers without a value.
Its checksums are compared only with those of machines that omit values too.
"""

from __future__ import annotations

import heapq
import struct
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from zlib_ng.zlib_ng import crc32

from dengine_sm.contract import ApplyResult, Outcome

REJECTED = 1
NO_VALUE = 2
NO_COMMAND = 3

_WORD = struct.Struct("<I")
_KEPT = 1 << 18
"""The checksums of the answers to at least this many entries stay in memory."""
_APPLIED = Outcome.APPLIED


class Told(NamedTuple):
    """The checksum that a host has appended to the log for its answers to `[first, last]`."""

    first: int
    last: int
    checksum: int
    has_values: bool
    node: str

    @property
    def place(self) -> str:
        """The range of log indexes in words, for an error message."""
        if self.first == self.last:
            return f"the log index {self.first}"
        return f"the log indexes {self.first} to {self.last}"


def checksums_of(results: Iterable[ApplyResult]) -> list[int]:
    """Return the checksum of each command's answer; the module's docstring has the rules."""
    return [
        REJECTED
        if result.outcome is not _APPLIED
        else NO_VALUE
        if result.value is None
        else crc32(result.value)
        for result in results
    ]


class AnswerComparison:
    """Checks that other hosts have answered commands as this node has, by comparing checksums.

    The checksums of this node's latest answers are kept in memory. The similar checksums that
    `AnswerNotes` stores in the data directory are not used, because they cover only the commands
    of this node's own callers.

    Args:
        has_values: whether the checksums cover the values of the answers. It is False for a machine
            with `SupportsAnswerLimit`, which may omit values.
        on_compared: is called with a host's checksum, and whether this node's answers agree.
    """

    def __init__(self, has_values: bool, on_compared: Callable[[Told, bool], None]) -> None:
        self._has_values = has_values
        self._on_compared = on_compared
        self._first = 1
        self.last = 0
        self.heard_to = 0
        """The highest log index that a host's checksum covers, of all that `hear` has got."""
        self._words = bytearray()
        self._waiting: list[tuple[int, Told]] = []
        """A heap of the hosts' checksums for entries that this node has not applied yet, ordered by
        their last index.
        """

    def add(self, first: int, commands: Sequence[bytes], checksums: Sequence[int]) -> None:
        """Keep the checksums of this node's answers to a chunk that begins at the index `first`.

        Then compare the hosts' checksums that were waiting for these answers. If the chunk does not
        follow the previous chunk, this node's earlier checksums are dropped.
        """
        if first != self.last + 1:
            self.forget()
            self._first = first

        if not self._has_values:
            checksums = [checksum if checksum == REJECTED else NO_VALUE for checksum in checksums]

        if not all(commands):
            pairs = zip(commands, checksums, strict=True)
            checksums = [checksum if command else NO_COMMAND for command, checksum in pairs]

        self._words += struct.pack(f"<{len(checksums)}I", *checksums)
        self.last = first + len(checksums) - 1
        while self._waiting and self._waiting[0][0] <= self.last:
            self._compare(heapq.heappop(self._waiting)[1])

        if (surplus := self.last - self._first - _KEPT) > _KEPT:
            del self._words[: surplus * _WORD.size]
            self._first += surplus

    def forget(self) -> None:
        """Drop the checksums of this node's answers, because its state is being replaced."""
        self._first = 1
        self.last = 0
        self._words = bytearray()

    def hear(self, told: Told) -> None:
        """Compare a host's checksum with this node's answers, now or once they are known.

        The comparison is skipped if this node lacks the checksums of the first of those answers, or
        if only one of the two hosts has included the answers' values.
        """
        self.heard_to = max(self.heard_to, told.last)
        if told.last <= self.last:
            self._compare(told)
        else:
            heapq.heappush(self._waiting, (told.last, told))

    def _compare(self, told: Told) -> None:
        if (checksum := self.checksum_of(told)) is not None:
            self._on_compared(told, told.checksum == checksum)

    def checksum_of(self, told: Told) -> int | None:
        """Return this node's checksum of the range of `told`; None if it has none to compare."""
        is_known = self._first <= told.first and told.last <= self.last
        if not is_known or told.has_values != self._has_values:
            return None
        return crc32(self._slice(told.first, told.last))

    def _slice(self, first: int, last: int) -> bytearray:
        start = first - self._first
        stop = last + 1 - self._first
        return self._words[start * _WORD.size : stop * _WORD.size]

    def checksums(self, first: int, last: int) -> list[int]:
        """Return the checksum of each entry of a range that has just been compared."""
        return [word for (word,) in _WORD.iter_unpack(self._slice(first, last))]

    def next_command(self, after: int) -> int:
        """Return the log index of the first entry after `after` that holds a command.

        Only the entries whose checksums are still in memory are searched. If none of them holds a
        command, the result is `last + 1`.
        """
        index = max(after + 1, self._first)
        words = self._words
        while index <= self.last:
            if _WORD.unpack_from(words, (index - self._first) * _WORD.size) != (NO_COMMAND,):
                break
            index += 1
        return index

    def to_tell(self, node: str, after: int, cuts: Iterable[int]) -> list[Told]:
        """Return checksums of this node's answers after an index, for appending to the log.

        Each checksum covers a range of entries that begins with a command.

        Args:
            node: the name of this host.
            after: the last log index for which no checksum has to be appended.
            cuts: the log indexes at which a range has to end, so that a host which starts from a
                snapshot there can compare the next range.
        """
        ranges = []
        for last in sorted({self.last, *(cut for cut in cuts if cut < self.last)}):
            if (first := self.next_command(after)) <= last:
                checksum = crc32(self._slice(first, last))
                ranges.append(Told(first, last, checksum, self._has_values, node))
                after = last
        return ranges
