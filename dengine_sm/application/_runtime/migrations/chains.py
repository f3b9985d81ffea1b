"""Warns where the migrations of several releases may not fit together in one deploy.

Only the author knows which field a migration was written to fill, so these cases are not errors.
A migration is *skipped* if the data has never had the field that it migrates.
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
    """Yield a warning for each later migration that `method` perhaps should have called.

    If `method` was written to fill the field that a later migration removes, it has to pass its
    values to that migration. Otherwise they bypass it.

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
    """Tell whether `method` may have been written to fill the field that `skipped` migrates.

    That is assumed if both list the same place in `fills`.
    """
    for place in {*method.fills} & {*skipped.fills}:
        if holder := place.rpartition(".")[0]:
            # The place is a field of records. If `method` creates these records, it has to set that
            # field itself, so a warning needs records that were already stored.
            if old.has_stored(holder) and old.predates(place):
                return True
        # The place is a whole field. If the data has been through a drop or migration, it may have
        # been created by a class that had `skipped`, which only adjusts the field.
        elif not old.has_drops:
            return True
    return False


def stale_fields(method: Migration, old: Binding) -> Iterator[str]:
    """Yield a warning for each field that `method` reads from its old item but would find outdated.

    A migration receives each item as it was before the deploy. So the item lacks what an earlier
    migration of the same deploy has stored in it.
    """
    for earlier in old.migrations[: old.migrations.index(method)]:
        for place in earlier.fills:
            name, *path = place.split(".")
            if name == method.source and path and fields_at(method.types[-1], path):
                yield (
                    f"{method.name}: `old` does not have what {earlier.name} stores in {place}; "
                    f"remove that field from {method.types[-1]}, and read it from self"
                )
