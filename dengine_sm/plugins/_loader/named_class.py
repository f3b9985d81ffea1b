"""Tells whether a user has named a class or a backend to be checked, and imports a named class.

`dengine-sm check` and the conformance kit accept both a backend's name and `MODULE:CLASS`.
"""

from __future__ import annotations

from dengine_sm._base.installation import installed_entry_points
from dengine_sm._base.reporting.source_lines import raised_at
from dengine_sm._base.text import inputs
from dengine_sm.errors import BackendNotFoundError, PluginError
from dengine_sm.plugins._loader.discovery import find, installed_spelling
from dengine_sm.plugins._loader.hooks import GROUP, Backend


def names_a_class(name: str) -> bool:
    """Tell whether a name has the form MODULE:CLASS, and no installed backend has it.

    Raises:
        PluginError: a plugin has this name, but does not load.
    """
    if ":" not in name or inputs.scheme(name):
        return False

    if name not in installed_entry_points(GROUP).names:
        return True

    try:
        find(Backend, name)
    except BackendNotFoundError:
        return True
    return False


def installed_backend_named(machine: str | None) -> Backend | None:
    """Return the installed backend that the value of `--machine` names; None for a class."""
    if machine is None:
        return None

    name = installed_spelling(Backend, machine)
    if name not in installed_entry_points(GROUP).names or names_a_class(name):
        return None
    return find(Backend, name)


def import_class(place: str) -> object:
    """Return what MODULE:CLASS or FILE.py:CLASS names.

    Raises:
        PluginError: the module cannot be imported, or lacks the name.
    """
    try:
        return inputs.import_object(place)
    except ValueError as exc:
        text = f"cannot import {place}: {exc}{raised_at(exc.__cause__ or exc)}"
        raise PluginError(text, name=place) from exc
    except SystemExit as exc:
        problem = f"the module exits when it is imported: {exc!r}{raised_at(exc)}"
        raise PluginError(f"cannot import {place}: {problem}", name=place) from exc
