"""Decides whether the NAME of `check` or of the kit is MODULE:CLASS, and imports that class."""

from __future__ import annotations

from dengine_sm._base import inputs
from dengine_sm._base.installation import installed_entry_points
from dengine_sm._base.source_lines import raised_at
from dengine_sm._loader.discovery import find
from dengine_sm._loader.hooks import GROUP, Backend
from dengine_sm.errors import BackendNotFoundError, PluginError


def names_a_class(name: str) -> bool:
    """Tell whether a name has the form MODULE:CLASS, and is not the entry point of a backend.

    Raises:
        PluginError: the name is meant as MODULE:CLASS, but cannot be imported.
    """
    if ":" not in name:
        return False
    if name in installed_entry_points(GROUP).names:
        return not _is_backend(name)

    # A backend for contract version 1 may have no entry point. The search for it comes last,
    # because it imports all plugins, and an installed copy of the module would hide the user's.
    try:
        import_class(name)
    except PluginError:
        if inputs.scheme(name) or _is_backend(name):
            return False
        raise
    return True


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


def _is_backend(name: str) -> bool:
    """Tell whether a backend has a name, even if that backend does not load."""
    try:
        find(Backend, name)
    except PluginError as exc:
        return not isinstance(exc, BackendNotFoundError)
    return True
