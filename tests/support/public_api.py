"""The objects that the API reference lists."""

import inspect
import re
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from pkgutil import resolve_name

from dengine_sm._base.installation import bundled_plugins

_REFERENCE = Path(__file__).parents[2] / "docs/api"


def public_objects():
    """Yield what the API pages name, and the exports of their modules and of installed plugins."""
    pages = [page.read_text() for page in _REFERENCE.glob("*.md")]
    paths = {"dengine_sm", *re.findall(r"(?m)^::: (\S+)", "\n".join(pages))}
    plugins = [f"dengine_sm_{name}" for name in bundled_plugins()]

    listed = [resolve_name(path) for path in sorted(paths)]
    listed += [import_module(plugin) for plugin in plugins if find_spec(plugin)]
    for thing in listed:
        if inspect.ismodule(thing):
            yield from _exports_of(thing)
        else:
            yield thing


def _exports_of(module):
    if hasattr(module, "__all__"):
        return [getattr(module, name) for name in module.__all__]

    return [
        member
        for name, member in vars(module).items()
        if getattr(member, "__module__", "") == module.__name__ and not name.startswith("_")
    ]
