"""A custom machine that answers queries, also slowly or wrongly, and a node for it."""

import json
import sys

from dengine_sm import (
    ApplyResult,
    BaseStateMachine,
    LogId,
    NodeBuilder,
    NodeConfig,
    NotRunningError,
    Outcome,
    QueryError,
)
from dengine_sm.config import NodeSection
from dengine_sm.kv._users import Users
from dengine_sm.snapshots import checksum_of


class Lines(BaseStateMachine):
    """Keeps its commands. A query returns those that contain it; some words misbehave."""

    snapshot_format, state = "lines/1", None
    release, waiting, damages, stored_users = None, None, None, Users().to_command()

    def start(self):
        self.state = self.state or (LogId.ZERO, ())

    def stop(self):
        self.state = None

    def last_applied(self):
        if self.state is None:
            raise NotRunningError("stopped")
        return self.state[0]

    async def apply_chunk(self, chunk):
        self.last_applied()
        self.state = chunk[-1].log_id, (*self.state[1], *(one.data for one in chunk if one.data))
        return [ApplyResult(entry.index, Outcome.APPLIED) for entry in chunk]

    def get(self, key):
        self.last_applied()
        self._wait_if(key.startswith(b"slow"))
        return b"%d" % self.len()

    def len(self):
        self.last_applied()
        return len(self.state[1])

    def users(self):
        return self.stored_users

    def handle_query(self, query):
        self.last_applied()
        self._wait_if(query == b"slow")
        match query:
            case b"bad":
                raise QueryError("expected a word, observed \udcff")
            case b"bug":
                return {}[query]
            case b"exit":
                sys.exit(2)
            case b"text":
                return "text"
            case b"large":
                return bytes(2000)
        if self.damages:
            raise self.damages.pop()
        return b"\n".join(line for line in self.state[1] if query in line)

    def _wait_if(self, is_slow):
        if is_slow:
            self.waiting.append(1)
            assert self.release.wait(60)

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        (new_snapshot_dir / "lines").write_text(json.dumps([one.hex() for one in self.state[1]]))
        return checksum_of(new_snapshot_dir)

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        lines = json.loads((snapshot_path / "lines").read_text())
        self.state = metadata.last_included, tuple(map(bytes.fromhex, lines))


def node_of(machine, directory):
    config = NodeConfig(node=NodeSection(data_dir=directory))
    return NodeBuilder(config).state_machine(machine).build()
