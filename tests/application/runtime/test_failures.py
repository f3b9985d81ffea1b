"""Commands that raise, hang or meet a damaged storage fail alone."""

from __future__ import annotations

import asyncio
import json
import logging
import re
import subprocess
import sys
from asyncio import CancelledError
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, cast

import pytest
from support.applications import (
    IMPORTS,
    MINUTE,
    Inventory,
    OutOfStock,
    application_of,
    at_the_end_of_the_stack,
    node_of,
    python,
    rows_of,
)
from support.nodes import JournalEngine

from dengine_sm import (
    CommandFailed,
    Machine,
    command,
    query,
)
from dengine_sm.application import Application
from dengine_sm.contract import Survives
from dengine_sm.errors import (
    StorageError,
)
from dengine_sm.kv._commands import Put, encode_command


class TextlessError(Exception):
    def __str__(self) -> str:
        raise ValueError


ERRORS = [
    TextlessError,
    PermissionError,
    SystemExit,
    CancelledError,
    MemoryError,
    KeyboardInterrupt,
    GeneratorExit,
    StopIteration,
    partial(StorageError, "its own"),
    partial(ValueError, "\ud800"),
]


class Odd(Machine):
    items: dict[str, int]
    names: list[str]

    @command
    def fail(self, number: int) -> dict[str, int]:
        """Fail in an odd way; succeed with 0."""
        self.items["a"] = number
        match number:
            case 0:
                return self.items
            case 1:
                raise OutOfStock(left=cast("int", "many"))
            case 2:
                self.fail(2)
            case 3:
                self.names.append("\ud800")  # no snapshot could hold it
        raise ERRORS[number - 4]()

    @query
    def everything(self) -> dict[str, int]:
        return self.items

    @query
    def listed(self) -> list[str]:
        return self.names


async def test_a_command_that_raises_anything_fails_alone(tmp_path: Path, caplog) -> None:
    # xdist cannot send a captured log that has a lone surrogate.
    caplog.set_level("CRITICAL", "dengine_sm.application")
    numbers = [0, *range(1, 4 + len(ERRORS)), 0]
    async with node_of(Odd, tmp_path) as node:
        calls = [node.execute(Odd.fail, number) for number in numbers]
        first, *failures, last = await asyncio.gather(*calls, return_exceptions=True)

    assert (first, type(last)) == ({"a": 0}, dict)
    assert {*map(type, failures)} == {CommandFailed}
    assert all(re.search(r"test_failures.py:\d+: ", str(one)) for one in failures)
    assert "RecursionError" in str(failures[1])
    async with node_of(Odd, tmp_path) as node:
        assert repr(await node.query(Odd.listed)) == "[]"
        assert repr(await node.query(Odd.everything)) == "{'a': 0}"


async def test_a_node_refuses_what_is_no_command_of_its_class(tmp_path: Path) -> None:
    async with node_of(Odd, tmp_path) as node:
        with pytest.raises(TypeError, match=r"expected a method of Odd, observed <command Inv"):
            await node.execute(Inventory.add, "chair")
        with pytest.raises(TypeError, match=r"marked with @command, observed <query Odd.listed>"):
            await node.execute(cast("Any", Odd.listed))
        refused = await node.propose(encode_command(Put(b"a", b"1")))

    assert refused.value == b"this node runs Odd, not a key-value store"


class Deep(Machine):
    items: dict[int, int]
    queue: list[int]
    total: int = 0

    @command
    def step(self) -> None:
        self.total += 1
        self.items[self.total] = self.items.pop(self.total - 2, 0)
        self.queue.clear()
        self.queue.append(self.total)
        self.cancel(self.call_later(MINUTE, Deep.step))

    @command
    def step_at_every_depth(self) -> int:
        """Meet the end of the stack at each place of `step`; return how often it succeeded."""

        def descend() -> int:
            steps = 0
            with suppress(RecursionError):
                steps = descend()
            if steps < 5:
                with suppress(RecursionError):
                    self.step()
                    steps += 1
            return steps

        return descend()

    @query
    def show(self) -> str:
        return f"{self.total} {self.items} {self.queue} {len(self.timers)} {self.timer_count}"


@pytest.mark.slow
@pytest.mark.every_python
@pytest.mark.parametrize("backend", ["file", "sqlite", "lmdb", "rocksdb"])
async def test_a_caught_recursion_error_leaves_no_half_of_a_change(
    tmp_path: Path, backend: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with node_of(Deep, tmp_path, backend=backend) as node:
        await node.execute(Deep.step)
    async with node_of(Deep, tmp_path, backend=backend) as node:  # nothing is cached now
        with at_the_end_of_the_stack():
            assert await node.execute(Deep.step_at_every_depth) == 5

        assert await node.query(Deep.show) == "6 {5: 0, 6: 0} [6] 0 6"
    assert [one.message for one in caplog.records if one.levelno >= logging.WARNING] == []


class Careless(Machine):
    balances: dict[str, int]

    @command
    def deposit(self, name: str) -> int:
        self.balances["calls"] = self.balances.get("calls", 0) + 1
        balance = self.balance(name) + 1
        self.balances["last"] = balance
        with suppress(Exception):
            self.balances[name] = balance
        return balance

    @query
    def balance(self, name: str) -> int:
        try:
            return self.balances[name]
        except Exception:
            return 0


@pytest.mark.slow
@pytest.mark.every_python
@pytest.mark.parametrize("is_query", [False, True])
async def test_a_storage_error_that_user_code_swallows_is_repaired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_query: bool
) -> None:
    def read_damaged(engine: JournalEngine, place: tuple[int, int]) -> bytes:
        row = read(engine, place)
        return row[::-1] if engine.path == damaged and place == engine.places[key] else row

    def create(directory: Path) -> Application:
        return Application(Careless, directory, JournalEngine(directory))

    read = JournalEngine.read
    create.survives = Survives.KILL  # type: ignore[attr-defined]  # as a class would have it
    async with node_of(create, tmp_path) as node:
        await node.execute(Careless.deposit, "ann")
    async with node_of(create, tmp_path) as node:
        damaged = application_of(node).storage_engine.path
        [key] = [key for key in rows_of(node) if key.endswith(b"ann")]
        monkeypatch.setattr(JournalEngine, "read", read_damaged)

        if is_query:
            assert await node.query(Careless.balance, "ann") == 1
        assert await node.execute(Careless.deposit, "ann") == 2

        assert [await node.query(Careless.balance, name) for name in ("calls", "last")] == [2, 2]
        assert application_of(node).storage_engine.path != damaged


HANGING = """
import asyncio, logging, sys
from pathlib import Path
from support.applications import node_of

class Worker(Machine):
    done: list[str]

    @command
    def note(self, text: str) -> None:
        self.done.append(text)

    @command
    def spin(self) -> None:
        self.note("spun")
        while "hangs":
            __import__("time").sleep(0.01)

    @command
    def plan(self) -> None:
        self.call_later(timedelta(0), Worker.spin)

    @query
    def show(self) -> list[str]:
        return self.done

async def main(directory, *names):
    async with node_of(Worker, Path(directory)) as node:
        for name in names:
            await node.execute(getattr(Worker, name), *["before"] * (name == "note"))
        await node.tick()
        print(await node.query(Worker.show), (await node.describe_machine()).get("parked_timers"))

from dengine_sm.application._runtime import watchdog
watchdog._POLL_S, watchdog._FIRST_REPORT_S = 0.02, 0.2
logging.basicConfig(stream=sys.stdout, format="%(message)s")
asyncio.run(main(*sys.argv[1:]))
"""
FIXED = HANGING.replace('while "hangs"', "while False").replace("0.02, 0.2", "0.02, 120")
"""Its watchdog is patient, since a report would get it killed on a slow host."""


def run_worker(directory: Path, *names: str, source: str = HANGING) -> str:
    """Return what a node prints until it ends; kill it when it has shown a hanging stack."""
    (script := directory / "worker.py").write_text(IMPORTS + source)
    shown = ""
    with python(str(script), str(directory / "node"), *names) as process:
        for line in process.stdout:
            shown += line
            if line.endswith(", in spin\n"):
                process.kill()
    return shown


@pytest.mark.slow
def test_a_hanging_command_is_reported_and_gone_after_a_restart(tmp_path: Path) -> None:
    shown = run_worker(tmp_path, "note", "spin")

    assert "the command spin has run for" in shown
    assert re.search(r'worker.py", line \d+, in spin', shown)
    assert run_worker(tmp_path).endswith("['before'] None\n")


@pytest.mark.slow
def test_a_hanging_timer_is_parked_after_two_kills_until_it_is_edited(tmp_path: Path) -> None:
    killed = [run_worker(tmp_path, "plan"), run_worker(tmp_path)]
    parked = [run_worker(tmp_path, "note"), run_worker(tmp_path)]
    edited = run_worker(tmp_path, source=FIXED)

    assert all("the command spin has run for" in shown for shown in killed)
    assert all("timer 1 is parked, because spin did not return" in shown for shown in parked)
    assert all(shown.endswith("['before'] ['1: spin']\n") for shown in parked)
    assert edited.endswith("['before', 'spun'] None\n")


@pytest.mark.slow
def test_a_timer_that_is_fixed_after_two_kills_is_not_parked(tmp_path: Path) -> None:
    run_worker(tmp_path, "plan")
    run_worker(tmp_path)

    edited = run_worker(tmp_path, source=FIXED)

    assert edited.endswith("['spun'] None\n")


@pytest.mark.slow
def test_a_command_that_hangs_in_a_regular_expression_is_reported(tmp_path: Path) -> None:
    (tmp_path / "mail.py").write_text(
        IMPORTS + "import re\nclass Mail(Machine):\n    @command\n    def accept(self) -> None:\n"
        "        re.match('(a+)+$', 'a' * 99 + '!')\n"
    )
    program = [sys.executable, "-m", "dengine_sm.cli"]
    run = [*program, "run", "--machine", "mail:Mail", "--listen", "127.0.0.1:0", "--json"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True, "cwd": tmp_path}

    with subprocess.Popen(run, **pipes) as node:
        try:
            target = json.loads(node.stdout.readline())["listen"]
            with python(*program[1:], "call", "--target", target, "--timeout=120", "accept"):
                report = next(line for line in node.stderr if "has run for" in line)
        finally:
            node.kill()

    assert "the command accept" in report
