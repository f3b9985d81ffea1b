"""Lets a plugin's options accept settings that the plugin has renamed or dropped."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable, Mapping
from typing import Any, TypeVar, cast

import attrs

from dengine_sm._base.reporting.log_once import warn_once

T = TypeVar("T")


@attrs.frozen
class Retired:
    """A setting that is no longer a field."""

    default: Any
    """What reading the old attribute returns, unless the setting was given."""
    why: str = ""
    """Why the setting has no effect, if no field takes its value."""
    to: str | tuple[str, ...] = ()
    """The fields that take the value of the retired setting."""
    convert: Callable[[Any], Any] = lambda value: value
    """Converts the setting's value for the fields in `to`. It may return None to leave those fields
    alone, or raise ValueError.
    """


def retired(**settings: Retired) -> Callable[[type[T]], type[T]]:
    """Let an attrs class accept old settings as keywords and in tables, with a warning.

    Put this decorator above the attrs decorator. The class then raises `ValueError` if an old
    setting and its replacement are both given, with different values.
    """

    def decorate(cls: Any) -> type[T]:
        def init(self: Any, *args: Any, **kwargs: Any) -> None:
            current, old = translate(type(self), kwargs, _warn_caller)
            cls.__init__(self, *args, **current)
            remember(self, old)

        known = _settings_of(cls) | settings
        signature = inspect.signature(cls.__init__)
        keywords = [
            inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=setting.default)
            for name, setting in known.items()
        ]
        vars(init)["__signature__"] = signature.replace(
            parameters=[*signature.parameters.values(), *keywords]
        )
        members = {name: getattr(cls, name) for name in ("__module__", "__qualname__", "__doc__")}
        members |= {name: _OldValue(name, setting) for name, setting in settings.items()}
        members |= {"__init__": init, "_retired": known}
        if line := vars(cls).get("__firstlineno__"):  # `inspect` needs it since Python 3.13.
            members["__firstlineno__"] = line
        # The result is a subclass, because the slots of the class have no room for the old values.
        return cast("type[T]", type(cls.__name__, (cls,), members))

    return decorate


def translate(
    cls: type, given: Mapping[str, Any], warn: Callable[[str], None]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Convert the retired settings in `given` to the current fields of `cls`, with a warning each.

    Returns:
        All settings under their current names, and the retired settings as they were given.

    Raises:
        ValueError: an old setting cannot be honoured, or contradicts its replacement.
    """
    settings = _settings_of(cls)
    current = dict(given)
    old = {name: current.pop(name) for name in settings if name in given}
    for name, value in old.items():
        setting = settings[name]
        try:
            converted = setting.convert(value)
        except ValueError as exc:
            raise ValueError(f"{name}: {str(exc).removeprefix(f'{name}: ')}") from exc

        fields = () if converted is None else _fields_of(setting)
        for field in fields:
            if current.setdefault(field, converted) != converted:
                raise ValueError(f"{name} is deprecated and contradicts {field}; remove {name}")

        warn(_message(name, fields, setting.why))

    return current, old


def remember(instance: object, old: Mapping[str, Any]) -> None:
    """Store the retired settings that were given, so that their old attributes return them."""
    if old:
        vars(instance)["_given"] = old


def warn_operator(message: str) -> None:
    """Warn that a setting in a configuration is deprecated.

    The message is also logged, because Python hides a `DeprecationWarning` by default.
    """
    warn_once("dengine_sm.config", "%s", message)
    warnings.warn(message, DeprecationWarning, stacklevel=2)


def _warn_caller(message: str) -> None:
    warnings.warn(message, DeprecationWarning, stacklevel=4)


@attrs.frozen
class _OldValue:
    name: str
    setting: Retired

    def __get__(self, instance: object, owner: type) -> Any:
        if instance is None:
            return self
        message = _message(self.name, _fields_of(self.setting), self.setting.why)
        warnings.warn(message, DeprecationWarning, stacklevel=2)
        return getattr(instance, "_given", {}).get(self.name, self.setting.default)


def _settings_of(cls: type) -> dict[str, Retired]:
    return {
        name: setting
        for name, setting in getattr(cls, "_retired", {}).items()
        if name not in attrs.fields_dict(cls)  # a subclass may make a setting a field again
    }


def _fields_of(setting: Retired) -> tuple[str, ...]:
    return (setting.to,) if isinstance(setting.to, str) else setting.to


def _message(name: str, fields: tuple[str, ...], why: str) -> str:
    if fields:
        return f"the setting {name} is deprecated; use {' and '.join(fields)}"
    return f"the setting {name} is deprecated and has no effect: {why}"
