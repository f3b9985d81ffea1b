"""Tells a database that is down from a plugin that breaks the contract."""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import TypeAlias

import attrs

from dengine_sm._base.password_masking import masked_urls, secrets_in, without_secrets
from dengine_sm.errors import CorruptionError, StorageError

Mask: TypeAlias = Callable[[str], str]
"""Returns the text of a plugin's error without secrets."""

_OF_A_NETWORK = (ConnectionError, TimeoutError, socket.gaierror)


def is_outage(error: BaseException, *, is_on_server: bool) -> bool:
    """Tell whether an error at a plugin's first use of its storage says that the storage is down.

    Another `OSError` of a state in a directory is the plugin's mistake, such as a wrong path.
    """
    if isinstance(error, StorageError):
        return not isinstance(error, CorruptionError)
    return isinstance(error, OSError if is_on_server else _OF_A_NETWORK)


def outage_error(name: str, problem: str) -> StorageError:
    """Return the error of a start at which the storage of the backend `name` is down."""
    return StorageError(f"the storage of {name!r} is not available: {problem}")


def mask_of(options: object) -> Mask:
    """Return a function that hides all passwords, and the secrets among a plugin's options."""
    if not attrs.has(type(options)):
        return masked_urls

    values = attrs.asdict(options)  # type: ignore[arg-type]  # its class is an attrs class

    def mask(text: str) -> str:
        for secret, shown in secrets_in(values, type(options)):
            text = text.replace(secret, shown)

        # A driver may also quote a password apart from its URL.
        for value in values.values():
            if isinstance(value, str):
                text = without_secrets(text, value)
        return masked_urls(text)

    return mask
