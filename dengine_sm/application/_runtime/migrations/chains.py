"""Warns where the migrations of several releases may not fit together in one deploy.

Only the author knows which field a method was written for, so these cases are not errors.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator

from dengine_sm.application._model import schema
from dengine_sm.application._model.binding import Binding
from dengine_sm.application._model.migration_methods import Migration
from dengine_sm.application._types.record_fields import fields_at
from dengine_sm.storage._rows import Rows


def bypassed(
    method: Migration,
    uncalled: Iterable[Migration],
    used: Container[str],
    old: Binding,
    before: Rows,
) -> Iterator[str]:
    """Yield a warning for each later migration that the values of `method` may bypass.

    Args:
        method: the migration that has run.
        uncalled: the later migrations that `method` has not called.
        used: the names of the containers that `method` has used.
        old: binds the new class to the schema before the deploy.
        before: the rows before the deploy.
    """
    remedy = "If the first was written to fill that field, let it pass its values to"
    for later in uncalled:
        advice = f"{remedy} self.{later.name}"
        if not schema.has_had(before, later):
            if _may_feed(method, later, old):
                cause = f"because this data has no {later.removed}"
                yield f"{method.name} runs, but {later.name} does not, {cause}. {advice}"
        elif later.removed in old.stored["fields"] and later.removed in used:
            yield f"{method.name} uses {later.removed}, which {later.name} replaces. {advice}"


def _may_feed(method: Migration, skipped: Migration, old: Binding) -> bool:
    """Tell whether a method may have been written to fill the field of a skipped migration."""
    if method.fills is None or skipped.fills is None:
        return True

    for place in {*method.fills} & {*skipped.fills}:
        if holder := place.rpartition(".")[0]:
            # A method that creates the records has to give them the field itself.
            if old.has_stored(holder) and old.predates(place):
                return True
        # Data with drops may have been created with the skipped migration, which adjusts the field.
        elif not old.has_drops:
            return True
    return False


def stale_fields(method: Migration, old: Binding) -> Iterator[str]:
    """Yield a warning for each field of the parameter `old` that an earlier migration fills."""
    for earlier in old.migrations[: old.migrations.index(method)]:
        for place in earlier.fills or ():
            name, *path = place.split(".")
            if name == method.source and path and fields_at(method.types[-1], path):
                yield (
                    f"{method.name}: `old` does not have what {earlier.name} stores in {place}; "
                    f"remove that field from {method.types[-1]}, and read it from self"
                )
