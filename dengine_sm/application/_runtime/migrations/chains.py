"""Finds where the migrations of several releases may not fit together in one deploy.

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
    """Yield a problem for each later migration that `method` should have called.

    If `method` was written to fill the field that a later migration removes, it has to pass its
    values to that migration. Otherwise they bypass it.

    Args:
        method: the migration that has run.
        uncalled: the later migrations that `method` has not called.
        used: the names of the containers that `method` has used.
        old: binds the new class to the schema before the deploy.
        before: the rows before the deploy.
    """
    for later in uncalled:
        advice = f"Let it pass its values to self.{later.name}"
        if not schema.has_had(before, later):
            if _feeds(method, later, old):
                cause = f"because this data has no {later.removed}"
                yield f"{method.name} runs, but {later.name} does not, {cause}. {advice}"
        elif later.removed in old.stored["fields"] and later.removed in used:
            cause = f"uses {later.removed}, which {later.name} replaces"
            yield f"{method.name} {cause}. {advice}, or move {later.name} above it"


def _feeds(method: Migration, later: Migration, old: Binding) -> bool:
    """Tell whether `method` was written to fill the field that `later` migrates.

    That holds if both give a field of stored records its first value, which only one of them can
    do. If `method` creates the records, it has to set that field itself.
    """
    return any(
        old.has_stored(place.rpartition(".")[0]) and old.predates(place)
        for place in {*method.fills} & {*later.fills}
    )


def skipped(
    method: Migration, uncalled: Iterable[Migration], old: Binding, before: Rows
) -> Iterator[str]:
    """Yield a warning for each skipped migration that fills a whole field which `method` fills too.

    That is no error, because independent migrations may fill one field. Data that has been through
    a drop or a migration gets no warning, because a class with the skipped one may have created it.
    """
    for later in () if old.has_drops else uncalled:
        shares_field = any("." not in place for place in {*method.fills} & {*later.fills})
        if shares_field and not schema.has_had(before, later):
            yield (
                f"{method.name} runs, but {later.name} does not, because this data has no "
                f"{later.removed}. If the first was written to fill that field, let it pass its "
                f"values to self.{later.name}"
            )


def stale_fields(method: Migration, old: Binding) -> Iterator[str]:
    """Yield a problem for each field that `method` reads from its old item but would find outdated.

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
