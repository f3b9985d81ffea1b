"""Refuses a deploy that declares a field beside a stored extra key which the field cannot take.

A pydantic model with `extra="allow"` stores its undeclared keys. A new field takes the value of the
key with its name. If that value does not fit, or the key is an alias of the field, the model would
keep both, and its JSON would have the key twice.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any, TypeAlias

from dengine_sm._base.codec import decode_prefix
from dengine_sm._base.text.password_masking import MASK
from dengine_sm.application._containers.containers import StoredItem
from dengine_sm.application._json.keys import input_keys_of
from dengine_sm.application._model.binding import Binding
from dengine_sm.application._model.drawn_fields import Report
from dengine_sm.application._model.marks import marks_for
from dengine_sm.application._model.schema import fields_by_stored_name
from dengine_sm.application._model.schema_reader import StoredField, fields_in, may_be_masked
from dengine_sm.application._types import pydantic_support, records
from dengine_sm.application._types.record_fields import RecordField
from dengine_sm.application._types.structures import Model
from dengine_sm.application.failures import SchemaError, summary_of
from dengine_sm.storage._rows import Rows

_MOST_PROBLEMS = 1000
_REPORTED_ROWS = 1000

_Claims: TypeAlias = Mapping[str, Collection[RecordField]]
"""The new fields of models by each key that they claim: their names and their aliases."""


def fields_beside_extras(old: Binding) -> dict[str, list[RecordField]]:
    """Return the fields that a deploy adds to models with extra keys.

    They are listed by the stored name of the machine's field that holds those models.
    """
    found: dict[str, list[RecordField]] = {}
    for path, types in old.merge.added_fields.items():
        # The path cannot simply be split at its first dot, because a stored name may contain a dot.
        holder = max((key for key in old.stored["fields"] if path.startswith(f"{key}.")), key=len)
        for model in types:
            if isinstance(model, Model) and pydantic_support.EXTRA in model.attributes:
                for name in model.fields:
                    if path.endswith(f".{model.keys[name]}"):
                        found.setdefault(holder, []).append(RecordField(model, name))
    return found


def refuse_hiding_keys(
    added: Mapping[str, Collection[RecordField]],
    binding: Binding,
    rows: Rows,
    changed: Collection[bytes] | None,
    report: Report,
) -> None:
    """Raise `SchemaError` if a stored model keeps an extra key that a new field claims.

    Args:
        added: a result of `fields_beside_extras`.
        binding: binds the new class to `rows`.
        rows: the rows to check.
        changed: the keys of the only rows that need a check; None to check all rows.
        report: gets the progress.
    """
    stored = fields_in(rows, marks_for(binding.newest, rows))
    problems: list[str] = []
    for key, name, _ in fields_by_stored_name(binding.cls):
        if key not in added:
            continue

        claims = _claims_of(added[key])
        encoded_keys = [claimed.encode() for claimed in claims]
        for count, item in enumerate(_items(stored[key], rows, changed), 1):
            if not count % _REPORTED_ROWS:
                report(name, count, stored[key].size)

            # Searching the bytes is much quicker than decoding each row.
            may_have_key = any(encoded in item.value for encoded in encoded_keys)
            if may_have_key and len(problems) < _MOST_PROBLEMS:
                value = binding.columns[name][-1].unpack(item.value)
                place = _place(name, stored[key], item)
                problems += [f"{place}: {text}" for text in dict.fromkeys(_clashes(value, claims))]

    if problems:
        raise SchemaError(
            f"{summary_of(problems)}. Nothing was changed; correct or delete that key with the "
            "earlier code, or give the new field another name or alias",
            problems=problems,
        )


def _claims_of(fields: Collection[RecordField]) -> _Claims:
    claims: dict[str, list[RecordField]] = {}
    for field in fields:
        for key in {field.name, *input_keys_of(field.record, field.name)}:
            claims.setdefault(key, []).append(field)
    return claims


def _items(
    field: StoredField, rows: Rows, changed: Collection[bytes] | None
) -> Iterator[StoredItem]:
    """Yield the items of a field: all of them, or only those whose rows are among `changed`."""
    prefix = field.item_prefix()
    item_rows = field.item_rows()
    if changed is not None and prefix:
        keys = sorted(key for key in changed if key.startswith(prefix))
        item_rows = ((key, row) for key in keys if (row := rows.get(key)))
    return (field.stored_item(key[len(prefix) :], row) for key, row in item_rows)


def _place(name: str, field: StoredField, item: StoredItem) -> str:
    if field.key_shape is None:
        return name
    if may_be_masked(field.key_shape):
        return f"{name}[{MASK}]"
    return f"{name}[{decode_prefix(item.key[1:])!r:.80}]"


def _clashes(value: Any, claims: _Claims) -> Iterator[str]:
    """Describe each claimed key that is still an extra key of a model within a decoded value."""
    parts: Collection[Any] = ()
    if pydantic_support.is_model(type(value)):
        extra = value.__pydantic_extra__ or {}
        for key in sorted(extra.keys() & claims.keys()):
            for model, name in claims[key]:
                if type(value) in model.classes:
                    relation = "does not fit" if key == name else "is an alias of"
                    field = f"{model.name}.{name}"
                    yield f"the stored extra key {key!r} {relation} the new field {field}"
        parts = pydantic_support.attributes_of(value).values()
    elif records.has_fields(type(value)):
        parts = records.values_of(value).values()
    elif isinstance(value, Mapping):
        parts = value.values()
    elif isinstance(value, list | tuple):
        parts = value

    for part in parts:
        yield from _clashes(part, claims)
