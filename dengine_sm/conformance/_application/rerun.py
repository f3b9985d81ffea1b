"""Runs the calls of logged effects again, to compare one program's behaviour with another's.

A *batch* describes one effect, as `[log index, effect id, wall-clock time, elapsed time, logged
rows, steps]`. A *step* is `[position in the batch, command, changed rows, result]`. It says what
the code did for one call when the history was recorded or, if the command is empty, for the timers
that were due before the call. A step whose result is null is not compared. Each step starts from
the rows that were recorded for the earlier steps, so a difference belongs to one call.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Any, TypeAlias

from dengine_sm._base.codec import decode_any
from dengine_sm.application import Machine, Table
from dengine_sm.application._containers import layout
from dengine_sm.application._containers.containers import Changes
from dengine_sm.application._containers.table import items_among, page_prefixes
from dengine_sm.application._model import schema_change
from dengine_sm.application._model.binding import Binding
from dengine_sm.application._model.initial_values import InitialValues, new_fields
from dengine_sm.application._model.schema_reader import fields_in
from dengine_sm.application._model.scope import OwnRows, Scope
from dengine_sm.application._model.stored_schema import schema_in
from dengine_sm.application._model.timer_records import Scheduled, TimerCall
from dengine_sm.application._model.timers import ArgumentReader
from dengine_sm.application._runtime import calls
from dengine_sm.application._runtime.dry_run import Rehearsal
from dengine_sm.application._runtime.effects import Effect, notes_of
from dengine_sm.application._runtime.executor import Answer, Evaluation
from dengine_sm.application._runtime.watchdog import Watchdog
from dengine_sm.application.failures import ConversionFailed, SchemaError
from dengine_sm.conformance._faults.nondeterminism import NondeterminismDetector
from dengine_sm.conformance._harness.findings import differ
from dengine_sm.contract import Entry
from dengine_sm.storage._overlay import Overlay, Patched
from dengine_sm.storage._rows import Rows

Batch: TypeAlias = list[Any]
Change: TypeAlias = tuple[Entry | None, str, str]
"""A call that behaves differently now: its entry, the recorded behaviour, and the present one."""

_FIELDS = layout.field_key("")
"""The prefix of the row keys of a machine's fields. Rows with smaller keys are the node's own."""
_TIMERS_RAN = "run"
_ABSENT: Any = type("Absent", (), {"__repr__": lambda self: "nothing"})()


class Rerun:
    """Evaluates single calls with the newest version of a class, and changes no rows."""

    def __init__(self, machine: type[Machine]) -> None:
        self._machine = machine
        self._bindings: dict[bytes | None, Binding] = {}
        self._evaluation = Evaluation(machine, self._bind, Watchdog())
        self._adopted: set[bytes | None] = set()
        """The stored schema rows that match the class already, and so need no migration."""
        self._initial_values = cache(partial(InitialValues, machine, has_secrets=False))

    def _bind(self, rows: Rows) -> Binding:
        if (row := rows.get(layout.SCHEMA)) not in self._bindings:
            self._bindings[row] = Binding(self._machine, rows)
        return self._bindings[row]

    def _adoption(self, rows: Rows) -> Changes:
        """Return the row changes that migrate `rows` to the schema of the class."""
        overlay = Overlay(rows)
        if rows.get(layout.SCHEMA) not in self._adopted:
            target = schema_change.Target(self._machine.version)
            if rows.get(layout.SCHEMA) and (binding := self._bind(rows)).migrations:
                overlay.update(Rehearsal(self._machine, binding.limits).changes(rows, target))
            elif schema_change.adopt(overlay, self._machine, target).runs_init:
                self._fill_new_fields(rows, overlay)
            self._adopted.add(overlay.get(layout.SCHEMA))
        return overlay.changes

    def _fill_new_fields(self, before: Rows, rows: Overlay) -> None:
        """Give the fields that the class adds their values from `__init__`, as a deploy does."""
        if before.get(layout.SCHEMA) and (names := new_fields(self._machine, before, None)):
            # A refusal is no finding, because the data may have got the field long ago.
            with suppress(SchemaError):
                self._initial_values(names).fill(self._bind(rows), rows)

    def _adopting(self, rows: Rows) -> Rows:
        return Patched(rows, self._adoption(rows))

    def _with_indexes(self, rows: Rows) -> Rows:
        """Return `rows` with the indexes built that the new schema adds.

        Building reads whole tables, so the caller does it only when a step needs such an index.
        """
        overlay = Overlay(rows)
        with suppress(ValueError):  # the step then shows that its index is not ready
            schema_change.build_indexes(overlay, self._bind(rows))
        return Patched(rows, overlay.changes)

    def _step(self, rows: Rows, batch: Batch, at: int, command: bytes) -> tuple[Changes, str]:
        """Run one call on `rows`, and return the changed rows and the result in words.

        If `command` is empty, run the timers that are due instead.
        """
        evaluation = self._evaluation
        seed = (int.from_bytes(batch[1], "big"), at)
        evaluation.rows.reset(rows)
        evaluation.set_times(*batch[2:4])
        if not command:
            evaluation.timers.run_due(*seed)
            return evaluation.rows.changes, _TIMERS_RAN

        try:
            call = calls.parse(self._machine, command)
        except TypeError as exc:
            return {}, f"is refused: {exc}"

        if isinstance(call, bytes):
            answer = evaluation.run_other(call)
        else:
            call.unknown_keys = ()  # The log does not tell which keys the caller knew.
            answer = (evaluation.run_once if call.once else evaluation.run_call)(call, seed)

        return evaluation.rows.changes, words_of(answer)

    def record(
        self, state: Rows, index: int, effect: Effect, detector: NondeterminismDetector
    ) -> Batch:
        """Run the calls of one commit again on `state`, the rows before it; return what they did.

        A later test compares changed code with this record. That test skips each call that is not
        reproducible here: a call that writes other rows than the log has, differs between two runs,
        no longer fits its method, or uses a clock, a random source or a file.
        """
        time_ms, elapsed_ms, commands = notes_of(effect)
        steps: list[Any] = []
        batch = [index, effect.id, time_ms, elapsed_ms, effect.rows, steps]
        if not (commands and effect.base):
            return batch

        try:
            changes_so_far = self._adoption(state)
        # The state is from an earlier class, and the present class cannot migrate it.
        except (SchemaError, ConversionFailed):
            steps += [[position, call, {}, None] for position, call in enumerate(commands)]
            return batch

        if changes_so_far:
            steps.append([0, b"", {**changes_so_far}, None])

        rows = Patched(state, changes_so_far)
        for position, call in enumerate(commands):
            for command in dict.fromkeys([b"", call]):
                changed, result = self._step(rows, batch, position, command)
                if command or any(key >= _FIELDS for key in changed):
                    detector.found.clear()
                    with detector:
                        again = self._step(rows, batch, position, command)
                    is_pure = all(what.startswith("math.") for what in detector.found)
                    is_reproducible = is_pure and again == (changed, result)
                    is_reproducible &= not result.startswith("is refused")
                    steps.append([position, command, changed, result if is_reproducible else None])
                    changes_so_far.update(changed)

        logged = Patched(state, effect.rows)
        written = {key for step in steps for key in step[2] if key >= _FIELDS}
        if differing := {key for key in written if rows.get(key) != logged.get(key)}:
            # How a tree is divided into pages depends on the batch, and on the release.
            pages = (*_page_prefixes(state), *_page_prefixes(rows))
            differing = {key for key in differing if not key.startswith(pages)}

        for step in steps:
            if not differing.isdisjoint(step[2]):
                step[3] = None

        return batch

    def changes(self, first_rows: Changes, batches: Iterable[Batch]) -> Iterator[Change]:
        """Yield each recorded call that has another result now, or leaves another state."""
        stored = {**first_rows}
        state = Patched(OwnRows(), stored)
        for batch in batches:
            index, _, time_ms, elapsed_ms, logged, steps = batch
            changes_so_far = Changes()
            for position, command, recorded, expected in steps:
                if expected is not None:
                    rows = Patched(state, changes_so_far)
                    before = self._adopting(rows)
                    changed, observed = self._step(before, batch, position, command)
                    if self._evaluation.rows.has_missed_index:
                        before = self._with_indexes(before)
                        changed, observed = self._step(before, batch, position, command)

                    differences = [] if expected == observed else [(expected, observed)]
                    if changed != recorded:
                        recorded_rows = self._adopting(Patched(rows, recorded))
                        names = schema_in(rows)["fields"]
                        scopes = self._scope(recorded_rows), self._scope(Patched(before, changed))
                        differences += _differences(scopes, names, [*{*changed, *recorded}])

                    if differences:
                        expected_text, observed_text = map(
                            "\n".join, zip(*differences, strict=True)
                        )
                        yield (
                            Entry(index, 0, time_ms, elapsed_ms, command),
                            expected_text,
                            observed_text,
                        )

                changes_so_far.update(recorded)

            stored.update(logged)

    def _scope(self, rows: Rows) -> Scope:
        return Scope(self._bind(rows), Overlay(rows))


def _page_prefixes(rows: Rows) -> list[bytes]:
    """Return the starts of the keys of all rows that are pages of a table's trees."""
    fields = fields_in(rows)
    tables = [layout.field_key(name) for name in fields if fields[name].kind == "Table"]
    keys = [*tables, layout.NEW_TASKS, layout.FAILING_TASKS]
    return [prefix for key in keys for prefix in page_prefixes(Overlay(rows), key)]


def words_of(answer: Answer) -> str:
    """Return the result of a call in readable words.

    An error's line number is left out, because it changes when the code is edited.
    """
    succeeded, value = answer
    with suppress(ValueError):
        match decode_any(value or b""):
            case [None, [error, *_]]:
                return f"fails with {error}"
            case [str(kind), fields]:
                return f"raises {kind}: {fields}"
            case [int(), result]:
                return f"returns {result!r}"
    return f"{'applied' if succeeded else 'rejected'}, {value!r}"


def _differences(
    scopes: Sequence[Scope], recorded_fields: Iterable[str], keys: Sequence[bytes]
) -> Iterator[tuple[str, str]]:
    """Yield the first difference between two states in each field, as a pair of texts.

    Decoded values are compared, because a new schema may store equal values as other bytes.
    """
    declared = {field.stored_as: name for name, field in scopes[0].binding.cls.fields.items()}
    names = [declared[key] for key in recorded_fields if key in declared]
    for name in [*names, "timers"]:
        if not differ(*(_changed_rows(scope, name, keys) for scope in scopes)):
            continue

        recorded, present = (_content(scope, name) for scope in scopes)
        for place in recorded | present:
            values = recorded.get(place, _ABSENT), present.get(place, _ABSENT)
            if differ(*values):
                where = "".join(f"[{key!r}]" for key in place)
                yield f"{name}{where} = {values[0]!r}", f"{name}{where} = {values[1]!r}"
                break
        else:
            if differ([*recorded], [*present]):
                yield f"{name} in the recorded order", f"{name} in another order"


def _content(scope: Scope, name: str) -> dict[tuple[Any, ...], Any]:
    """Return the items of the field `name`, or the machine's timers if `name` is "timers".

    Each item is stored under a tuple that holds only its key or index. A field that is not a
    container has its value under the empty tuple.
    """
    if name == "timers":
        return {(number,): _call_of(scope, timer) for number, timer in scope.timers.items()}

    held = getattr(scope.machine, name)
    container = scope.binding.cls.fields[name].container
    if container is None:
        return {(): held}
    if container is set:
        return {(item,): item for item in held}
    items = held.items() if isinstance(held, Mapping) else enumerate(held)
    return {(key,): item for key, item in items}


def _changed_rows(scope: Scope, name: str, keys: Sequence[bytes]) -> list[Any]:
    """Return a field's header row, and those of its items whose row keys are among `keys`.

    Comparing only this part of two states avoids reading the whole field.
    """
    is_timers = name == "timers"
    header = scope.rows.get(layout.TIMERS if is_timers else scope.binding.keys[name])
    container = dict if is_timers else scope.binding.cls.fields[name].container
    if container is None or header is None:
        return [header]
    if container is Table:
        return items_among(scope.binding.table(name, scope.rows), keys)

    def value_of(row: bytes) -> Any:
        if is_timers:
            return _call_of(scope, Scheduled(*layout.PLAIN.unpack(row)))
        return scope.binding.columns[name][-1].unpack(row)

    parts: list[Any] = [header]
    prefix = header[24:]
    for key in keys:
        if key.startswith(prefix) and (row := scope.rows.get(key)):
            if key.startswith(prefix + b"k"):
                parts.append((key, row[:8], value_of(row[8:])))
            else:
                parts.append((key, value_of(row) if container is list else row))

    return parts


def _call_of(scope: Scope, timer: Scheduled) -> tuple[Any, ...]:
    """Return a timer's command, arguments and due time, in a form that versions can compare."""
    _, name, values, signature = TimerCall.of(timer.call)
    reader = ArgumentReader.of(scope.binding.cls, scope.timers.signatures[signature], [])
    clock = "wall clock" if timer.by_wall_clock else "elapsed"
    return (
        name,
        [*reader.decode(values)] if reader else values,
        f"due at {timer.due_ms} ms, {clock}",
    )
