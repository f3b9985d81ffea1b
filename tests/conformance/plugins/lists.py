"""A machine that shares its lists with a snapshot."""

import json

from support.tallies import Tally

from dengine_sm import ApplyResult, Outcome, in_thread
from dengine_sm.snapshots import checksum_of


class Lists(Tally):
    """Named lists, which a snapshot shares; a command copies a list before it changes it."""

    forgets = ""
    """The command that does not copy."""

    def get(self, key):
        return json.dumps(self.present()[1], sort_keys=True).encode() if key == b"all" else None

    def own(self, lists, name, verb):
        if verb != self.forgets:
            lists[name] = [*lists[name]]
        return lists[name]

    def execute(self, lists, words):
        match words:
            case ["new", name] if name not in lists:
                lists[name] = []
            case ["add", name, item] if name in lists:
                self.own(lists, name, "add").append(item)
            case ["turn", name] if name in lists:
                self.own(lists, name, "turn").reverse()
            case ["take", name, item] if item in lists.get(name, ()):
                self.own(lists, name, "take").remove(item)
            case ["trim", name] if name in lists:  # the examples never have such a long list
                del self.own(lists, name, "trim")[3:]
            case ["drop", name] if name in lists:
                del lists[name]
            case _:
                return Outcome.REJECTED
        return Outcome.APPLIED

    async def apply_chunk(self, chunk):
        lists = {**self.present()[1]}
        outcomes = [self.execute(lists, one.data.decode().split()) for one in chunk]
        self.state = chunk[-1].log_id, lists
        return [ApplyResult(one.index, out) for one, out in zip(chunk, outcomes, strict=True)]

    async def in_background(self, write):
        await in_thread(write)

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        lists = self.present()[1]
        await self.in_background(lambda: (new_snapshot_dir / "lists").write_text(json.dumps(lists)))
        return checksum_of(new_snapshot_dir)

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        self.state = metadata.last_included, json.loads((snapshot_path / "lists").read_text())


def commands_in(finding):
    return [line.split(": b'")[1].split()[0] for line in finding.history if " ms: " in line]
