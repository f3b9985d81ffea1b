"""The application of `application_faults.py`: each class stores other rows for a call."""

from __future__ import annotations

import os
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from uuid import uuid4

from dengine_sm import Machine, command, query


def _with_stamp(stamp):
    class Registers(Machine):
        """Values by key, and alarms."""

        values: dict[str, str]
        stamps: dict[str, str]
        armed: set[str]
        rung: list[str]

        @command
        def write(self, key: str, value: str) -> None:
            self.values[key], self.stamps[value] = value, stamp(self)

        @command
        def swap(self, key: str, expected: str | None, value: str) -> bool:
            if is_expected := self.values.get(key) == expected:
                self.write(key, value)
            return is_expected

        @command
        def arm(self, name: str, after_ms: int) -> None:
            self.armed.add(name)
            self.call_later(timedelta(milliseconds=after_ms), Registers.ring, name)

        @command
        def ring(self, name: str) -> None:
            self.rung.append(name)
            self.stamps[name] = stamp(self)

        @command
        def stall_soon(self, note: str) -> None:
            self.armed.add(note)
            self.call_later(timedelta(milliseconds=100), Registers.stall, note)

        @command
        def stall(self, note: str) -> None:
            """Hang on the first node that runs it, and name that. A timer runs in a turn."""
            if not Path(note).exists():
                Path(note).write_text(os.environ["NODE_NUMBER"])
                time.sleep(600)
            self.ring(note)

        @query
        def value(self, key: str) -> str | None:
            return self.values.get(key)

        @query
        def alarms(self) -> tuple[int, tuple[str, ...], tuple[str, ...]]:
            return len(self.timers), tuple(self.armed), tuple(self.rung)

        @query
        def stamped(self) -> tuple[str, ...]:
            return tuple(self.stamps)

    return Registers


Plain = _with_stamp(lambda machine: str(machine.random.random()))
Unique = _with_stamp(lambda _: uuid4().hex)
Local = _with_stamp(lambda _: f"{os.getpid()} at {datetime.now(UTC)}")
