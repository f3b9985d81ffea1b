"""A replayed call sees the error that it saw before errors named their field."""

import pytest
from releases.processes import Release
from support.applications import IMPORTS, node_of, program

DIARY = """
@dataclasses.dataclass(frozen=True)
class Meeting:
    at: datetime

class Diary(Machine, version=1):
    meetings: dict[int, Meeting]
    errors: list[str]

    @command
    def plan(self, number: int) -> None:
        try:
            self.meetings[number] = Meeting(1.5)
        except TypeError as exc:
            self.errors.append(str(exc))

    @query
    def show(self) -> tuple[str, ...]:
        return tuple(self.errors)
"""
WRITE = """
import asyncio, pathlib, sys
from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.config import NodeSection

async def write():
    config = NodeConfig(NodeSection(data_dir=pathlib.Path(sys.argv[1])))
    async with NodeBuilder(config).state_machine(Diary).build() as node:
        await node.execute(Diary.plan, 1)
        os._exit(0)

asyncio.run(write())
"""


@pytest.mark.slow
async def test_a_replay_has_the_error_without_the_field(tmp_path):
    imports = IMPORTS.replace("StoredAs, Table, ", "").replace(", table", "")
    (tmp_path / "diary.py").write_text(imports + DIARY + WRITE)
    written = Release.from_history(tmp_path / "old").run(tmp_path / "diary.py", tmp_path / "data")
    assert written.returncode == 0, written.stderr
    diary = program(DIARY).Diary

    async with node_of(diary, tmp_path / "data") as node:
        await node.execute(diary.plan, 2)
        replayed, new = await node.query(diary.show)

    assert replayed == "expected datetime, observed 1.5"
    assert new.endswith("Meeting.at: expected datetime, observed 1.5")


NOTES = """
class Notes(Machine, version=1):
    lines: list[str]

    @command
    def add(self, first: str, second: str) -> bytes:
        self.lines.append(first + second)
        return bytes(100)

    @query
    def show(self) -> tuple[str, ...]:
        return tuple(self.lines)
"""
SHARED_CALL = b"\x83\x01\x63add\x82\xd8\x1c\x62ab\xd8\x1d\x00"
"""The call `add("ab", "ab")`, whose second argument is a reference to the first."""


@pytest.mark.slow
async def test_a_logged_call_is_replayed_although_it_is_past_the_limits(tmp_path, monkeypatch):
    imports = IMPORTS.replace("StoredAs, Table, ", "").replace(", table", "")
    write = WRITE.replace("execute(Diary.plan, 1)", f"propose({SHARED_CALL!r})")
    (tmp_path / "notes.py").write_text(imports + NOTES + write.replace("Diary", "Notes"))
    written = Release.from_history(tmp_path / "old").run(tmp_path / "notes.py", tmp_path / "data")
    assert written.returncode == 0, written.stderr
    notes = program(NOTES).Notes
    monkeypatch.setattr("dengine_sm.application._model.result_size.MOST_RESULT_BYTES", 10)

    async with node_of(notes, tmp_path / "data") as node:
        assert await node.query(notes.show) == ("abab",)
        assert not (await node.propose(SHARED_CALL)).succeeded
