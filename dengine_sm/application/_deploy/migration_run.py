"""Runs one `@migration` method on the overlay of a deploy's dry run."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import wraps
from itertools import islice
from typing import Any, TypeAlias

from dengine_sm.application._containers import layout
from dengine_sm.application._containers.layout import TASK_COUNT, field_key, last_key_row
from dengine_sm.application._containers.table import Table
from dengine_sm.application._inspect.schema_reader import MASK, fields_in, is_marked, json_in
from dengine_sm.application._model import schema
from dengine_sm.application._model.binding import Binding
from dengine_sm.application._model.migration_methods import Migration
from dengine_sm.application._model.scope import Scope
from dengine_sm.application._runtime.commit_metadata import marks_in, marks_of
from dengine_sm.application._runtime.effects import Progress
from dengine_sm.application._types.field_paths import paths_of, records_at
from dengine_sm.application._types.shapes import Shape, serialize_shape
from dengine_sm.application._types.values import Merge, Type
from dengine_sm.application.failures import ConversionFailed
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._rows import STATE, Rows

_Item: TypeAlias = tuple[int, tuple[Any, Shape, Any]]
"""The position of a stored item, with the data of its key, and the shape and data of its value."""

_ADVICE = (
    ", and only the old code can serve this data. Correct the migration, or correct the rows with "
    "the old code. In a cluster, stop all hosts before the deploy, so that none adds such a row"
)
_MOST_PROBLEMS = 1000
_PAGE = 250
"""How many items run as one command. A command holds its values in memory, and writes each page of
a table's trees only once.
"""


class _MisuseError(TypeError):
    """A migration has done what none may do. The message has no stored value."""


class MigrationRun:
    """Calls a migration for each item of its source field.

    Args:
        method: the migration.
        binding: binds the new class.
        before: the rows before the deploy.

    Raises:
        SchemaError: the method's parameters do not fit the stored field.
    """

    def __init__(self, method: Migration, binding: Binding, before: Rows) -> None:
        self._method, self._binding, self._before = method, binding, before
        self._stored = fields_in(before, {*marks_of(binding.cls)})
        self._source = source = self._stored[method.source]
        try:
            method.require_parameters_for(source.kind)
        except TypeError as exc:
            schema.refuse(binding.cls, [f"{method.name}: {exc}"], "Correct the migration")
        if any(version != source.version for version, _ in source.stamps.values()):
            problem = f"{method.name}: {source.name} is still being converted to a new version"
            advice = "Serve the earlier release until the status no longer shows machine.converting"
            schema.refuse(binding.cls, [problem], advice)
        *keys, old = method.types
        self._keys = [self._decoder(one, source.key_shape, Merge()) for one in keys]
        self._values = {
            shape: self._decoder(old, shape, Merge(is_pending=True, path=source.name))
            for _, shape in source.stamps.values()
        }
        key_shapes = source.key_shape.reachable() if source.key_shape else []
        self._hides_keys = any(map(is_marked, key_shapes)) or method.has_secret_parameter
        self._hides_keys |= bool(marks_in(*keys))
        read = [
            record.fields[key]
            for *path, key in paths_of(old.graph({}))
            for record in records_at(source.shape, path)
            if key in record.fields
        ]
        is_secret = any(map(is_marked, [source.shape, *read])) or bool(marks_in(old))
        self.reads_secrets = self._hides_keys or is_secret

    def _decoder(self, type_: Type, stored: Any, merge: Merge) -> Callable[[Any], Any]:
        method, cls = self._method, self._binding.cls
        shape = type_.merged(serialize_shape(stored), method.name, merge)
        # Older data may have a further part, which an earlier migration moves.
        moved = {one.removed for one in cls.__migration_methods__} - {method.removed}
        merge.problems += [
            f"{method.name}: would lose {path}; declare it in {type_}, or list it in __dropped__"
            for path in merge.lacking_paths
            if f"{path}.".startswith(f"{method.removed}.") and path not in moved
        ]
        schema.refuse(cls, merge.problems, "Give the migration the types that the data has")
        return type_.codec(shape).decode

    def run(
        self, rows: Overlay, report: Callable[[str, int, int], None], build: Callable[[], None]
    ) -> None:
        """Change `rows`, which have the new schema; raise `ConversionFailed` if an item fails.

        `build` builds the new indexes, in case the method looks something up in one.
        """
        scope, progress = Scope(self._binding, rows), Progress.unpack(rows.get(STATE))
        scope.is_migration = True
        scope.set_times(progress.time_ms, progress.elapsed_ms)
        scope.seed = (*progress.base, *self._method.name.encode())
        source, problems = self._source, list[str]()
        items, total = enumerate(source.items()), source.size
        with self._retiring_keys(scope):
            while len(problems) < _MOST_PROBLEMS and (page := [*islice(items, _PAGE)]):
                report(self._method.removed, page[0][0], total)
                error = self._error_of(scope, page)
                if rows.has_missed_index:
                    rows.has_missed_index = False
                    build()
                    error = self._error_of(scope, page)
                if error:
                    # The page is rolled back. Its items run again singly, to name those that fail.
                    errors = [(one, self._error_of(scope, [one])) for one in page]
                    named = [f"{self._place(one)}: {text}" for one, text in errors if text]
                    problems += named or [f"{source.name}: {error}"]
        if problems:
            raise ConversionFailed.of(problems[:_MOST_PROBLEMS], _ADVICE)
        self._method.written |= {*self._written_fields(scope)}
        del scope.machine  # This ends a reference cycle, which would keep all rows in memory.

    def _error_of(self, scope: Scope, page: Sequence[_Item]) -> str:
        """Migrate some items atomically; return why that has failed, or else ""."""
        function, rows = self._method.function, scope.rows

        @wraps(function)
        def migrate(machine: Any) -> None:
            for _, (key, shape, data) in page:
                keys = [decode(key) for decode in self._keys]
                if function(machine, *keys, self._values[shape](data)) is not None:
                    raise _MisuseError("returns a value: store it in self instead")
            if rows.has_changed(TASK_COUNT):
                raise _MisuseError("calls after_commit, whose task each restore would repeat")
            if rows.has_missed_index:  # The method has caught `IndexNotReady`.
                raise _MisuseError("needs an index that is not built")

        try:
            scope.run(migrate, (), {}, read_only=False)
        except _MisuseError as exc:
            return f"{self._method.name}: {exc}"
        except (Exception, SystemExit) as exc:
            if rows.failure is not None:
                raise rows.failure from None
            text = f"{type(exc).__name__}: {MASK if self.reads_secrets else exc}"
            return f"{self._method.name}: {text:.300}"
        return ""

    def _place(self, item: _Item) -> str:
        source, (position, (key, _, _)) = self._source, item
        if source.key_shape is None or source.kind == "list":
            return f"{source.name}[{position}]" if source.kind else source.name
        if self._hides_keys:
            return f"{source.name}[{MASK}], at position {position}"
        return f"{source.name}[{json_in(source.key_shape, key)!r:.80}]"

    @contextmanager
    def _retiring_keys(self, scope: Scope) -> Iterator[None]:
        """Keep the tables that replace a removed table from generating a key that it has used.

        Only the run shows which tables these are, and it may itself generate keys. So all empty
        tables skip the used keys, and that is undone for those that stay empty.
        """
        source, rows, binding = self._source, scope.rows, self._binding
        if self._method.path or source.kind != "Table" or str(source.key_shape) != "int":
            yield
            return
        highest = next(reversed(Table[int, Any](Overlay(self._before), field_key(source.name))), 0)
        last = max(highest, layout.read(self._before, last_key_row(field_key(source.name)), 0))
        tables = []
        for name, field in binding.cls.fields.items():
            if field.container is Table and (table := binding.container(name, rows))._has_numbers():
                row = last_key_row(table._key)
                tables.append((name, field, table, len(table), {row: rows.get(row)}))
                table._retire(0 if table else last)
        yield
        for name, field, table, size, earlier in tables:
            is_filled = name in vars(scope.machine) and (len(table) > size or highest in table)
            may_replace = not source.size and field.stored_as not in self._stored
            if is_filled or may_replace or name == source.name:
                table._retire(last)
            elif not size and table._last_key() == last:
                rows.update(earlier)

    def _written_fields(self, scope: Scope) -> Iterator[str]:
        """Yield the stored names of the existing fields whose rows the deploy has changed."""
        changes, fields = scope.rows.changes, self._binding.cls.fields
        used = {fields[name].stored_as for name in fields.keys() & vars(scope.machine)}
        for name, field in self._stored.items():
            if field_key(name) in changes:
                yield name
            elif name in used and (held := field.container):
                prefix = held._prefix() if field.kind == "list" else held._item_prefix()
                if any(key.startswith(prefix) for key in changes):
                    yield name
