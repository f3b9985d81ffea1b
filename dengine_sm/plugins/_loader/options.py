"""Turns a table of the configuration into a plugin's options, and tells which options it sets."""

from __future__ import annotations

import dataclasses
import logging
import os
import re
from collections.abc import Container, Mapping
from contextlib import suppress
from types import MappingProxyType
from typing import Any, NoReturn

import attrs

from dengine_sm._base.signatures import signature_of
from dengine_sm._base.text import inputs
from dengine_sm._base.text.location_text import unexpanded
from dengine_sm.config import _option_types as option_types
from dengine_sm.config._option_types import fields_of, has_fields
from dengine_sm.config._structuring import field_names, structure, unreadable_fields
from dengine_sm.errors import ConfigError, ContractViolationError, DEngineError
from dengine_sm.plugins._loader.hooks import Backend, LogBackend

IS_LOGGED = "dengine_sm.is_logged"
"""The key in a field's `metadata` that marks an option whose value is stored in the commit log.

An example is a limit of the key-value store. A node or a tool gives the same results even if its
configuration lacks such an option, so `set_options` leaves the option out.
"""

_LOCATION_NAME = re.compile(r"(.*_)?(url|dsn)")
_VARIABLE = re.compile(r"\$(\w+)|\$\{(\w+)\}")
_NO_FIELDS = "expected an attrs class or a dataclass; write @attrs.frozen above it"
_INIT_VAR = "no configuration can set an InitVar; declare it as a field"
_MIXED = "a dataclass cannot extend an attrs class; write @attrs.frozen in place of @dataclass"
_NONE: Mapping[str, object] = MappingProxyType({})

logger = logging.getLogger("dengine_sm.node")


@attrs.frozen
class SetOptions:
    """The names of the options that a configuration has changed for a backend.

    The values are not kept, because they may be secrets.
    """

    backend: str = ""
    """The backend that gets the options; empty for a custom machine that the program gives."""
    changed: frozenset[str] = frozenset()
    """The options that are set to another value than their default."""
    given: frozenset[str] = frozenset()
    """The options that are set, to any value."""
    declared: frozenset[str] | None = None
    """All options that the backend or the class has; None if they are not known."""
    forgotten: frozenset[str] = frozenset()
    """The names in `[state_machine] forget_options`."""


def structure_options(
    plug: Backend | LogBackend, table: Any, preset: Mapping[str, object] = _NONE
) -> Any:
    """Return a configuration's table as an object of the plugin's options class.

    In place of a table, it also takes an object of that class, or of one of its base classes.
    `preset` has finished values for options that the table leaves out.

    Raises:
        ConfigError: the table does not fit the options; the error lists every problem.
        PluginError: the options class is wrong, as when the type of an option cannot be resolved.
    """
    cls = plug.options
    with suppress(TypeError):  # `cls` is no class
        if isinstance(table, cls):
            return table

    if not isinstance(cls, type):
        _refuse(plug, f"options: expected a class, observed an object of {type(cls).__name__}")
    if not has_fields(cls):
        _refuse(plug, f"{cls.__name__}: {_NO_FIELDS}")
    if attrs.has(cls) and dataclasses.is_dataclass(cls) and "__attrs_attrs__" not in vars(cls):
        _refuse(plug, f"{cls.__name__}: {_MIXED}")

    if has_fields(type(table)) and issubclass(cls, type(table)):
        names = [field.name for field in fields_of(type(table)) if field.init]
        return cls(**{name: getattr(table, name) for name in names})

    is_backend = isinstance(plug, Backend)
    where = "state_machine.options" if is_backend else "log.options"
    if names := _init_vars_of(cls, table or {}):
        _refuse(plug, f"{cls.__name__}: {', '.join(names)}: {_INIT_VAR}")
    if table and not field_names(cls):
        raise ConfigError(f"{where}: {plug.name!r} takes no options, observed {', '.join(table)}")

    if not (table or preset) and cls.__module__.startswith("dengine_sm."):
        return cls()  # a built-in class needs no check, and a start is spared the import of cattrs

    try:
        written = _with_variables(table or {}, where)
        return structure(cls, written, where=where, preset=preset, hides_values=is_backend)
    except DEngineError:
        raise
    except NameError as exc:
        _refuse(plug, f"{cls.__name__}: {exc}; import the types of options at run time")
    except Exception as exc:  # a wrong value gives a `ConfigError`, so the class is at fault
        _refuse(plug, f"{cls.__name__}: {type(exc).__name__}: {exc}; correct its annotations")


def _init_vars_of(cls: type, table: Container[str]) -> list[str]:
    """Return the `InitVar`s of a dataclass that a table sets, or that have no default."""
    if not dataclasses.is_dataclass(cls):
        return []

    others = cls.__dataclass_fields__.keys() - field_names(cls)
    return [
        name
        for name, parameter in signature_of(cls).parameters.items()
        if name in others and (name in table or parameter.default is parameter.empty)
    ]


def refuse_options(name: str, table: Mapping[str, Any]) -> None:
    """Raise `ConfigError` if a table sets an option for a class that takes none."""
    if table:
        raise ConfigError(
            f"state_machine.options: the class {name} takes no options, observed "
            f"{', '.join(table)}; remove them, or give the name of the backend that takes them"
        )


def _refuse(plug: Backend | LogBackend, finding: str) -> NoReturn:
    text = f"the options of {plug.name!r} cannot be read: {finding}"
    raise ContractViolationError(text, name=plug.name, findings=[finding])


def _with_variables(table: Any, where: str) -> Any:
    """Expand the options that are a URL or a DSN.

    Any other text stays as it is, because a password may have a dollar sign.
    """
    if not isinstance(table, Mapping):
        return table

    expanded = dict(table)
    for name, value in table.items():
        if isinstance(value, str) and _LOCATION_NAME.fullmatch(str(name)):
            expanded[name] = _expanded_location(value, f"{where}.{name}")
    return expanded


def _expanded_location(text: str, setting: str) -> str:
    """Expand a URL or a DSN that is only `$NAME` or `${NAME}`; refuse a variable that stays."""
    if match := _VARIABLE.fullmatch(text):
        variable = match[1] or match[2]
        text = inputs.one_line(os.environ.get(variable, ""))
        if not text:
            raise ConfigError(f"{setting}: the variable {variable} is not set, or is empty")

    if "${" not in text:
        return text

    cause = "only a variable that is the whole value is expanded"
    if inputs.scheme(text):
        raise ConfigError(f"{setting}: {unexpanded(text, cause)}")
    if match is None:
        raise ConfigError(
            f"{setting}: has a ${{...}}, but {cause}; build the value in one variable, and give "
            "that, as in '$DATABASE_URL'"
        )
    return text  # a DSN that is no URL has no other way to hold these characters


def warn_of_unreadable(owner: str, options: type) -> None:
    """Tell a plugin's author of each option that no configuration can set."""
    for name, type_ in unreadable_fields(options).items():
        logger.warning(
            "no configuration can set the option %s of %r, because of the type %s; %s",
            *(name, owner, option_types.name_of(type_), option_types.REMEDY),
        )


def set_options(
    backend: Backend, table: object, options: object, preset: Mapping[str, object] = _NONE
) -> SetOptions:
    """Return the names of the backend's options that `table` changes from their defaults.

    `options` is the object that was built from `table` and `preset`, whose options count as given.
    Options that are marked with `IS_LOGGED` are left out.
    """
    if not has_fields(backend.options):
        return SetOptions(backend.name)

    fields = fields_of(backend.options)
    noted_fields = [field for field in fields if field.init and not field.metadata.get(IS_LOGGED)]
    given_fields = [
        field for field in noted_fields if not isinstance(table, Mapping) or field.name in table
    ]
    changed_names = [field.name for field in given_fields if not _has_default(options, field)]
    # An object of the options class does not tell which of its defaults were written out.
    given_names = frozenset(table if isinstance(table, Mapping) else changed_names)

    declared_names = frozenset(field.name for field in noted_fields)
    names = SetOptions(backend.name, frozenset(changed_names), given_names, declared_names)
    for name in declared_names.intersection(preset):
        names = _with_preset(names, name, is_replaced=_differ(getattr(options, name), preset[name]))
    return names


def _with_preset(names: SetOptions, name: str, *, is_replaced: bool) -> SetOptions:
    """Count an option as given, because the program has a value for it.

    That value must not stand in for another that a configuration has set. So such a setting has a
    second name, which only a configuration gives.
    """
    configured = f"{name} (configured)"
    is_configured = name in names.given
    return attrs.evolve(
        names,
        changed=names.changed | {configured if is_configured and is_replaced else name},
        given=names.given | {configured if is_configured else name},
        declared=(names.declared or frozenset()) | {configured},
    )


def _differ(value: object, other: object) -> bool:
    with suppress(Exception):  # a value may have no plain comparison
        return bool(value != other)
    return True


def changed_values(options: object) -> dict[str, object]:
    """Return the values in an object of options that differ from the defaults of its class.

    Unlike `_has_default`, this calls the class's factories, as the program has done to build the
    object. A default that counted as changed would stand in for an option that the data needs.
    """
    cls = type(options)
    if not has_fields(cls):
        return {}

    try:
        fields = [field for field in fields_of(cls) if field.init]
    except NameError:  # `structure_options` explains that
        return {}

    values = {field.name: getattr(options, field.name) for field in fields}
    required = [field for field in fields if field.default is attrs.NOTHING]
    unchanged = {field.name for field in fields if _has_default(options, field)}
    with suppress(Exception):  # the class may refuse its defaults, or a value its comparison
        plain = cls(**{field.alias or field.name: values[field.name] for field in required})
        optional = values.keys() - {field.name for field in required}
        unchanged |= {name for name in optional if getattr(plain, name) == values[name]}

    return {name: value for name, value in values.items() if name not in unchanged}


def _has_default(options: object, field: attrs.Attribute[Any]) -> bool:
    """Tell whether an option is known to have its default value.

    In doubt, the option counts as changed, because noting one option too many loses no data. No
    factory or converter of the plugin is called to find the default. Such a function may have side
    effects, or read a variable that a later tool does not have.
    """
    default: Any = field.default
    converter: Any = field.converter

    with suppress(Exception):  # a value may have no plain comparison
        if _is_plain_class(getattr(default, "factory", None)):
            default = default.factory()
        if _is_plain_class(converter):
            default = converter(default)
        return bool(getattr(options, field.name) == default)
    return False


def _is_plain_class(function: object) -> bool:
    return isinstance(function, type) and function.__module__.startswith(("builtins", "pathlib"))
