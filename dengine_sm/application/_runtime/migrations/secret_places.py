"""Tells from declarations alone which places would get a secret, and lack a mark.

A place is *marked* if `Secret` or a secret type declares it secret, so that tools mask its values.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from dengine_sm.application._model.definition import MachineClass
from dengine_sm.application._model.schema_reader import is_marked
from dengine_sm.application._types.pydantic_support import is_secret
from dengine_sm.application._types.shapes import NONE, RecordShape, ScalarShape, Shape


class Place(NamedTuple):
    """Where the items of a field have a scalar."""

    field: str
    is_in_key: bool = False
    path: tuple[str, ...] = ()
    depth: int = 0
    """How many names of `path` lead to the part that is removed or filled."""
    is_marked: bool = False
    kind: str = ""

    def __str__(self) -> str:
        return f"the keys of {self.field}" if self.is_in_key else ".".join([self.field, *self.path])

    @property
    def position(self) -> tuple[bool, tuple[str, ...]]:
        """Where the place is within the part that is removed or filled."""
        return self.is_in_key, self.path[self.depth :]

    @property
    def name(self) -> str:
        """The name of the record's field; for a bare key or value, a text with its type."""
        if self.path:
            return self.path[-1]
        return f"{'key' if self.is_in_key else 'value'} of {self.kind}"


def secret_kinds(newest: MachineClass) -> set[str]:
    """Return the kinds of a class's shapes that are secret by their type, such as `SecretStr`."""
    fields = [field for cls in newest.versions.values() for field in cls.fields.values()]
    types = [type_ for field in fields for type_ in field.types]
    types += [type_ for method in newest.__migration_methods__ for type_ in method.types]
    parts = [part for type_ in types for part in type_.reachable()]
    return {part.kind for part in parts if not part.parts and any(map(is_secret, part.classes))}


def places_in(
    at: Place, shape: Shape, kinds: Collection[str], outer: Sequence[Shape] = ()
) -> Iterator[Place]:
    """Yield the places within a shape that is at `at`; `kinds` is a result of `secret_kinds`."""
    if is_marked(shape) or shape.kind in kinds:
        at = at._replace(is_marked=True)
    if shape in outer or shape.name == NONE:  # A type may contain itself.
        return

    if isinstance(shape, RecordShape):
        for key, part in shape.fields.items():
            yield from places_in(at._replace(path=(*at.path, key)), part, kinds, [*outer, shape])
    elif isinstance(shape, ScalarShape):
        yield at._replace(kind=shape.value_kind)
    else:
        for part in shape.inner():
            yield from places_in(at, part, kinds, [*outer, shape])


def lacking_marks(
    secrets: Collection[Place], old: Iterable[Place], filled: Collection[Place]
) -> set[str]:
    """Name the filled places that need a mark, and have none.

    A place needs one if it has the name or the position of a secret. If there are fewer marks than
    secrets, each place with a new name needs one too.

    Args:
        secrets: the marked places whose values are moved.
        old: the places of the old item; a name is new if no unmarked one has it.
        filled: the places that get the values.
    """
    marked = [place for place in filled if place.is_marked]
    # A union or a tuple has several scalars at one place.
    unmarked = [place for place in filled if str(place) not in map(str, marked)]

    public_names = {place.name for place in old if not place.is_marked}
    new = [place for place in unmarked if place.name not in public_names]
    positions = {secret.position for secret in secrets}
    if _count(marked) >= _count(secrets):
        secret_names = {secret.name for secret in secrets if secret.path}
        new = [place for place in new if place.name in secret_names]
        # A whole key or value has the position of every other one, so that tells nothing.
        positions = {(is_in_key, path) for is_in_key, path in positions if path}

    return {*map(str, new), *(str(place) for place in unmarked if place.position in positions)}


def _count(places: Iterable[Place]) -> int:
    return len({(place.field, place.is_in_key, place.path) for place in places})
