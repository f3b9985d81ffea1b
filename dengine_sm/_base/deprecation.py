"""Keeps old names, members and parameters working, with a `DeprecationWarning`.

Everything is attached at run time, so type checkers see only the current API. A target such as
`"package.module:name"` is imported on first use.
"""

from __future__ import annotations

import functools
import importlib.util
import pkgutil
import sys
import warnings
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar, cast

from dengine_sm._base.lazy import LazyModule

if TYPE_CHECKING:
    import inspect
else:
    inspect = LazyModule("inspect")  # `import dengine_sm` does not need it

T = TypeVar("T")
Decorated = TypeVar("Decorated", bound=Callable[..., Any])
Arguments = tuple[tuple[Any, ...], dict[str, Any]]

GUIDE = "docs/compatibility.md"

ATTACHMENTS: dict[str, Callable[[Any], None]] = {}
"""Maps the name of a module to a function that adds the module's deprecated names and methods to
it. `_compat` registers these functions, and `loaded` calls each once its module is imported.
"""
ADAPTERS: dict[str, str] = {}
"""Where to import the code that reads each stored format of an earlier release.

Each key is the name of a protocol, and its value is the import path of the code that implements
that protocol. `_compat` fills this dict, and `adapter` reads it.
"""


def loaded(module: str) -> None:
    """Attach the deprecated API of earlier releases to a module that has just been imported.

    A module that has deprecated API, and that `import dengine_sm` does not load, calls this
    function in its last line. An import hook could not make that call, because pytest's own hook
    takes over the import of the modules of pytest plugins.
    """
    if attach := ATTACHMENTS.pop(module, None):
        attach(sys.modules[module])


def adapter(protocol: Callable[..., T]) -> T:
    """Import and return the code in `_compat` that reads one stored format of an earlier release.

    `protocol` is the interface of that code, such as `EarlierDirectory`, and selects it.
    """
    return cast("T", pkgutil.resolve_name(ADAPTERS[protocol.__name__]))


def warn(what: str, advice: str) -> None:
    """Warn that `what` is deprecated, at the nearest caller outside this package."""
    frame = sys._getframe()
    level = 1
    # `contextlib` is skipped too, because it calls this package's context managers.
    inner_packages = ("dengine_sm", "contextlib")
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in inner_packages:
        frame = frame.f_back
        level = level + 1
    warnings.warn(f"{what} is deprecated; {advice}", DeprecationWarning, stacklevel=level)


def removal(what: str, advice: str) -> str:
    """Return the message for something that no longer exists."""
    return f"{what} was removed; {advice} (see {GUIDE})"


def old_names(
    module: str,
    deprecated: Mapping[str, tuple[str, str]] | None = None,
    *,
    removed: Mapping[str, str] | None = None,
) -> None:
    """Give a module the names that it had in earlier releases, which then warn or raise.

    Args:
        module: the module's `__name__`.
        deprecated: maps each old name that still works to the import path of the object that the
            name returns, and to the advice for the warning.
        removed: maps each name that no longer works to the advice for its error. The error is an
            `ImportError`, because `from x import y` discards the message of an `AttributeError`.
    """
    earlier_getattr = vars(sys.modules[module]).get("__getattr__")

    def find(name: str) -> Any:
        if deprecated and name in deprecated:
            target, advice = deprecated[name]
            package = target.partition(".")[0]
            if package == "dengine_sm_legacy" and not importlib.util.find_spec(package):
                from dengine_sm._base.installation import install_command

                text = f"has moved to dengine-sm-legacy: {install_command(plugin='legacy')}"
                raise ImportError(f"{module}.{name} {text}", name=module)
            warn(f"{module}.{name}", advice)
            return pkgutil.resolve_name(target)
        if removed and name in removed:
            raise ImportError(removal(f"{module}.{name}", removed[name]), name=module)
        if earlier_getattr:
            return earlier_getattr(name)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    vars(sys.modules[module])["__getattr__"] = find


class _OldMember:
    """A descriptor for a deprecated or removed member of a class, which warns or raises on access.

    It has no `__set__`, so that subclasses and instances stay free to use the name.
    """

    def __init__(self, what: str, target: Any, advice: str) -> None:
        self._what = what
        self._target = target
        self._advice = advice

    def __get__(self, instance: object, owner: type) -> Any:
        member = self._target
        if member is None:
            raise AttributeError(removal(self._what, self._advice))
        if isinstance(member, str) and ":" in member:
            member = pkgutil.resolve_name(member)
        elif isinstance(member, str):
            member = inspect.getattr_static(owner, member)
        # Access through the class does not warn, since help() and mocks read all its attributes.
        if instance is not None:
            warn(self._what, self._advice)
        return member.__get__(instance, owner) if hasattr(member, "__get__") else member


def old_members(
    cls: type,
    deprecated: Mapping[str, tuple[Any, str]] | None = None,
    *,
    removed: Mapping[str, str] | None = None,
) -> None:
    """Give a class the members that it had in earlier releases, which then warn or raise.

    `deprecated` maps each old name to its replacement and the advice for the warning. The
    replacement is the name of a current member, a function or property, or `"module:name"` of one.
    `removed` maps each name that now raises `AttributeError` to the advice for that error.
    """
    gone = {name: (None, advice) for name, advice in (removed or {}).items()}
    for name, (target, advice) in {**gone, **(deprecated or {})}.items():
        setattr(cls, name, _OldMember(f"{cls.__name__}.{name}", target, advice))


def old_parameters(
    renamed: Mapping[str, str] | None = None,
    *,
    dropped: Mapping[str, tuple[Any, str]] | None = None,
    convert: Callable[[dict[str, Any], dict[str, Any]], None] | None = None,
) -> Callable[[Decorated], Decorated]:
    """Return a decorator that makes a function accept its old keyword arguments, with a warning.

    Args:
        renamed: the new name of each old keyword.
        dropped: the old default and the advice for each keyword that is not passed on.
        convert: is called if a call has dropped keywords. It gets a dict of those and a dict of
            the other keywords, and may change the second dict.
    """
    renamed = renamed or {}
    dropped = dropped or {}
    old_keywords = {*renamed, *dropped}

    def translate(what: str, keywords: dict[str, Any]) -> dict[str, Any]:
        if old_keywords.isdisjoint(keywords):
            return keywords

        for name in sorted(renamed.keys() & keywords):
            if renamed[name] in keywords:
                raise TypeError(f"{what}() got both {renamed[name]!r} and its old name {name!r}")
            warn(f"{what}({name}=...)", f"use {renamed[name]}")
            keywords[renamed[name]] = keywords.pop(name)

        given = {name: keywords.pop(name) for name in dropped if name in keywords}
        for name in given:
            warn(f"{what}({name}=...)", dropped[name][1])

        if given and convert:
            convert(given, keywords)
        return keywords

    def decorate(function: Any) -> Any:
        what = function.__qualname__.removesuffix(".__init__")

        def call(*args: Any, **keywords: Any) -> Any:
            return function(*args, **translate(what, keywords))

        async def call_async(*args: Any, **keywords: Any) -> Any:
            return await function(*args, **translate(what, keywords))

        wrapper: Any = call_async if inspect.iscoroutinefunction(function) else call
        functools.update_wrapper(wrapper, function)
        wrapper.__signature__ = _widened(inspect.signature(function), renamed, dropped)
        return wrapper

    return decorate


def old_arguments(
    cls: Any, translate: Callable[[tuple[Any, ...], dict[str, Any]], Arguments]
) -> None:
    """Wrap the constructor of a class, so that `translate` can convert or refuse old arguments."""
    init = cls.__init__

    @functools.wraps(init)
    def translating(self: object, /, *args: Any, **keywords: Any) -> None:
        args, keywords = translate(args, keywords)
        init(self, *args, **keywords)

    cls.__init__ = translating


def _widened(
    signature: inspect.Signature, renamed: Mapping[str, str], dropped: Mapping[str, tuple[Any, str]]
) -> inspect.Signature:
    """Return a function's signature, extended by its deprecated keywords as optional parameters."""
    defaults = {old: signature.parameters[new].default for old, new in renamed.items()}
    defaults |= {old: default for old, (default, _) in dropped.items()}
    parameters = list(signature.parameters.values())
    for name, value in defaults.items():
        default = None if value is signature.empty else value
        parameters.append(inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default))
    return signature.replace(parameters=sorted(parameters, key=lambda parameter: parameter.kind))
