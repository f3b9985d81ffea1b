"""A machine that numbers its commands; `main` is a worker that writes what its input asks."""

import os
import sys

from dengine_sm import Machine, NodeConfig, Table, command, connect, query
from dengine_sm.config import NodeSection, ServerSection, SnapshotSection


class Journal(Machine):
    lines: Table[int, str]
    count: int = 0

    @command
    def append(self, text: str) -> int:
        self.count += 1
        self.lines[self.count] = text
        return self.count

    @command
    def primary_pid(self) -> int:
        return os.getpid()

    @query
    def read(self) -> list[str]:
        return [self.lines[number] for number in range(1, self.count + 1)]


def main(data_dir, backup):
    """For each line of words, append them, and print the number of each.

    After each line, print the pid of the primary worker.
    """
    config = NodeConfig(
        NodeSection(data_dir=data_dir),
        snapshot=SnapshotSection(min_log_bytes=4000),
        server=ServerSection(enabled=False),
    )
    with connect(Journal, config, backup=backup, timeout_s=120).serve() as journal:
        for line in sys.stdin:
            for word in line.split():
                print(journal.execute(Journal.append, word), word, flush=True)
            print(journal.execute(Journal.primary_pid), flush=True)
