"""A custom machine that has the twenty methods of the contract, and nothing optional."""

from __future__ import annotations

from dengine_sm import ApplyResult, BaseStateMachine, LogId, NotRunningError, Outcome
from dengine_sm.snapshots import checksum_of


class Plain(BaseStateMachine):
    """Has the twenty methods; the value of every key is the applied index."""

    last: LogId | None = None

    def start(self):
        self.last = self.last or LogId.ZERO

    def stop(self):
        self.last = None

    def last_applied(self):
        if self.last is None:
            raise NotRunningError("stopped")
        return self.last

    async def apply_chunk(self, chunk):
        self.last = chunk[-1].log_id
        return [ApplyResult(entry.index, Outcome.REJECTED, b"\xff") for entry in chunk]

    def get(self, key):
        if key == b"bad":
            raise ValueError("not a key")
        return b"%d" % self.last_applied().index

    def len(self):
        return 0

    async def generate_snapshot_data(self, directory, last):
        return checksum_of(directory)

    async def apply_snapshot_from_file(self, metadata, path):
        self.last = metadata.last_included
