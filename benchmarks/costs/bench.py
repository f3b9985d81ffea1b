"""Describes a row, and runs the programs of one release in a directory of its own."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from subprocess import DEVNULL
from typing import NamedTuple, TypeAlias

from benchmarks.large import installed_backends

PROGRAMS = Path(__file__).with_name("programs")
"""The measured programs. They run on earlier releases too, so they use only the public API."""
BACKENDS = installed_backends()
TIMEOUT = ("--timeout", "3600")

Measure: TypeAlias = Callable[["Bench", int], float]
"""Does one side's work once on an input of a given size, and returns its cost in the row's unit."""


class Row(NamedTuple):
    """A job, and how we and a peer do it."""

    name: str
    ours: Measure
    peer: str
    theirs: Measure
    has_size: bool = True
    largest_size: int | None = None
    needs: Sequence[str] = ()
    """The programs without which the row is skipped."""
    unit: str = "s"
    """The unit of both sides' costs, which are CPU times unless it says otherwise."""

    def sizes_for(self, asked: Sequence[int]) -> Sequence[int | None]:
        """Return the sizes to measure; None stands for a job without an input."""
        if not self.has_size:
            return [None]

        largest = min(max(asked), self.largest_size or max(asked))
        return [max(1, size * largest // max(asked)) for size in asked]


class Bench:
    """Runs the programs of the release that a Python has installed.

    Args:
        python: the interpreter, which has `dengine-sm` beside it.
        root: gets the generated states, which a later run may use again.
    """

    def __init__(self, python: Path, root: Path) -> None:
        self.python = python
        self.cli = python.with_name("dengine-sm")
        self._states = root / "states"
        self._bytecode = root / "bytecode"
        self._scratch = root / "scratch"
        self._states.mkdir(parents=True, exist_ok=True)

        # Each release gets its own bytecode, so neither has to compile its modules at each start.
        inherited = {name: text for name, text in os.environ.items() if "PYTHON" not in name}
        self._environment = inherited | {
            "PYTHONPATH": str(PROGRAMS),
            "PYTHONPYCACHEPREFIX": str(self._bytecode),
            "DENGINE_SM_CACHE_DIR": str(self._scratch / "cache"),
        }

    def measure(self, measure: Measure, size: int) -> float:
        """Return the cost of one turn, which is repeated if Python had to compile a module."""
        compiled = self._count_compiled()
        cost = self._take_turn(measure, size)
        return cost if self._count_compiled() == compiled else self._take_turn(measure, size)

    def _take_turn(self, measure: Measure, size: int) -> float:
        shutil.rmtree(self._scratch, ignore_errors=True)
        self._scratch.mkdir()
        return measure(self, size)

    def _count_compiled(self) -> int:
        return sum(len(files) for _, _, files in os.walk(self._bytecode))

    # Processes

    def start(
        self, *words: object, stdin: int = DEVNULL, stdout: int = DEVNULL, stderr: int = DEVNULL
    ) -> subprocess.Popen[str]:
        """Start a program in the turn's working directory."""
        return subprocess.Popen(
            [*map(str, words)],
            cwd=self._scratch,
            env=self._environment,
            text=True,
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
        )

    def run(self, *words: object, exit_code: int = 0, output: int = DEVNULL) -> float:
        """Run a program, and return its CPU time, with that of the children it has waited for."""
        with tempfile.TemporaryFile("w+") as errors:
            process = self.start(*words, stdout=output, stderr=errors.fileno())
            _, status, usage = os.wait4(process.pid, 0)
            process.returncode = os.waitstatus_to_exitcode(status)

            if process.returncode != exit_code:
                errors.seek(0)
                raise subprocess.CalledProcessError(
                    process.returncode, process.args, stderr=errors.read()
                )

        return usage.ru_utime + usage.ru_stime

    def program(self, name: str, *arguments: object) -> list[object]:
        """Return the command line of one of the `PROGRAMS`."""
        return [self.python, PROGRAMS / f"{name}.py", *arguments]

    def run_program(self, name: str, *arguments: object) -> float:
        """Run one of the `PROGRAMS`, and return its CPU time."""
        return self.run(*self.program(name, *arguments))

    def ask_program(self, name: str, *arguments: object) -> float:
        """Run one of the `PROGRAMS` that measures itself, and return the figure that it prints."""
        with tempfile.TemporaryFile("w+") as output:
            self.run(*self.program(name, *arguments), output=output.fileno())
            output.seek(0)
            return float(output.read())

    # Files

    def new_path(self, name: str) -> Path:
        """Return a path for a file or a directory that lasts until the next turn."""
        return self._scratch / name

    def copy(self, original: Path) -> Path:
        """Return a copy of a state, which the turn may change."""
        copy = self.new_path(original.name)
        if original.is_dir():
            shutil.copytree(original, copy)
        else:
            shutil.copy(original, copy)
        return copy

    def state(self, name: str, generate: Callable[[Path], object]) -> Path:
        """Return the path of a file or a directory, and generate it at its first use."""
        path = self._states / name
        if not path.exists():
            unfinished = self.new_path(f"unfinished-{name}")
            generate(unfinished)
            unfinished.rename(path)
        return path
