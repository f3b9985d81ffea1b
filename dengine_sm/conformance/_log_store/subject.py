"""The store under test: how the kit gets scratch logs of it, and hides its secrets."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any
from urllib.parse import unquote

import attrs

from dengine_sm.config import LogSection, NodeConfig, parse_options
from dengine_sm.errors import ConfigError, ContractViolationError
from dengine_sm.log.contract import CommitLog
from dengine_sm.log.shared import SharedLog
from dengine_sm.log.store import LogStore
from dengine_sm.node._builder import checked_log
from dengine_sm.plugins import LogBackend, find, installed_spelling

PLACEHOLDER = "{scratch}"
_HIDDEN = "***"
_PASSWORD = re.compile(r"://(?:[^:/@]*:)?([^/]+)@|password\s*=\s*(?:'([^']+)'|([^\s&;]+))", re.I)
_LONG = 8
"""Shorter text is taken for a secret only if the plugin declares it one: it may be any word."""


@attrs.frozen
class StoreSubject:
    """The store under test."""

    create: Callable[[str], LogStore]
    """Constructs a store for the log of a name."""
    restart: Callable[[], object] | None = None
    """Kills all servers, and starts them again."""
    secrets: tuple[str, ...] = attrs.field(default=(), repr=False)

    def redacted(self, text: str) -> str:
        """Return text without the secrets."""
        return _redacted(text, self.secrets)


def installed_log(name: str, options: Sequence[str], scratch: str = "scratch") -> CommitLog:
    """Construct and check a log with `K=V` options, as a node does; nothing is opened.

    Raises:
        PluginError: there is no such log, or it breaks the contract.
        ConfigError: the options are wrong.
    """
    given, secrets = _split(options), _secrets(name, options)
    table = parse_options(f"{k}={v.replace(PLACEHOLDER, scratch)}" for k, v in given.items())
    try:
        return checked_log(
            installed_spelling(LogBackend, name), NodeConfig(log=LogSection(name, table))
        )
    except ConfigError as exc:
        raise ConfigError(_redacted(str(exc), secrets)) from None
    except ContractViolationError as exc:
        text, *findings = (_redacted(one, secrets) for one in (str(exc), *exc.findings))
        raise ContractViolationError(text, name=name, findings=findings) from None


def installed_store(name: str, options: Sequence[str]) -> StoreSubject:
    """Return the subject for an installed log.

    Raises:
        PluginError, ConfigError: see `installed_log`; or there is no store, or no scratch name.
    """

    def create(scratch: str) -> LogStore:
        log = installed_log(name, options, scratch)
        if not isinstance(log, SharedLog):
            raise ConfigError(f"the log {name!r} is no SharedLog, so it has no store to test")
        return log.store

    create("scratch")
    if not any(PLACEHOLDER in value for value in options):
        fields = attrs.fields(find(LogBackend, name).options)
        raise ConfigError(
            f"the kit writes to the logs that it tests: expected {PLACEHOLDER} in the option that "
            f"names the log, as in --option 'KEY={PLACEHOLDER}'. It stands for a new name. "
            f"{name!r} has the options {', '.join(field.name for field in fields)}"
        )
    return StoreSubject(create, secrets=_secrets(name, options))


def shown_options(options: Iterable[str]) -> Mapping[str, Any]:
    """Return options for a report, with only the values that cannot be secrets."""
    return {
        key: value if value in (PLACEHOLDER, "true", "false") else _HIDDEN
        for key, value in _split(options).items()
    }


def _split(options: Iterable[str]) -> dict[str, str]:
    given = {}
    for number, option in enumerate(options, 1):
        key, equals, value = option.partition("=")
        if not equals or not key.strip().isidentifier():
            raise ConfigError(f"option number {number}: expected K=V")
        given[key.strip()] = value
    return given


def _redacted(text: str, secrets: Iterable[str]) -> str:
    for secret in sorted(secrets, key=len, reverse=True):
        text = text.replace(secret, _HIDDEN)
    return text


def _secrets(name: str, options: Iterable[str]) -> tuple[str, ...]:
    fields = attrs.fields(find(LogBackend, name).options)
    declared = {field.name for field in fields if field.repr is False}
    found = set()
    for key, value in _split(options).items():
        found |= {one for one in value.split(PLACEHOLDER) if key in declared or len(one) >= _LONG}
        passwords = {one for groups in _PASSWORD.findall(value) for one in groups}
        found |= passwords | {*map(unquote, passwords)}
    return tuple(found - {""})
