"""The state machines of `oversized.py`, whose answers have any size that a caller asks for."""

from pathlib import Path

from dengine_sm import Machine, SimpleStateMachine, command


class Printer(Machine):
    jobs: int = 0

    @command
    def print(self, size_bytes: int) -> bytes:
        self.jobs += 1
        return b"x" * size_bytes

    @command
    def add(self, pages: list[int]) -> None:
        self.jobs += len(pages)


class Echo(SimpleStateMachine):
    snapshot_format = "echo/1"

    def apply(self, command: bytes) -> bytes:
        return b"x" * int(command) if command.isdigit() else b""

    def query(self, query: bytes) -> bytes:
        return self.apply(query)

    def save(self, path: Path) -> None:
        path.write_bytes(b"")

    def load(self, path: Path) -> None:
        pass
