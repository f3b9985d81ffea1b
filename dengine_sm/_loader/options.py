"""Configures a plugin with a table of the configuration, and hides the secrets of its URL."""

from __future__ import annotations

import re
from typing import Any
from urllib.parse import unquote

import attrs

from dengine_sm._base.structuring import HIDDEN, structure
from dengine_sm._loader.hooks import (
    Backend,
    LogBackend,
)
from dengine_sm.errors import (
    ConfigError,
)

_SECRETS = r"://(?:[^:@/]*:)?(.+)@|(?i:password|passwd|secret|token|key)=([^&]+)"


def structure_options(plug: Backend | LogBackend, table: Any) -> Any:
    """Return a configuration's table as the options class of a plugin.

    Raises:
        ConfigError: the table does not fit; has every problem.
    """
    if isinstance(table, plug.options):
        return table
    if attrs.has(type(table)) and issubclass(plug.options, type(table)):
        return plug.options(**attrs.asdict(table, recurse=False))
    where = "state_machine.options" if isinstance(plug, Backend) else "log.options"
    if table and not attrs.fields(plug.options):
        raise ConfigError(f"{where}: {plug.name!r} takes no options, observed {', '.join(table)}")
    return structure(plug.options, table or {}, where=where)


def without_secrets(text: str, url: str) -> str:
    """Hide the secrets of a URL in a plugin's message, which may quote any part of the URL."""
    for secret in filter(None, (one for found in re.findall(_SECRETS, url) for one in found)):
        for form in filter(None, (secret, unquote(secret), *re.split("[/?#:,@&=]", secret))):
            text = re.sub(rf"(?<!\w){re.escape(form)}(?!\w)", HIDDEN, text)
    return text
