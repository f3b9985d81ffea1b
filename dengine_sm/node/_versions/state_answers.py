"""Remembers how a custom machine's state on disk has answered the entries of a shared log.

A host applies the commands of other hosts up to a second before their checksums arrive. If it is
killed meanwhile, its next start reuses that state. With this file, the start can still compare the
state with those checksums, although it does not replay the entries.

The file `.state-checksums` has the layout of `.answer-checksums`. Unlike that file, it has a note
for every entry that the state has applied, and it is erased with that state. It may be deleted.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from dengine_sm.entries import EntryBlock
from dengine_sm.log._answer_comparison import NO_COMMAND, AnswerComparison
from dengine_sm.node._versions.replayed_answers import AnswerNotes

STATE_ANSWERS = ".state-checksums"
_MOST_RESUMED = 1 << 16
"""How many of a state's last answers a start compares."""


class StateAnswers:
    """The checksums of the latest answers of the state in a data directory."""

    def __init__(self, data_dir: Path) -> None:
        self.notes = AnswerNotes(data_dir, name=STATE_ANSWERS)

    def add(self, entries: EntryBlock, answers: Sequence[int]) -> None:
        """Store the checksums of a chunk's answers."""
        if not all(entries.payloads):
            pairs = zip(entries.payloads, answers, strict=True)
            answers = [answer if command else NO_COMMAND for command, answer in pairs]
        self.notes.add(entries, answers)

    def resume(self, last: int, comparison: AnswerComparison) -> None:
        """Give a comparison the last answers of a state that ends at the log index `last`."""
        if answers := self.notes.answers_up_to(last, _MOST_RESUMED):
            commands = [b"" if answer == NO_COMMAND else b"any" for answer in answers]
            comparison.add(last + 1 - len(answers), commands, answers)
