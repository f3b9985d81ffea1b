"""Reads the snapshots of `machine NAME/1`, and encodes a field as they did.

`machine.cbor` has blocks: the bookkeeping, the number of timers so far, then `[name, items]` for
the timers and for each field.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from contextvars import copy_context
from itertools import chain, islice
from pathlib import Path
from typing import Any

from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm.application._containers.btree import GROWS_AS_RELEASED
from dengine_sm.application._containers.layout import NODES, SESSION_COUNT, TIMER_COUNT, USERS
from dengine_sm.application._format1.log import Replay, unreadable
from dengine_sm.application._model import schema_change
from dengine_sm.application._model.scope import Scope
from dengine_sm.application._model.timer_records import Scheduled
from dengine_sm.application._runtime import calls
from dengine_sm.application._runtime.effects import Progress
from dengine_sm.application._runtime.state import ApplicationState
from dengine_sm.application._types.format1_codec import released_codec
from dengine_sm.errors import SnapshotError
from dengine_sm.snapshots import read_blocks

_BLOCK_PARTS = 1000


def install(state: ApplicationState, directory: Path) -> None:
    """Write the rows of an old snapshot into an empty state."""
    context = copy_context()
    context.run(GROWS_AS_RELEASED.set, True)
    with closing(read_blocks(directory / "machine.cbor")) as encoded:
        context.run(_install, state, directory, encoded)


def _install(state: ApplicationState, directory: Path, encoded: Iterator[bytes]) -> None:
    blocks = map(decode_prefix, encoded)
    try:
        term, index, time_ms, elapsed_ms, version, nodes, sessions, users, *_ = next(blocks)
        timer_count = next(blocks)
    except (ValueError, TypeError, StopIteration, FileNotFoundError) as exc:
        raise SnapshotError(f"{directory}: not a machine's snapshot: {exc!r}") from exc
    replay = Replay(state)
    rows = replay.rows
    if version:
        schema_change.adopt(rows, state.newest, version)
    replay.set_times(time_ms, elapsed_ms)
    offers = {name: [at_ms, {known: b""}, first] for name, (known, at_ms, first) in nodes.items()}
    rows.update({NODES: encode(offers), USERS: users})
    rows.update({TIMER_COUNT: encode(timer_count), SESSION_COUNT: encode(index)})
    replay.sessions.table.update(sessions)
    for name, items in blocks if version else ():
        try:
            _fill(replay.scope, name, items)
        except Exception as exc:
            raise rows.failure or unreadable(state.newest, f"snapshot {directory}", exc) from exc
        _write(state, rows.take(), state.progress.copy())
    _write(state, rows.take(), Progress(term, index, time_ms, elapsed_ms, state.progress.rows))


def _write(state: ApplicationState, changes: dict[bytes, bytes | None], progress: Progress) -> None:
    state.add_progress(changes, progress)
    state.write(changes, progress)


def _fill(scope: Scope, name: str, items: Any) -> None:
    machine = scope.machine
    if name == "timers":
        for number, (by_wall_clock, due_ms, data) in zip(items[::2], items[1::2], strict=True):
            version, command, values = decode_prefix(data)
            caller = calls.caller_of(scope.binding.newest, version, command)
            args = caller.decode(values, released_codec)
            scope.timers[number] = Scheduled(
                by_wall_clock, due_ms, scope.timers.call_of(caller, args)
            )
        return
    if name not in machine.fields:
        raise TypeError(f"it has the field {name!r}")
    field = machine.fields[name]
    *keys, value = (released_codec(one, True).decode for one in field.types)
    if field.container is None:
        setattr(machine, name, value(items))
    elif field.has_keys:
        pairs = zip(map(keys[0], items[::2]), map(value, items[1::2]), strict=True)
        getattr(machine, name).update(pairs)
    else:
        held = getattr(machine, name)
        (held.update if field.container is set else held.extend)(map(value, items))


def encoded_field(machine: Any, name: str) -> bytes | None:
    """Encode one field of a `Machine` as the second 0.1 preview stored it in a snapshot.

    The result is None if the machine has no such field.
    """
    if (field := machine.fields.get(name)) is None:
        return None
    held, encoders = getattr(machine, name), [released_codec(one).encode for one in field.types]
    if field.container is None:
        return encode([name, encoders[0](held)])
    parts: Iterator[Any] = map(encoders[0], held)
    if field.has_keys:
        parts = chain.from_iterable(zip(parts, map(encoders[1], held.values()), strict=True))
    blocks = iter(lambda: [*islice(parts, _BLOCK_PARTS)], [])
    return b"".join(encode([name, block]) for block in blocks)
