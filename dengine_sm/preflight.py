"""Checks a state machine before a node trusts it: its methods, its engine, and a short run.

This takes milliseconds and finds gross mistakes; the conformance kit finds the others.
"""

from __future__ import annotations

import asyncio
import inspect
import tempfile
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from itertools import zip_longest
from pathlib import Path
from typing import Any

from dengine_sm._capabilities import CALLED_BY_THE_NODE
from dengine_sm.contract import Entry, LogId, SnapshotMetadata, StateMachine, Survives
from dengine_sm.errors import ContractViolationError, NotRunningError
from dengine_sm.snapshots import checksum_of
from dengine_sm.storage.engine import Engine
from dengine_sm.storage.memory import MemoryEngine

_TIMEOUT_S = 20.0

_KEYS = (b"\0", b"\0S", b"\1", b"A", b"B", b"a", b"a\0", b"a\0b", b"aa", b"b", b"\xff", b"\xff\xff")
_LOOKED_AT = (*_KEYS, b"absent", b"c", b"empty", b"large")
_RANGES = ((b"", None), (b"a", b"b"), (b"\0", b"a\0"), (b"\xff", None))
_KEY_BYTES = 1 << 16
_VALUE_BYTES = 250_000

_LAST = LogId(1, 2)
"""Of the entries that a whole machine gets."""


def check_machine(name: str, create: Callable[[Path], StateMachine], survives: Survives) -> None:
    """Check a state machine in a temporary directory.

    Args:
        name: for the error.
        create: constructs a machine on a directory.
        survives: what the machine's state is declared to survive.

    Raises:
        PluginError: `findings` has everything that was found.
    """
    with tempfile.TemporaryDirectory(
        prefix="dengine-sm-check-", ignore_cleanup_errors=True
    ) as root:
        try:
            machine = create(Path(root) / "structure")
            findings = check_structure(machine)
        except Exception as exc:
            findings = [f"constructing it: {type(exc).__name__}: {exc}"]
        if not findings and _engine_of(machine):
            directory = Path(root) / "engine"
            directory.mkdir()
            findings = _findings_of(_EngineRun(lambda: _engine_of(create(directory)), survives))
        if not findings:
            findings = _findings_of(_Run(create, survives, Path(root)))
    if findings:
        places = "1 place" if len(findings) == 1 else f"{len(findings)} places"
        text = f"the state machine {name!r} breaks the contract in {places}:"
        raise ContractViolationError("\n  - ".join([text, *findings]), name=name, findings=findings)


def check_structure(machine: Any) -> list[str]:
    """Compare a machine's methods with the contract's; return what differs."""
    findings = []
    declared = {
        name: one for of in (*CALLED_BY_THE_NODE, StateMachine) for name, one in vars(of).items()
    }
    for name, expected in declared.items():
        if name.startswith("_") or not inspect.isfunction(expected):
            continue
        method = getattr(machine, name, None)
        if not callable(method) and name not in vars(StateMachine):
            continue
        if not callable(method):
            findings.append(f"{name}: {'missing' if method is None else 'not a method'}")
            continue
        wants_async = inspect.iscoroutinefunction(expected)
        if wants_async != inspect.iscoroutinefunction(method):
            findings.append(f"{name}: expected {'async def' if wants_async else 'def'}")
        parameters = list(inspect.signature(expected).parameters)[1:]
        signature: object = "an unknown signature"
        try:
            signature = observed = inspect.signature(method)
            observed.bind(*parameters)
        except (TypeError, ValueError):
            findings.append(f"{name}: expected ({', '.join(parameters)}), observed {signature}")
    return findings


def _findings_of(run: _EngineRun | _Run) -> list[str]:
    """Run something in a thread, which may block."""
    thread = threading.Thread(target=run.run, daemon=True)  # in a loop of its own
    thread.start()
    thread.join(_TIMEOUT_S)
    if thread.is_alive():
        return [*run.findings, f"{run.step}: still busy after {_TIMEOUT_S:g} s"]
    return run.findings


def _engine_of(machine: Any) -> Any:
    """Return the storage engine of a machine, unless it is the built-in one; else None."""
    engine = getattr(machine, "storage_engine", None)
    return None if isinstance(engine, MemoryEngine) else engine


class _EngineRun:
    """Compares a storage engine with a dict, by the engine's own methods.

    The machine above it would answer from the rows that it keeps in memory.
    """

    def __init__(self, create: Callable[[], Engine], survives: Survives) -> None:
        self.findings: list[str] = []
        self.step = ""
        self._create = create
        self._survives = survives
        self._when = ""
        self._wrong: set[tuple[type, str]] = set()
        self._unclosed: list[Any] = []
        """The engine, and its view."""

    def run(self) -> None:
        try:
            self._run()
        except Exception as exc:
            self.findings.append(f"{self.step}: {type(exc).__name__}: {exc}")
        for one in reversed(self._unclosed):
            with suppress(Exception):  # there is a finding already
                one.close()

    def _run(self) -> None:
        engine = self._create()
        rows: dict[bytes, bytes | None] = {key: b"value of " + key for key in _KEYS}
        rows |= {b"empty": b"", b"large": b"v" * _VALUE_BYTES}
        rows[b"k" * (engine.max_key_bytes or _KEY_BYTES)] = b"value of the longest key"
        rows |= {b"n%d" % number: b"%d" % number for number in range(1100)}
        changes = {b"a": b"changed", b"b": None, b"c": b"new"}
        self._call(engine, "open")
        self._call(engine, "write", rows)
        self._compare(engine, rows)
        view = self._call(engine, "view")
        self._when = " while a view is open"
        self._call(engine, "write", changes)
        self._when = " after a later write"
        self._compare_view(view, rows)
        self._when = " after a second write"
        rows |= changes
        self._compare(engine, rows)
        self._call(engine, "flush")
        rows[b"c"] = b"written before close()"
        self._call(engine, "write", {b"c": rows[b"c"]})
        self._call(engine, "close")
        if self._survives is not Survives.NOTHING:
            self._when = " after close() and open()"
            engine = self._create()
            self._call(engine, "open")
            self._compare(engine, rows)
            self._call(engine, "close")

    def _compare(self, engine: Engine, rows: Mapping[bytes, bytes | None]) -> None:
        for key in _LOOKED_AT:
            self._expect([rows.get(key)], engine, "get", key)
        keys = [*_LOOKED_AT, *rows][:1024]
        self._expect(map(rows.get, keys), engine, "get_many", keys)
        self._compare_view(self._call(engine, "view"), rows)

    def _compare_view(self, view: Any, rows: Mapping[bytes, bytes | None]) -> None:
        for key in _LOOKED_AT:
            self._expect([rows.get(key)], view, "get", key)
        for start, stop in _RANGES:
            keys = [key for key in sorted(rows) if key >= start and (stop is None or key < stop)]
            expected = [(key, rows[key]) for key in keys if rows[key] is not None]
            self._expect(expected, view, "scan", start, stop)
        self._call(view, "close")

    def _expect(self, expected: Iterable[Any], owner: Any, method: str, *arguments: Any) -> None:
        """Compare what a read returns; each method is reported once."""
        if (type(owner), method) in self._wrong:
            return
        try:
            returned = self._call(owner, method, *arguments)
            for one, observed in zip_longest(expected, [returned] if method == "get" else returned):
                if one != observed:
                    problem = f"expected {_shown(one)}, observed {_shown(observed)}"
                    break
            else:
                return
        except Exception as exc:
            problem = f"{type(exc).__name__}: {exc}"
        self._wrong.add((type(owner), method))
        self.findings.append(f"{self.step}: {problem}")

    def _call(self, owner: Any, method: str, *arguments: Any) -> Any:
        shown = ", ".join(map(_shown, arguments))
        self.step = f"{type(owner).__name__}.{method}({shown}){self._when}"
        if method == "close":
            self._unclosed.pop()
        if inspect.iscoroutinefunction(getattr(owner, method)):
            raise TypeError("expected def, observed async def")
        returned = getattr(owner, method)(*arguments)
        if method in ("open", "view"):
            self._unclosed.append(owner if method == "open" else returned)
        return returned


def _shown(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 60 else f"{text[:50]}... ({len(text)} characters)"


class _Run:
    """Applies entries without data, takes a snapshot, and installs it."""

    def __init__(
        self, create: Callable[[Path], StateMachine], survives: Survives, root: Path
    ) -> None:
        self.findings: list[str] = []
        self.step = "starting"
        self._create = create
        self._survives = survives
        self._root = root

    def run(self) -> None:
        try:
            asyncio.run(self._run())
        except Exception as exc:
            self.findings.append(f"{self.step}: {type(exc).__name__}: {exc}")

    def _expect(self, clause: str, what: str, expected: object, observed: object) -> None:
        if expected != observed:
            text = f"{clause}: {what}: expected {expected}, observed {observed}"
            self.findings.append(text)

    async def _run(self) -> None:
        machine = self._new_machine("first")
        try:
            machine.last_applied()
            self.findings.append("START-3: last_applied() answers before start()")
        except NotRunningError:
            pass
        machine.start()
        self._expect(
            "APPLY-2", "last_applied() of a new machine", LogId.ZERO, machine.last_applied()
        )
        self.step = "apply_chunk"
        results = [
            result
            for index in (1, _LAST.index)
            for result in await machine.apply_chunk([Entry(index, _LAST.term, 1000, 1000, b"")])
        ]
        self._expect("APPLY-1", "indices of results", [1, 2], [one.index for one in results])
        self._check_last(machine, "apply_chunk", "APPLY-2")
        self.step = "generate_snapshot_data"
        snapshot = self._root / "snapshot"
        snapshot.mkdir()
        checksum = await machine.generate_snapshot_data(snapshot, machine.last_applied())
        self._expect("SNAP-1", "checksum", checksum_of(snapshot).hex(), bytes(checksum).hex())
        self.step = "apply_snapshot_from_file"
        other = self._new_machine("second")
        other.start()
        await other.apply_snapshot_from_file(SnapshotMetadata(_LAST, checksum), snapshot)
        self._check_last(other, "a snapshot", "SNAP-2")
        other.stop()
        self.step = "starting again"
        machine.stop()
        if self._survives is not Survives.NOTHING:
            machine = self._new_machine("first")
            machine.start()
            self._check_last(machine, "stop and start", "CRASH-2")
            machine.stop()

    def _new_machine(self, name: str) -> StateMachine:
        directory = self._root / name
        directory.mkdir(exist_ok=True)
        return self._create(directory)

    def _check_last(self, machine: StateMachine, after: str, clause: str) -> None:
        self._expect(clause, f"last_applied() after {after}", _LAST, machine.last_applied())
