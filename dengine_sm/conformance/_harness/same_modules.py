"""Makes another process import its modules from where the kit's process has imported them.

An equal `sys.path` does not ensure that. pytest, a `conftest.py` or the author may have changed the
path since, and may so have put another release of the plugin first.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from importlib.machinery import ExtensionFileLoader, ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

import attrs

_LOADERS_OF_FILES = SourceFileLoader, ExtensionFileLoader


@attrs.frozen
class SameModules:
    """An import hook that looks for some modules in given folders."""

    folders: dict[str, str]
    """The folder that has each package or module, by its name."""

    @classmethod
    def of_this_process(cls) -> SameModules:
        """Return a hook for the modules that this process has imported from ordinary files."""
        specs = {name: _spec_of(module) for name, module in [*sys.modules.items()]}
        folders = {}
        for name, spec in specs.items():
            if spec is None or spec.name != name or not spec.origin:
                continue

            # A package finds its own modules, unless it is a namespace package.
            parent = specs.get(name.rpartition(".")[0])
            if type(spec.loader) in _LOADERS_OF_FILES and not (parent and parent.origin):
                is_package = spec.submodule_search_locations is not None
                path = os.path.dirname(spec.origin) if is_package else spec.origin
                folders[name] = os.path.dirname(os.path.abspath(path))
        return cls(folders)

    def install(self) -> None:
        """Put this hook before Python's search of `sys.path`."""
        sys.meta_path.insert(sys.meta_path.index(PathFinder), self)

    def find_spec(
        self, name: str, _path: Sequence[str] | None, _target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Find a module in its known folder; None for another module."""
        return PathFinder.find_spec(name, [self.folders[name]]) if name in self.folders else None


def _spec_of(module: object) -> ModuleSpec | None:
    """Return a module's spec, without making a lazy module load."""
    if not issubclass(type(module), ModuleType):
        return None
    spec: ModuleSpec | None = object.__getattribute__(module, "__dict__").get("__spec__")
    return spec
