"""Tells a database that is down from a plugin that breaks the contract."""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, TypeAlias

from dengine_sm._base.text.password_masking import masked_urls, secrets_in, without_secrets
from dengine_sm.config._option_types import has_fields
from dengine_sm.config._structuring import field_names
from dengine_sm.errors import CorruptionError, StorageError

Mask: TypeAlias = Callable[[str], str]
"""Returns the text of a plugin's error without secrets."""

_OF_A_NETWORK = (ConnectionError, TimeoutError, socket.gaierror)


def is_outage(error: BaseException, *, is_on_server: bool) -> bool:
    """Tell whether an error at a plugin's first use of its storage says that the storage is down.

    `is_on_server` says that the plugin keeps its state on a database server. Every `OSError` then
    counts as an outage. For a state in a directory, only network errors count, because any other
    `OSError` is the plugin's mistake, such as a wrong path. A `StorageError` counts in both cases,
    unless it is a `CorruptionError`.
    """
    if isinstance(error, StorageError):
        return not isinstance(error, CorruptionError)
    return isinstance(error, OSError if is_on_server else _OF_A_NETWORK)


def outage_error(name: str, problem: str) -> StorageError:
    """Return the error of a start at which the storage of the backend `name` is down."""
    return StorageError(f"the storage of {name!r} is not available: {problem}")


def mask_of(options: object) -> Mask:
    """Return a function that hides all passwords, and the secrets among a plugin's options."""
    cls = type(options)
    names = field_names(cls) if has_fields(cls) else []

    def mask(text: str) -> str:
        for name in names:
            with suppress(Exception):  # a value may be unset, or may refer to itself
                text = _without_option(text, options, name)
        return masked_urls(text)

    return mask


def _without_option(text: str, options: Any, name: str) -> str:
    value = getattr(options, name)
    for secret, shown in secrets_in({name: as_written(value)}, type(options)):
        text = text.replace(secret, shown)

    # A database driver may also quote a URL's password without the rest of the URL.
    return without_secrets(text, value) if isinstance(value, str) else text


def as_written(value: Any) -> Any:
    """Return a copy of an option's value, with its attrs classes and dataclasses as dicts."""
    if isinstance(value, list | tuple):
        return [*map(as_written, value)]
    if isinstance(value, set):
        return value.copy()
    if isinstance(value, Mapping):
        return {key: as_written(item) for key, item in value.items()}
    if has_fields(type(value)):
        return {name: as_written(getattr(value, name)) for name in field_names(type(value))}
    return value
