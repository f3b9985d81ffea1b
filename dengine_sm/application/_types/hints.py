"""Resolves the aliases, qualifiers, forward references and type variables in annotations."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable, Mapping
from types import UnionType
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    NewType,
    TypeAlias,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import attrs

if TYPE_CHECKING:
    JSON: TypeAlias = "dict[str, JSON] | list[JSON] | str | int | float | bool | None"
    """A JSON document."""
else:
    # At run time, `JSON` is not the recursive alias above. The string in that alias would be
    # resolved in the module that uses the alias, and not in this module.
    JSON = NewType("JSON", Any)

_TYPING = ("typing", "typing_extensions")
_QUALIFIERS = ("Required", "NotRequired", "ReadOnly", "Final")


@attrs.frozen
class StoredAs:
    """Keeps the data of a field that was renamed: `about: Annotated[str, StoredAs("bio")]`.

    It works for the fields of a `Machine` and of records. Rows, indexes and calls go on using the
    stored name, so no data is rewritten, and code with either name can run.

    Keep it in the code for good. Only JSON has the new name; `dropped` and `__dropped__` take
    stored names. To add a dropped field again exactly as it was, give it another stored name.
    """

    name: str = attrs.field()

    @name.validator
    def _check(self, _: object, name: object) -> None:
        if type(name) is not str or not name.isidentifier():
            raise TypeError(f"StoredAs: expected the name of a field, observed {name!r:.80}")


def _marks_in(hint: Any, *, is_whole: bool = True) -> Iterable[StoredAs]:
    origin = get_origin(hint)
    parts = get_args(hint)
    if isinstance(hint, StoredAs) and not is_whole:
        raise TypeError("StoredAs renames a field: expected Annotated around the whole type")
    is_wrapper = origin in (Union, UnionType) or unqualified(hint)[0] is not hint
    inner = [mark for part in parts for mark in _marks_in(part, is_whole=is_whole and is_wrapper)]
    return [hint] if isinstance(hint, StoredAs) else inner


def stored_name(hint: Any, default: str) -> str:
    """Return the name that `StoredAs` gives a field in its annotation, or else `default`."""
    return next((mark.name for mark in _marks_in(hint)), default)


def require_distinct(stored_names: Mapping[str, str], owner: str) -> None:
    """Raise TypeError if two fields have the same stored name."""
    seen: dict[str, str] = {}
    for name, stored in stored_names.items():
        if seen.setdefault(stored, name) != name:
            raise TypeError(f"{owner}: {seen[stored]} and {name} are both stored as {stored!r}")


def is_alias(hint: Any) -> bool:
    """Tell whether a hint is an alias made by `type X = ...` or `TypeAliasType`, or `X[...]`."""
    cls = type(get_origin(hint) or hint)
    return cls.__name__ == "TypeAliasType" and cls.__module__ in _TYPING


def unqualified(hint: Any) -> tuple[Any, set[str]]:
    """Strip `Annotated` and qualifiers such as `NotRequired` from the outside of a hint.

    The result is the remaining hint, and the names of the stripped qualifiers.
    """
    qualifiers = set()
    while origin := get_origin(hint):
        name = getattr(origin, "_name", "") if type(origin).__module__ in _TYPING else ""
        if origin is not Annotated and name not in _QUALIFIERS:
            break
        qualifiers.add(name)
        hint = get_args(hint)[0]
    return hint, qualifiers


def unaliased(hint: Any, names: Mapping[str, Any] | None = None) -> Any:
    """Resolve the type aliases at the top of a hint, and drop `Annotated`.

    Args:
        hint: an evaluated annotation, not a string.
        names: resolves the forward references that the module of an alias lacks.

    Raises:
        TypeError: an alias resolves to itself, as in `type X = X`.
    """
    seen = []
    while is_alias(hint := unqualified(hint)[0]):
        alias = get_origin(hint) or hint
        if alias.__name__ == "JsonValue" and alias.__module__.startswith("pydantic."):
            return JSON
        if hint in seen:
            raise TypeError(f"the alias {alias.__name__} stands for itself")

        seen.append(hint)
        holder = type("Alias", (), {"__annotations__": {"value": alias.__value__}})
        module = getattr(sys.modules.get(alias.__module__), "__dict__", {})
        scope = {**(names or {}), **module, **_own_names(alias)}
        value = get_type_hints(holder, {}, scope)["value"]
        hint = substituted(value, _bound(alias.__type_params__, get_args(hint)))

    return hint


def _own_names(owner: Any) -> dict[str, Any]:
    return {named.__name__: named for named in (owner, *getattr(owner, "__type_params__", ()))}


def _bound(variables: Any, arguments: Any) -> dict[str, Any]:
    return {variable.__name__: hint for variable, hint in zip(variables, arguments, strict=False)}


def substituted(hint: Any, bound: Mapping[str, Any]) -> Any:
    """Replace the type variables in a hint; `bound` maps their names to the replacements."""
    if isinstance(hint, TypeVar):
        return bound.get(hint.__name__, hint)
    if bound and get_origin(hint) and (variables := getattr(hint, "__parameters__", ())):
        return hint[tuple(bound.get(variable.__name__, variable) for variable in variables)]
    return hint


def hints_of(
    hint: Any, names: Mapping[str, Any], *, include_extras: bool = False
) -> dict[str, Any]:
    """Return the resolved annotations of a class, by attribute name.

    For a generic class with arguments, such as `Page[int]`, the type variables are replaced.
    `names` resolves forward references.
    """
    cls = get_origin(hint) or hint
    # Unless the class was defined in a function, the globals of its module override `names`.
    if "<locals>" not in cls.__qualname__:
        names = {**names, **vars(sys.modules[cls.__module__])}

    hints = get_type_hints(cls, None, {**_own_names(cls), **names}, include_extras)
    bound = _bindings(hint)
    all_bound = {
        name: argument for known in reversed(bound.values()) for name, argument in known.items()
    }
    if not all_bound:
        return hints

    owners = {name: base for base in cls.__mro__[::-1] for name in inspect.get_annotations(base)}
    # A TypedDict copies its bases' annotations, so `owners` does not show which base declared a
    # field. The type arguments of all bases therefore serve as a fallback.
    return {
        name: substituted(annotation, all_bound | bound.get(owners[name], {}))
        for name, annotation in hints.items()
    }


def _bindings(hint: Any) -> dict[Any, dict[str, Any]]:
    """Return the type arguments of a class and of each base, by the names of type variables."""
    cls = get_origin(hint) or hint
    own_bound = _bound(getattr(cls, "__parameters__", ()), get_args(hint))
    bindings = {cls: own_bound}
    if isinstance(cls, type):
        for base in vars(cls).get("__orig_bases__", cls.__bases__):
            if getattr(base, "__module__", "") not in _TYPING:
                bindings |= _bindings(substituted(base, own_bound))
    return bindings
