"""Finds out which options a state machine takes that was given as a class, and not by its name.

The options have the type that the class's installed `Backend` declares. A class that no plugin
registers declares that type as the annotation of its parameter. A function counts as a class here.
"""

from __future__ import annotations

import sys
import typing
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from inspect import Parameter, getmembers_static
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from dengine_sm._adapters.simple.plain import plain_class_of
from dengine_sm._base.installation import bundled_plugins, installed_entry_points
from dengine_sm._base.signatures import signature_of
from dengine_sm.config._option_types import has_fields, parts_of
from dengine_sm.errors import ConfigError, PluginError
from dengine_sm.plugins._loader.hooks import GROUP, Backend, NoOptions
from dengine_sm.plugins._loader.importing import load_plugs

Factory = Callable[..., Any]
"""The class of a state machine or an engine, or a function that constructs one."""

_VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
_POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)


def options_parameter(factory: Factory) -> Parameter | None:
    """Return the parameter named `options`, or else the one after the directory; None if none."""
    if isinstance(factory, partial) and not factory.args:
        own = options_parameter(factory.func)
        if own is not None and own.name == "options":
            return own.replace(default=factory.keywords.get(own.name, own.default))

    parameters = _parameters_of(factory)
    for parameter in parameters:
        if parameter.name == "options" and parameter.kind not in _VARIADIC:
            return parameter

    if plain_class_of(factory):  # it is called with keywords only
        return None
    positional = [parameter for parameter in parameters if parameter.kind in _POSITIONAL]
    return positional[1] if len(positional) > 1 else None


def takes_no_options(factory: Factory) -> bool:
    """Tell whether a class is sure to get no options; a function may get them from anywhere."""
    cls = factory.func if isinstance(factory, partial) else factory
    if not isinstance(cls, type):
        return False
    if _function_of(cls) is object.__init__:
        return True

    # A backend's factory may pass an option to any parameter apart from the directory.
    match _parameters_of(cls):
        case []:
            return True
        case [only]:
            is_required = only.kind in _POSITIONAL and only.default is only.empty
            return only.name == "directory" or (is_required and factory is cls)
    return False


def default_options(factory: Factory) -> object | None:
    """Return the options in the parameter's default, or in a `partial`; None if there are none."""
    parameter = options_parameter(factory)
    return parameter.default if parameter and has_fields(type(parameter.default)) else None


def _parameters_of(factory: Factory) -> list[Parameter]:
    try:
        if isinstance(factory, type):  # the signature of a class may be that of its `__new__`
            return [*signature_of(_function_of(factory)).parameters.values()][1:]
        return [*signature_of(factory).parameters.values()]
    except (TypeError, ValueError):  # it is written in another language
        return []


def _function_of(factory: Any) -> Any:
    """Return the function whose parameters a factory has."""
    if isinstance(factory, partial):
        return _function_of(factory.func)
    return factory.__init__ if isinstance(factory, type) else factory  # type: ignore[misc]  # a class


def with_options(factory: Factory) -> Factory:
    """Return a factory that `Backend.create` can call with a directory and the options."""
    parameter = options_parameter(factory)
    if plain_class_of(factory) or not parameter or parameter.kind is Parameter.POSITIONAL_ONLY:
        return factory

    def create(directory: Path, options: object) -> object:
        return factory(directory, **{parameter.name: options})

    return create


# The installed backend of a class


def installed_backend(factory: Factory, *, searches_all: bool) -> Backend | None:
    """Return the backend with options that registers a class; None unless there is exactly one.

    The plugins of the class's own package are imported first. If they do not have the class and
    `searches_all` is true, the plugins of other authors are imported too.
    """
    package = str(getattr(factory, "__module__", "")).partition(".")[0]
    bundled = {"dengine_sm", *(f"dengine_sm_{name}" for name in bundled_plugins())}

    found = [*_backends_with(factory, lambda other: other == package)]
    if not found and searches_all:
        found = [*_backends_with(factory, lambda other: other not in {package, *bundled})]
    return found[0] if len(found) == 1 else None


def _backends_with(factory: Factory, is_searched: Callable[[str], bool]) -> Iterator[Backend]:
    for point in installed_entry_points(GROUP):
        if is_searched(point.module.partition(".")[0]):
            with suppress(PluginError):  # a broken plugin must not keep another class from running
                yield from filter(partial(registers, factory), load_plugs(point, Backend))


def registers(factory: Factory, backend: Backend) -> bool:
    """Tell whether a backend has options, and constructs its machine or engine with a factory."""
    own = backend.factory
    parts = (own.func, *own.args) if isinstance(own, partial) else ()
    return backend.options is not NoOptions and any(part is factory for part in (own, *parts))


# The annotation


def annotated_options(factory: Factory) -> type | None:
    """Return the attrs class or dataclass in the annotation or default of the options parameter."""
    parameter = options_parameter(factory)
    if parameter is None:
        return None

    module = sys.modules.get(getattr(_function_of(factory), "__module__", ""))
    nested = dict(getmembers_static(factory, has_fields))

    # Only this annotation is resolved, because another may name what only a type checker imports.
    holder = SimpleNamespace(__annotations__={"options": parameter.annotation})
    candidates = [type(parameter.default)]
    with suppress(Exception):  # an annotation may be any expression
        hints = typing.get_type_hints(holder, vars(module) if module else {}, nested)
        candidates[:0] = parts_of(hints["options"])

    return next(filter(has_fields, candidates), None)


def unknown_options(name: str) -> ConfigError:
    """Return the error for a class that takes options of a type that nothing declares."""
    return ConfigError(
        f"{name} has the parameter 'options', but nothing declares their type; "
        "give the name of its installed backend, or annotate that parameter with an attrs class or "
        "a dataclass that is imported at run time"
    )
