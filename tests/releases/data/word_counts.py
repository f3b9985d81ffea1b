"""A word counter, with four methods and with twenty, and some mistaken edits of it."""

import json

from dengine_sm import (
    ApplyResult,
    BaseStateMachine,
    LogId,
    NotRunningError,
    Outcome,
    Rejected,
    SimpleStateMachine,
)
from dengine_sm.snapshots import checksum_of

NAMES = [".meta", ".DS_Store", "._0", "..0", "a b", "a\tb", "a\nb", "a\\b", "-", "語", "n" * 200]
INSTALLED = []
"""The files of each snapshot with words that this process has installed."""


def count(counts, word):
    """Give each kind of answer: a value, an empty one, none, and a rejection."""
    if word.startswith("!"):
        raise Rejected(word[1:])
    counts[word] = counts.get(word, 0) + 1
    return {"quiet": None, "empty": b""}.get(word, b"%d" % counts[word])


class Words(SimpleStateMachine):
    snapshot_format = "words/1"

    def __init__(self):
        self.counts = {}

    def apply(self, command):
        return count(self.counts, command.decode())

    def query(self, query):
        return json.dumps(self.counts, sort_keys=True).encode()

    def save(self, path):
        path.write_text(json.dumps(self.counts))

    def load(self, path):
        self.counts = json.loads(path.read_text())


class Edited(Words):
    """This edit has the same state as `Words`, and another answer to one word."""

    def apply(self, command):
        answer = super().apply(command)
        return b"edited" if command == b"last" else answer


class Fragile(Words):
    def apply(self, command):
        assert command != b"glass"
        return super().apply(command)


class Files(BaseStateMachine):
    """This machine spreads its state over files whose names release 0.7.0 did not carry."""

    snapshot_format, names = "files/1", NAMES
    counts, last, runs = {}, LogId.ZERO, False

    def start(self):
        self.counts, self.runs = {**self.counts}, True

    def stop(self):
        self.runs = False

    def last_applied(self):
        if not self.runs:
            raise NotRunningError("the machine is stopped")
        return self.last

    def get(self, key):
        self.last_applied()

    def len(self):
        return len(self.counts)

    def handle_query(self, query):
        return json.dumps(self.counts, sort_keys=True).encode()

    def _result_of(self, entry):
        try:
            value = count(self.counts, entry.data.decode("latin-1")) if entry.data else None
        except Rejected:
            return ApplyResult(entry.index, Outcome.REJECTED)
        return ApplyResult(entry.index, Outcome.APPLIED, value)

    async def apply_chunk(self, chunk):
        results, self.last = [*map(self._result_of, chunk)], chunk[-1].log_id
        return results

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        rows = sorted(self.counts.items())
        for at, name in enumerate(self.names):
            (new_snapshot_dir / name).write_text(json.dumps(rows[at :: len(self.names)]))
        return checksum_of(new_snapshot_dir)

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        parts = [json.loads((snapshot_path / name).read_text()) for name in self.names]
        self.counts = dict(row for part in parts for row in part)
        self.last = metadata.last_included
        if "tea" in self.counts:
            INSTALLED.append(self.names)


class Lookalike(Files):
    """This machine's backup file begins like a snapshot of the first release."""

    names = ("DSNP",)


class Limited(Files):
    """This machine may omit values, so its `answers/1` cover only the outcomes."""

    def limit_answers(self, max_bytes):
        pass
