"""Tells `plan` whether a migration moves a secret to a place where it is not masked.

A place is *marked* if `Secret` or a secret type declares it secret, so that tools mask its values.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import cache
from itertools import chain
from typing import Any, NamedTuple

from dengine_sm.application._model.definition import MachineClass
from dengine_sm.application._model.migration_methods import Migration
from dengine_sm.application._model.schema_reader import (
    StoredField,
    fields_in,
    filled,
    is_marked,
    marked,
)
from dengine_sm.application._model.stored_schema import schema_in
from dengine_sm.application._model.timer_records import CommandSignature, TimerCall
from dengine_sm.application._model.timers import Timers
from dengine_sm.application._runtime.commit_metadata import marks_of
from dengine_sm.application._types.pydantic_support import is_secret
from dengine_sm.application._types.record_fields import fields_at, types_at
from dengine_sm.application._types.shapes import RecordShape, ScalarShape, Shape, parse_shape
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._rows import Rows

_LONG_NUMBER = 10**7
"""The smallest integer whose digits are searched for secrets.

A smaller number would often contain the digits of some short secret by chance.
"""


class _Leaf(NamedTuple):
    """A scalar within an item of a field."""

    field: str
    is_in_key: bool
    path: tuple[str, ...]
    is_marked: bool = False
    kind: str = ""
    data: object = None

    @property
    def place(self) -> str:
        return f"the keys of {self.field}" if self.is_in_key else ".".join([self.field, *self.path])


class SecretLeaks:
    """Compares the state before and after a deploy, to see where the secrets have gone."""

    def __init__(self, cls: MachineClass, before: Rows, after: Rows) -> None:
        self._marks = marks = {*marks_of(cls)}
        self._timers = Timers(Overlay(after))
        self._first_timer = Timers(Overlay(before)).count() + 1
        self._before = fields_in(before, marks)

        # The stored rows still have the `Secret` marks of the old code. Those marks end with the
        # deploy, so the fields are read with only the marks of the new class.
        schema = schema_in(after)
        self._after = {
            name: StoredField(after, name, entry, schema["version"], marks)
            for name, entry in schema["fields"].items()
        }

        types = [type_ for field in cls.fields.values() for type_ in field.types]
        types += [type_ for method in cls.__migration_methods__ for type_ in method.types]
        parts = [part for type_ in types for part in type_.reachable()]
        self._secret_kinds = {
            part.kind for part in parts if not part.parts and any(map(is_secret, part.classes))
        }

    def warnings(self, method: Migration, written: Collection[str]) -> list[str]:
        """Return the warnings for a migration that reads secrets and wrote the fields `written`."""
        secrets = {*self._secrets_read_by(method)}
        if any(secret.kind not in ("str", *self._secret_kinds) for secret in secrets):
            return [general_warning(method)]

        texts = {str(secret.data) for secret in secrets} - {""}
        # With no secret text to search for, the warning depends on whether any field that the
        # migration lists in `fills` is marked.
        if not texts:
            names = {place.partition(".")[0] for place in method.fills} & self._after.keys()
            return [] if any(map(self._has_mark, names)) else [general_warning(method)]

        names = {method.source, *written} & self._before.keys()
        old = {leaf for name in names for leaf in self._leaves(self._before[name])}
        public = {leaf.data for leaf in old - secrets if not leaf.is_marked} - texts
        lengths = {*map(len, texts)}

        has_marked = False
        leaks: set[str] = set()
        for leaf in chain(
            self._timer_arguments(), *(self._leaves(self._after[name]) for name in written)
        ):
            if leaf in old:
                continue
            if leaf.is_marked:
                has_marked = True
            elif leaf.data not in public and _contains(leaf.data, texts, lengths):
                leaks.add(leaf.place)

        if leaks:
            return [f"{general_warning(method)}, such as {' and '.join(sorted(leaks))}"]
        if has_marked:
            return []

        is_moved = any(
            secret.is_in_key or f"{secret.place}.".startswith(f"{method.removed}.")
            for secret in secrets
        )
        return [general_warning(method) + ("" if is_moved else ", or leave it out of `old`")]

    def _timer_arguments(self) -> Iterator[_Leaf]:
        """Yield the scalars in the calls of the timers that the deploy sets."""
        timers = self._timers
        for timer in filter(None, map(timers.get, range(self._first_timer, timers.count() + 1))):
            call = TimerCall.of(timer.call)
            signature = CommandSignature(*timers.signatures[call.signature_id])
            for name, stored, data in zip(
                signature.parameters, signature.shapes, call.values, strict=True
            ):
                place = f"{call.name}({name})"
                shape = marked(parse_shape(stored), self._marks, place)
                yield from self._within(_Leaf(place, False, ()), shape, data)

    def _has_mark(self, name: str) -> bool:
        field = self._after[name]
        shapes = [*field.shape.reachable(), *(field.key_shape or field.shape).reachable()]
        return any(is_marked(shape) or shape.kind in self._secret_kinds for shape in shapes)

    def _secrets_read_by(self, method: Migration) -> Iterator[_Leaf]:
        @cache
        def is_secret_input(is_in_key: bool, path: tuple[str, ...], is_marked: bool) -> bool:
            parameter = 0 if is_in_key else -1
            type_ = method.types[parameter]
            fields = [
                field for end in range(len(path)) for field in fields_at(type_, path[: end + 1])
            ]
            is_marked |= method.are_secret[parameter]
            is_marked |= any(field.key in field.record.secrets for field in fields)
            return is_marked and bool(types_at(type_, path))

        for leaf in self._leaves(self._before[method.source]):
            if is_secret_input(leaf.is_in_key, leaf.path, leaf.is_marked):
                yield leaf

    def _leaves(self, field: StoredField) -> Iterator[_Leaf]:
        for key, packed in field._packed_items():
            if field.key_shape and field.kind != "list":
                yield from self._within(_Leaf(field.name, True, ()), field.key_shape, key)
            _, shape, data = field.unpack(packed)
            yield from self._within(_Leaf(field.name, False, ()), shape, data)

    def _within(self, at: _Leaf, shape: Shape, data: Any) -> Iterator[_Leaf]:
        if data is None:
            return
        if is_marked(shape) or shape.kind in self._secret_kinds:
            at = at._replace(is_marked=True)

        if isinstance(shape, RecordShape):
            for key, part, inner in shape.children(filled(shape, data)):
                yield from self._within(at._replace(path=(*at.path, str(key))), part, inner)
        elif not isinstance(shape, ScalarShape):
            for _, part, inner in shape.children(data):
                yield from self._within(at, part, inner)
        elif type(data) in (dict, list):  # A JSON document has no shapes for its parts.
            for inner in [*data, *data.values()] if type(data) is dict else data:
                yield from self._within(at, shape, inner)
        else:
            yield at._replace(kind=shape.value_kind, data=data)


def general_warning(method: Migration) -> str:
    """Return the warning that a migration reads a secret, without saying where the secret goes."""
    return f"{method.name} reads a Secret of {method.source}; mark each field that gets its values"


def _contains(data: object, texts: set[str], lengths: set[int]) -> bool:
    """Tell whether a scalar contains any of `texts`, in one pass for each of their `lengths`."""
    if type(data) is bytes:
        data = data.decode(errors="replace")
    elif type(data) is int and data >= _LONG_NUMBER:
        data = str(data)
    return type(data) is str and any(
        data[start : start + length] in texts
        for length in lengths
        for start in range(len(data) - length + 1)
    )
