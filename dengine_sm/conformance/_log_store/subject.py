"""The store under test: how the kit creates scratch logs in it, and hides its secrets.

Reports and `reproduce` lines show option values as `***`, except `{scratch}`, `true` and `false`.
In error messages, the kit hides values of eight or more characters, options declared with
`repr=False`, and passwords within connection strings. It does not print the store's own output or
log messages, unless pytest gets an option such as `-s`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any
from urllib.parse import unquote

import attrs

from dengine_sm.config import LogSection, NodeConfig, parse_options
from dengine_sm.config._option_types import fields_of
from dengine_sm.errors import ConfigError, ContractViolationError
from dengine_sm.log.contract import CommitLog
from dengine_sm.log.shared import SharedLog
from dengine_sm.log.store import LogStore
from dengine_sm.plugins import LogBackend, find, installed_spelling, structure_options
from dengine_sm.plugins._loader.load import checked_log

PLACEHOLDER = "{scratch}"
_HIDDEN = "***"
_PASSWORD = re.compile(r"://(?:[^:/@]*:)?([^/]+)@|password\s*=\s*(?:'([^']+)'|([^\s&;]+))", re.I)
_LONG = 8
"""The length from which an option's value is hidden as a possible secret. A shorter value may be
any ordinary word, so it is hidden only if the plugin declares it a secret.
"""

RoutedFactory = Callable[[str, Callable[[str, int], int]], LogStore]
"""A function that constructs a store which connects through a proxy. It takes a log's name, and a
function from a server's host and port to the proxy's port on 127.0.0.1.
"""


@attrs.frozen
class StoreSubject:
    """The store under test."""

    create: Callable[[str], LogStore]
    """A function that takes a log's name, and constructs a store for that log."""
    restart: Callable[[], object] | None = None
    """A function that kills all of the store's servers and starts them again; None if the kit
    cannot do that.
    """
    secrets: tuple[str, ...] = attrs.field(default=(), repr=False)
    create_routed: RoutedFactory | None = None
    """A function that constructs a store which reaches its servers through the kit's proxy; None if
    the author gave none.
    """
    can_fork: bool = True
    """Whether `create` may be called in a forked process."""

    def redacted(self, text: str) -> str:
        """Return text without the secrets."""
        return _redacted(text, self.secrets)


def installed_log(name: str, options: Sequence[str], scratch: str = "scratch") -> CommitLog:
    """Construct and check a log with `K=V` options, as a node does; nothing is opened.

    Raises:
        PluginError: there is no such log, or it breaks the contract.
        ConfigError: the options are wrong.
    """
    given = _split(options)
    secrets = _secrets(name, options)
    table = parse_options(
        f"{key}={value.replace(PLACEHOLDER, scratch)}" for key, value in given.items()
    )
    try:
        return checked_log(
            installed_spelling(LogBackend, name), NodeConfig(log=LogSection(name, table))
        )
    except ConfigError as exc:
        raise ConfigError(_redacted(str(exc), secrets)) from None
    except ContractViolationError as exc:
        text, *findings = (_redacted(message, secrets) for message in (str(exc), *exc.findings))
        raise ContractViolationError(text, name=name, findings=findings) from None


def check_url_options(name: str) -> None:
    """Check that an installed log ignores no part of a wrong URL, and shows no password.

    Raises:
        ContractViolationError: it ignores an unknown parameter, or raises a wrong error.
    """
    backend = find(LogBackend, installed_spelling(LogBackend, name))
    secret = "s3cret"  # noqa: S105 - a stand-in, which no message may show
    findings = []
    for scheme in backend.schemes:
        accepted = []
        for rest in ("@host/log", "@host/log?no_such_option=1", "@host:port", "/x@host", "@[host"):
            url = f"{scheme}://user:{secret}{rest}"
            try:
                options = structure_options(backend, backend.url_options(url))
            except (ValueError, ConfigError) as exc:
                if secret in str(exc):
                    findings.append(f"{url}: the error shows the password")
            except Exception as exc:
                findings.append(f"{url}: raised {type(exc).__name__}; expected ValueError")
            else:
                if "?" in rest and options in accepted:
                    findings.append(f"{url}: the unknown parameter is ignored")
                accepted.append(options)

    if findings:
        text = "\n  - ".join([f"the log {name!r} mishandles URLs:", *findings])
        raise ContractViolationError(text, name=name, findings=findings)


def installed_store(name: str, options: Sequence[str]) -> StoreSubject:
    """Return the subject for an installed log.

    Raises:
        PluginError, ConfigError: see `installed_log`. `ConfigError` is also raised if the log has
            no store, or if no option contains `{scratch}`.
    """

    def create(scratch: str) -> LogStore:
        log = installed_log(name, options, scratch)
        if not isinstance(log, SharedLog):
            raise ConfigError(f"the log {name!r} is not shared, so it has no store to test")
        return log.store

    create("scratch")
    if not any(PLACEHOLDER in value for value in options):
        fields = fields_of(find(LogBackend, name).options)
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
    fields = fields_of(find(LogBackend, name).options)
    declared = {field.name for field in fields if field.repr is False}
    secrets = set()
    for key, value in _split(options).items():
        secrets |= {
            part for part in value.split(PLACEHOLDER) if key in declared or len(part) >= _LONG
        }
        passwords = {password for groups in _PASSWORD.findall(value) for password in groups}
        secrets |= passwords | {*map(unquote, passwords)}
    return tuple(secrets - {""})
