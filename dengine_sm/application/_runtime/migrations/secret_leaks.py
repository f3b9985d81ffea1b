"""Refuses a migration or converter that moves a secret to a place where it is not masked.

The declarations decide; see `secret_places.py`. A migration can also copy a secret that it keeps,
or that it reads from `self`, so its results are searched for the texts of secrets too.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain, islice, pairwise
from typing import Any, TypeAlias

from dengine_sm.application._model.definition import Field, MachineClass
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
from dengine_sm.application._runtime.migrations.secret_places import (
    Place,
    lacking_marks,
    places_in,
    secret_kinds,
)
from dengine_sm.application._types.record_fields import fields_at, types_at
from dengine_sm.application._types.shapes import RecordShape, ScalarShape, Shape, parse_shape
from dengine_sm.application.failures import ConversionFailed
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._rows import Rows

_Text: TypeAlias = tuple[Place, str]
"""A scalar as case-folded text, with its place."""

_SHORTEST_SECRET = 8
"""A large table may have most shorter texts by chance, so these are not searched for."""
_LEAST_EVIDENCE = 16
"""How many characters the found secrets need in all; a single word may match by chance."""
_SAMPLE = 1000
"""How many secrets of each field are searched for."""
_FEW_STARTS = 50
"""Looking for this many texts with `in` is faster than a loop over a text's characters."""

_MIGRATION_ADVICE = (
    "If it gets no secret, leave the secret out of `old` with __dropped__, or fill that place "
    "with a command instead"
)
_CONVERTER_ADVICE = (
    "If it gets no secret, give it a name that no secret has, and drop or merge secrets in a "
    "further version that changes nothing else"
)


def refuse_leaking_converters(versions: Sequence[MachineClass], before: Rows) -> None:
    """Raise `ConversionFailed` if a converter would move a secret to an unmarked place.

    `versions` has the version that is in force, and then those that the deploy brings.
    """
    if not (marks := marks_for(versions[-1], before)):
        return

    kinds = secret_kinds(versions[-1])

    def places_of(field: Field) -> list[Place]:
        shape = marked(field.types[-1].graph({}), marks, field.stored_as)
        return [*places_in(Place(field.stored_as), shape, kinds)]

    for earlier, cls in pairwise(versions):
        for name in cls.converters:
            old = places_of(earlier.fields[name])
            secrets = [place for place in old if place.is_marked]
            places = lacking_marks(secrets, old, places_of(cls.fields[name]))
            _refuse(f"convert_{name}", name, places, _CONVERTER_ADVICE)


def refuse_leaking_migrations(
    runs: Sequence[MigrationRun], cls: MachineClass, before: Rows, after: Rows
) -> None:
    """Raise `ConversionFailed` if any migration has moved a secret to an unmarked place."""
    deploy = _Deploy(cls, before, after)
    for run in runs:
        method = run.method
        _refuse(method.name, method.source, deploy.unmarked_fills(method), _MIGRATION_ADVICE)
        for source, places in deploy.copies(run.used, run.counts.written):
            _refuse(method.name, source, places, "Or store something else there")


def _refuse(function: str, source: str, places: Collection[str], advice: str) -> None:
    if places:
        problem = (
            f"{function}: would move a Secret of {source} to {' and '.join(sorted(places))}, "
            f"where tools show it; mark that with Secret. {advice}"
        )
        raise ConversionFailed.of([problem])


class _Deploy:
    """Compares the state before and after the migrations, to see where the secrets have gone."""

    def __init__(self, cls: MachineClass, before: Rows, after: Rows) -> None:
        self._marks = marks = marks_for(cls, before)
        self._kinds = secret_kinds(cls)
        self._timers = Timers(Overlay(after))
        self._first_timer = Timers(Overlay(before)).count() + 1
        self._before = fields_in(before, marks)
        self._after = fields_in(after, marks)

    # Declarations

    def unmarked_fills(self, method: Migration) -> set[str]:
        """Name the places in `fills` that need a mark for a secret of the removed field."""
        source = self._before[method.source]
        removed = self._places(source, method.path)
        secrets = [place for place in removed if _is_secret_input(method, place)]
        if not secrets:
            return set()

        places: list[Place] = []
        for fill in method.fills:
            name, *path = fill.split(".")
            if name in self._after:
                places += self._places(self._after[name], path)

        old = [place for place in self._places(source) if not _is_secret_input(method, place)]
        return lacking_marks(secrets, old, places)

    def _places(self, field: StoredField, within: Sequence[str] = ()) -> Iterator[Place]:
        """Yield the places of a field; only those at the path `within`."""
        if field.key_shape and field.kind != "list" and not within:
            yield from places_in(Place(field.name, is_in_key=True), field.key_shape, self._kinds)
        for place in places_in(Place(field.name, depth=len(within)), field.shape, self._kinds):
            if place.path[: len(within)] == (*within,):
                yield place

    # Texts

    def copies(
        self, used: Collection[str], written: Collection[str]
    ) -> Iterator[tuple[str, set[str]]]:
        """Yield each of the fields `used` whose secrets were copied, with the unmarked places.

        A place counts only if it has got most of the secrets of one marked place, so that no single
        value decides. A secret that an unmarked value had before does not count.
        """
        old = [self._before[name] for name in sorted(self._before.keys() & {*used, *written})]
        samples = self._samples(old) if self._marks else {}
        if not (secrets := set().union(*samples.values())):
            return

        new = [self._texts(self._after[name]) for name in written]
        found = _found_in(chain(self._timer_arguments(), *new), secrets)
        if not found:
            return

        public = set().union(*_found_in(chain(*map(self._texts, old)), secrets).values())
        for source, sample in samples.items():
            places = {place for place in found if _is_most_of(sample, found[place] - public)}
            yield source.field, {*map(str, places)}

    def _samples(self, fields: Iterable[StoredField]) -> dict[Place, set[str]]:
        """Return the first secret texts of some fields, by their places."""
        samples = defaultdict(set)
        for field in filter(self._has_secret_texts, fields):
            secrets = (text for text in self._texts(field) if self._is_secret_text(text[0]))
            for place, text in islice(secrets, _SAMPLE):
                samples[place].add(text)
        return samples

    def _has_secret_texts(self, field: StoredField) -> bool:
        return any(map(self._is_secret_text, self._places(field)))

    def _is_secret_text(self, place: Place) -> bool:
        return place.is_marked and (place.kind == "str" or place.kind in self._kinds)

    def _timer_arguments(self) -> Iterator[_Text]:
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
                yield from self._within(Place(place), shape, data)

    def _texts(self, field: StoredField) -> Iterator[_Text]:
        keys = Place(field.name, is_in_key=True)
        values = Place(field.name)
        for key, packed in field._packed_items():
            if field.key_shape and field.kind != "list":
                yield from self._within(keys, field.key_shape, key)
            _, shape, data = field.unpack(packed)
            yield from self._within(values, shape, data)

    def _within(self, at: Place, shape: Shape, data: Any) -> Iterator[_Text]:
        if not data:
            return
        if is_marked(shape) or shape.kind in self._kinds:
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
        elif text := _text_of(data):
            yield at._replace(kind=shape.value_kind), text.casefold()


def _is_secret_input(method: Migration, place: Place) -> bool:
    """Tell whether a migration's parameters have a place of its source, and that is secret."""
    parameter = 0 if place.is_in_key else -1
    type_ = method.types[parameter]
    path = place.path
    fields = [field for end in range(len(path)) for field in fields_at(type_, path[: end + 1])]

    is_secret = place.is_marked or method.are_secret[parameter]
    is_secret |= any(field.key in field.record.secrets for field in fields)
    return is_secret and bool(types_at(type_, path))


def _text_of(data: object) -> str:
    if type(data) is bytes:
        return data.decode(errors="replace")
    if type(data) is int and data.bit_length() < 1000:  # `str` refuses a huge number.
        return str(data)
    return data if type(data) is str else ""


def _found_in(texts: Iterable[_Text], secrets: set[str]) -> dict[Place, set[str]]:
    """Return the secrets that the texts of each unmarked place contain."""
    lengths_by_start = defaultdict(set)
    for secret in secrets:
        lengths_by_start[secret[:_SHORTEST_SECRET]].add(len(secret))
    has_few_starts = len(lengths_by_start) <= _FEW_STARTS

    found: defaultdict[Place, set[str]] = defaultdict(set)
    for place, text in texts:
        if place.is_marked:
            continue
        if has_few_starts and not any(start in text for start in lengths_by_start):
            continue

        for offset in range(len(text) - _SHORTEST_SECRET + 1):
            for length in lengths_by_start.get(text[offset : offset + _SHORTEST_SECRET], ()):
                if (part := text[offset : offset + length]) in secrets:
                    found[place].add(part)
    return found


def _is_most_of(sample: set[str], found: set[str]) -> bool:
    copied = sample & found
    return 2 * len(copied) > len(sample) and sum(map(len, copied)) >= _LEAST_EVIDENCE
