"""A custom machine with async `start` and `stop`, reproducible snapshots and `get_many`."""

import asyncio
import gzip
import json

from dengine_sm import ApplyResult, BaseStateMachine, LogId, NotRunningError, Outcome
from dengine_sm.snapshots import checksum_of

KEYS = [bytes([letter]) for letter in b"abcdefgh"]


class Tally(BaseStateMachine):
    """Counts how often each of a few commands came."""

    snapshot_format, has_reproducible_snapshots, state = "tally/1", True, None

    async def start(self):
        await asyncio.sleep(0)
        self.state = self.state or (LogId.ZERO, {})

    async def stop(self):
        await asyncio.sleep(0)
        self.state = None

    def present(self):
        if (state := self.state) is None:
            raise NotRunningError("stopped")
        return state

    def last_applied(self):
        return self.present()[0]

    def len(self):
        return len(self.present()[1])

    def get(self, key):
        return Tally.get_many(self, [key])[0]

    def get_many(self, keys):
        counts = self.present()[1]
        return [b"%d" % counts[key.hex()] if key.hex() in counts else None for key in keys]

    step = 1

    async def apply_chunk(self, chunk):
        counts = {**self.present()[1]}
        for entry in chunk:
            if entry.data in KEYS:
                counts[entry.data.hex()] = counts.get(entry.data.hex(), 0) + self.step
        self.state = chunk[-1].log_id, counts
        outcomes = Outcome.REJECTED, Outcome.APPLIED
        return [ApplyResult(one.index, outcomes[one.data in (b"", *KEYS)]) for one in chunk]

    def packed(self, counts):
        return gzip.compress(json.dumps(counts, sort_keys=True).encode(), mtime=0)

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        (new_snapshot_dir / "counts").write_bytes(self.packed(self.present()[1]))
        return checksum_of(new_snapshot_dir)

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        self.present()
        counts = json.loads(gzip.decompress((snapshot_path / "counts").read_bytes()))
        self.state = metadata.last_included, dict(sorted(counts.items(), reverse=True))
