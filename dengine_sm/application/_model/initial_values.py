"""Gives the fields that a deploy adds their *initial values*, which a new instance has.

Those values are right for stored data only if they do not depend on the other fields. So `__init__`
also runs in *trials*, in which the other fields show something else than in a new instance.

The row `FORMER_FIELDS` lists the stored names of the fields that deploys have dropped. If such a
field is added again, it does not get its initial value, which could bring back deleted items.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, NoReturn, Self

from dengine_sm._base.codec import encode
from dengine_sm.application._containers import layout
from dengine_sm.application._containers.containers import StateList, StateSet
from dengine_sm.application._containers.layout import FORMER_FIELDS
from dengine_sm.application._model.binding import Binding
from dengine_sm.application._model.definition import MachineClass
from dengine_sm.application._model.missing_init import shown_failure
from dengine_sm.application._model.schema_reader import fields_in
from dengine_sm.application._model.scope import (
    NEW_SCOPE,
    BareScope,
    OwnRows,
    Scope,
    filled_fields,
    first_rows,
    outside_of_calls,
)
from dengine_sm.application._model.stored_schema import earlier_schemas_in, schema_in
from dengine_sm.application._model.timer_records import Scheduled
from dengine_sm.application._model.timers import Timers
from dengine_sm.application.failures import SchemaError, summary_of
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._rows import Rows

_DRAWS = 32
"""A field counts as constant if this many further instances have the same value in it."""

_BACKFILL = (
    "Remove that from __init__, and compute the value in a command after the deploy, like the "
    "backfill in examples/recipes/migrations.py. If the value is a constant, set it earlier in "
    "__init__"
)


def former_fields(rows: Rows) -> set[str]:
    """Return the stored names of all fields that this data has, or is known to have had."""
    # The earlier schemas cover the drops of a release that does not write `FORMER_FIELDS`.
    schemas = [schema_in(rows), *(schema for schema, _ in earlier_schemas_in(rows))]
    names = {key for schema in schemas for key in schema["fields"]}
    return names.union(layout.read(rows, FORMER_FIELDS, ()))


def note_former_fields(before: Rows, rows: Overlay) -> None:
    """Store the names of the dropped fields, because the earlier schemas are not kept for ever."""
    dropped = sorted(former_fields(before) - schema_in(rows)["fields"].keys())
    if dropped != layout.read(before, FORMER_FIELDS, []):
        rows.update({FORMER_FIELDS: encode(dropped) if dropped else None})


def new_fields(cls: MachineClass, before: Rows, old: Binding | None) -> frozenset[str]:
    """Name the fields of a class that the data has never had, and that no migration fills.

    `old` binds the class to the rows before the deploy; it is None if they have no schema.
    """
    migrations = old.migrations if old else []
    migrated = {place.partition(".")[0] for method in migrations for place in method.fills}
    taken = former_fields(before) | migrated
    return frozenset(name for name, field in cls.fields.items() if field.stored_as not in taken)


class InitialValues:
    """The values that a new instance of a class has in some new fields.

    Args:
        cls: the class that the deploy puts in force.
        names: the new fields.
        has_secrets: whether to leave the text of an exception out of the message.

    Raises:
        SchemaError: `__init__` fails, or a value may depend on another field.
    """

    def __init__(self, cls: MachineClass, names: frozenset[str], *, has_secrets: bool) -> None:
        self.cls = cls
        self.names = names
        self._has_secrets = has_secrets
        self._rows = self._new_rows()
        self._initial = initial = _contents(cls, self._rows, names)
        self.filled = sorted(initial)
        """The new fields in which `__init__` leaves something else than the default."""

        # This trial ends at the first read of another field, so what it has stored by then is safe.
        self._blind = blind = _Trial(cls, names, partial(_unknown_value, cls))
        self._reads = blind.has_failed or self._has_unnoticed_read()
        if self._reads:
            self._require_as_before_read(initial, initial.keys() | blind.contents.keys())

    def _new_rows(self) -> OwnRows:
        """Return the rows of another new instance."""
        try:
            return outside_of_calls(partial(first_rows, self.cls))
        except Exception as exc:  # `__init__` may raise anything.
            cause = shown_failure(exc, has_secrets=self._has_secrets)
            init = f"{self.cls.__name__}.__init__"
            problem = f"{min(self.names)}: is new, and {init} raises {cause!r}"
            advice = "A new field gets the value of a new instance, so correct __init__"
            raise _refusal([problem], advice) from cause

    def _has_unnoticed_read(self) -> bool:
        """Tell whether a test that cannot end a trial, such as `is None`, has changed a value."""
        blind = self._blind
        return bool(blind.used) and any(
            blind.contents.get(name) != self._initial.get(name) and not self._is_drawn(name)
            for name in self.names
        )

    def _is_drawn(self, name: str) -> bool:
        """Tell whether the blind trial fills a field in which new instances differ, as a token."""
        if name not in self._blind.contents or name not in self._initial:
            return False

        others = (_contents(self.cls, self._new_rows(), self.names) for _ in range(_DRAWS))
        return any(other.get(name) != self._initial[name] for other in others)

    def fill(self, target: Binding, rows: Overlay) -> None:
        """Store the values in rows that have the new schema, to which `target` binds the class."""
        source = Binding(self.cls, self._rows)
        source_rows = Overlay(self._rows)

        # The values are encoded again, because the stored types and row keys may differ.
        for name in self.filled:
            key = target.keys[name]
            if self.cls.fields[name].container is None:
                value = source.columns[name][0].unpack(self._rows[key])
                rows.update({key: target.columns[name][0].pack(value)})
                continue

            items: Any = source.container(name, source_rows)
            container = target.container(name, rows)
            if isinstance(container, StateList):
                container.extend(items)
            else:
                container.update(items if isinstance(container, StateSet) else items.items())

            last_key_row = layout.last_key_row(key)
            if last_key := self._rows.get(last_key_row):
                rows.update({last_key_row: last_key})

        rows.settle()

    def require_independent(self, binding: Binding, rows: Rows) -> None:
        """Raise `SchemaError` if the deployed rows would lead `__init__` to other values.

        That finds a loop over another field, whose body does not run in a new instance.
        """
        if not self._reads:
            return

        # The first trial can fail early, by adding a unique row that the data has already. So in
        # the second, each field that `__init__` fills is that of a new instance.
        for own_fields in self.names, self.names | filled_fields(self.cls, self._rows):
            stored = Scope(binding, Overlay(rows))
            trial = _Trial(self.cls, own_fields, partial(getattr, stored.machine))
            self._require_as_before_read(trial.contents, trial.contents.keys() & self.names)
            if not trial.has_failed:
                break

    def _require_as_before_read(self, contents: dict[str, bytes], names: Collection[str]) -> None:
        problems = [
            self._problem_of(name)
            for name in sorted(names)
            if contents.get(name) != self._blind.contents.get(name)
        ]
        if problems:
            raise _refusal(problems, _BACKFILL)

    def _problem_of(self, name: str) -> str:
        subject = f"{name}: is new, and {self.cls.__name__}.__init__"
        data = f"stored data ({', '.join(self._blind.used)})"
        if self._is_drawn(name):
            return f"{subject} gives it another value each time, which may depend on the {data}"
        return f"{subject} fills it after reading {data}, which a new instance does not have"


def _refusal(problems: list[str], advice: str) -> SchemaError:
    """Return an error whose problems have the advice too, because `plan` prints only those."""
    advised = [f"{problem}. {advice}" for problem in problems]
    return SchemaError(f"{summary_of(advised)}. Nothing was changed", problems=advised)


def _contents(cls: MachineClass, rows: Rows, names: frozenset[str]) -> dict[str, bytes]:
    """Return the encoded items of each field among `names` that an instance has filled."""
    fields = fields_in(rows)
    return {
        name: encode([[key, data] for key, _, data in fields[cls.fields[name].stored_as].items()])
        for name in filled_fields(cls, rows) & names
    }


class _Trial:
    """One run of `__init__`, in which only the new fields are those of a new instance.

    Args:
        cls: the class.
        names: the new fields.
        other_value: returns what any other field shows, given its name.
    """

    def __init__(
        self, cls: MachineClass, names: frozenset[str], other_value: Callable[[str], Any]
    ) -> None:
        self.names = names
        self._cls = cls
        self._other_value = other_value
        self._scope: _TrialScope | None = None

        self.used: dict[str, None] = {}
        """The other fields that `__init__` has used, in that order."""
        self.has_failed = True
        self.contents: dict[str, bytes] = {}
        """What the new fields hold at the end of `__init__`, or at its failure."""
        outside_of_calls(self._run)

    def _run(self) -> None:
        NEW_SCOPE.set(self._new_scope)
        failed = True
        with suppress(Exception, _ReadError):
            self._cls()
            failed = False

        with suppress(Exception, _ReadError):  # A record in a new field may hold an unknown value.
            if self._scope is not None:
                self.contents = _contents(self._cls, self._scope.commit(), self.names)
            self.has_failed = failed

    def _new_scope(self, machine: Any) -> BareScope:
        if type(machine) is not self._cls:
            return BareScope(machine)
        self._scope = _TrialScope(machine, self)
        return self._scope

    def other_value(self, name: str) -> Any:
        """Return what a field that is not new shows, and note its use."""
        self.used[name] = None
        return self._other_value(name)


class _TrialScope(BareScope):
    """The scope of the instance in a trial. It ignores assignments to fields that are not new."""

    def __init__(self, machine: Any, trial: _Trial) -> None:
        super().__init__(machine)
        self._trial = trial

    @cached_property
    def timers(self) -> Timers:
        return _TrialTimers(self.rows, self._trial)

    def is_called_from_outside(self) -> bool:
        return False

    def container(self, name: str) -> Any:
        is_new = name in self._trial.names
        return super().container(name) if is_new else self._trial.other_value(name)

    def read(self, name: str) -> Any:
        is_new = name in self._trial.names
        return super().read(name) if is_new else self._trial.other_value(name)

    def write(self, name: str, value: Any) -> None:
        if name in self._trial.names:
            super().write(name, value)

    def assign(self, machine: Any, name: str, value: Any) -> None:
        if name in self._trial.names:
            super().assign(machine, name, value)


class _TrialTimers(Timers):
    """Hides the number of a new timer, which would name another timer in the stored data."""

    def __init__(self, rows: Overlay, trial: _Trial) -> None:
        super().__init__(rows)
        self._trial = trial

    def add(self, timer: Scheduled) -> Any:
        self._trial.used["timers"] = None
        return _Unknown()


class _ReadError(BaseException):
    """`__init__` needs a value of a field that is not new; `except Exception` must not hide it."""


def _unknown_value(cls: MachineClass, name: str) -> _Unknown:
    field = cls.fields[name]
    if field.container is None and not field.types[-1].is_mutable:
        raise _ReadError
    return _Unknown()


class _Unknown:
    """Stands for a mutable field, and for each part of it and each result of its methods.

    It takes any change, as in `self.users.add(admin)`. A test, a loop or a conversion raises, and
    no field can store it.
    """

    def _same(self, *_: object, **__: object) -> Self:
        return self

    def _ignore(self, *_: object) -> None:
        pass

    def _refuse(self, *_: object) -> NoReturn:
        raise _ReadError

    __getattr__ = __getitem__ = __call__ = __iadd__ = __isub__ = __ior__ = _same
    __setattr__ = __setitem__ = __delitem__ = _ignore
    __bool__ = __iter__ = __eq__ = __hash__ = __repr__ = _refuse
