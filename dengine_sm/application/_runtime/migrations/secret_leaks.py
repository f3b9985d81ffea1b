"""Refuses a migration that moves a secret to a place where it is not masked.

A place is *marked* if `Secret` or a secret type declares it secret, so that tools mask its values.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from functools import cache, partial
from itertools import chain
from typing import Any, NamedTuple

from dengine_sm.application._model.definition import MachineClass
from dengine_sm.application._model.marks import marks_for
from dengine_sm.application._model.migration_methods import Migration
from dengine_sm.application._model.schema_reader import (
    StoredField,
    fields_in,
    filled,
    is_marked,
    marked,
)
from dengine_sm.application._model.timer_records import CommandSignature, TimerCall
from dengine_sm.application._model.timers import Timers
from dengine_sm.application._runtime.migrations.run import MigrationRun
from dengine_sm.application._types.pydantic_support import is_secret
from dengine_sm.application._types.record_fields import fields_at, types_at
from dengine_sm.application._types.shapes import RecordShape, ScalarShape, Shape, parse_shape
from dengine_sm.application.failures import ConversionFailed
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._rows import Rows

_SHORTEST_PART = 6
"""A shorter secret may be a part of another text by chance, which only causes a warning."""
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
        self._marks = marks = marks_for(cls, before)
        self._timers = Timers(Overlay(after))
        self._first_timer = Timers(Overlay(before)).count() + 1
        self._before = fields_in(before, marks)
        self._after = fields_in(after, marks)

        types = [type_ for field in cls.fields.values() for type_ in field.types]
        types += [type_ for method in cls.__migration_methods__ for type_ in method.types]
        parts = [part for type_ in types for part in type_.reachable()]
        self._secret_kinds = {
            part.kind for part in parts if not part.parts and any(map(is_secret, part.classes))
        }

    def refuse(self, method: Migration, written: Collection[str]) -> None:
        """Raise `ConversionFailed` if a migration has moved a secret to an unmarked place.

        `written` names the fields that it has changed.
        """
        places = self._unmarked_fills(method) or self._leaks(method, written, _SHORTEST_PART)
        if places:
            problem = (
                f"{method.name}: would move a Secret of {method.source} to "
                f"{' and '.join(sorted(places))}, where tools show it; mark that with Secret, or "
                "leave the secret out of `old`"
            )
            raise ConversionFailed.of([problem])

    def warnings(self, method: Migration, written: Collection[str]) -> list[str]:
        """Return a warning if a migration that was not refused may still move a secret."""
        text = (
            f"{method.name} reads a Secret of {method.source}; mark each field that gets its values"
        )
        if leaks := self._leaks(method, written, shortest_part=1):
            return [f"{text}, such as {' and '.join(sorted(leaks))}"]

        # A secret that the method has changed, or that is no text, cannot be searched for.
        new_places = [place for name in written for place in self._places(self._after[name])]
        is_marked_somewhere = any(place.is_marked for place in new_places)
        are_texts = all(map(self._is_text, self._secrets_read_by(method)))
        return [] if not written or (is_marked_somewhere and are_texts) else [text]

    def _unmarked_fills(self, method: Migration) -> set[str]:
        """Return the places in `fills` that get a secret by their declaration, whatever the data.

        Those are all places if none has a mark. Otherwise they are the unmarked parts that have the
        position of a secret within the removed field.
        """
        source = self._before[method.source]
        depth = len(method.path)
        moved = {
            (place.is_in_key, place.path[depth:])
            for place in self._places(source, method.path)
            if self._is_secret_input(method, place.is_in_key, place.path, place.is_marked)
        }

        filled = [
            (place, (place.is_in_key, place.path[len(path) :]))
            for name, *path in (fill.split(".") for fill in method.fills)
            if moved and name in self._after
            for place in self._places(self._after[name], path)
        ]
        if filled and not any(place.is_marked for place, _ in filled):
            return {*method.fills}

        # A mark at another position may be that of the secret, as when a key becomes a value.
        marked_positions = {position for place, position in filled if place.is_marked}
        if marked_positions - moved:
            return set()
        return {place.place for place, position in filled if position in moved - marked_positions}

    def _places(self, field: StoredField, within: Sequence[str] = ()) -> Iterator[_Leaf]:
        """Yield the places of a field's scalars, without data; only those at the path `within`."""
        if field.key_shape and field.kind != "list" and not within:
            yield from self._places_in(_Leaf(field.name, True, ()), field.key_shape, ())
        for place in self._places_in(_Leaf(field.name, False, ()), field.shape, ()):
            if place.path[: len(within)] == (*within,):
                yield place

    def _places_in(self, at: _Leaf, shape: Shape, outer: Sequence[Shape]) -> Iterator[_Leaf]:
        if is_marked(shape) or shape.kind in self._secret_kinds:
            at = at._replace(is_marked=True)
        if any(shape is other for other in outer):  # a type that contains itself
            return

        if isinstance(shape, RecordShape):
            for key, part in shape.fields.items():
                yield from self._places_in(at._replace(path=(*at.path, key)), part, [*outer, shape])
        elif isinstance(shape, ScalarShape):
            yield at
        else:
            for part in shape.inner():
                yield from self._places_in(at, part, [*outer, shape])

    def _is_text(self, secret: _Leaf) -> bool:
        return secret.kind in ("str", *self._secret_kinds)

    def _leaks(self, method: Migration, written: Collection[str], shortest_part: int) -> set[str]:
        """Return the unmarked places that have got the text of a secret.

        A secret with fewer than `shortest_part` characters counts only as a whole value.
        """
        secrets = {*self._secrets_read_by(method)}
        texts = {str(secret.data) for secret in secrets if self._is_text(secret)} - {""}
        if not texts:
            return set()

        names = {method.source, *written} & self._before.keys()
        old = {leaf for name in names for leaf in self._leaves(self._before[name])}
        public = {leaf.data for leaf in old - secrets if not leaf.is_marked}
        lengths = {len(text) for text in texts if len(text) >= shortest_part}

        new = chain(self._timer_arguments(), *(self._leaves(self._after[name]) for name in written))
        return {
            leaf.place
            for leaf in new
            if not (leaf.is_marked or leaf in old or leaf.data in public)
            and (leaf.data in texts or _contains(leaf.data, texts, lengths))
        }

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

    def _is_secret_input(
        self, method: Migration, is_in_key: bool, path: tuple[str, ...], is_marked: bool
    ) -> bool:
        """Tell whether a migration's parameters have a place of its source, and that is secret."""
        parameter = 0 if is_in_key else -1
        type_ = method.types[parameter]
        fields = [field for end in range(len(path)) for field in fields_at(type_, path[: end + 1])]
        is_marked |= method.are_secret[parameter]
        is_marked |= any(field.key in field.record.secrets for field in fields)
        return is_marked and bool(types_at(type_, path))

    def _secrets_read_by(self, method: Migration) -> Iterator[_Leaf]:
        is_secret_input = cache(partial(self._is_secret_input, method))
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


def refuse_leaks(
    runs: Sequence[MigrationRun], cls: MachineClass, before: Rows, after: Rows
) -> None:
    """Raise `ConversionFailed` if any migration has moved a secret to an unmarked place."""
    for run in runs:
        if run.reads_secrets:
            SecretLeaks(cls, before, after).refuse(run.method, run.counts.written)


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
