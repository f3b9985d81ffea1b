"""Turns a path or a URL into a backup target."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from contextlib import closing
from contextvars import ContextVar
from pathlib import Path
from urllib.parse import unquote, urlsplit

from dengine_sm._backup.directory import DirectoryTarget
from dengine_sm._base import inputs
from dengine_sm._base.places import defined_at
from dengine_sm._base.signatures import ONLY_A_STUB, attribute, methods_of, mismatches, stubs_in
from dengine_sm.backup import BackupTarget
from dengine_sm.errors import ConfigError, ContractViolationError, DEngineError
from dengine_sm.plugins import (
    BUNDLED_SCHEMES,
    BackupBackend,
    find_by_scheme,
    installed,
    without_secrets,
)

SUPPLIED: ContextVar[Mapping[str, Callable[[], BackupTarget]]] = ContextVar("SUPPLIED")
"""Targets by URL that no plugin registers; the kit gives a node those of a test's fixture."""


def is_backup_url(text: object) -> bool:
    """Tell whether a text is the URL of a backup, rather than a path, a log or a server."""
    if not isinstance(text, str) or not (scheme := inputs.scheme(text).partition("+")[0]):
        return False
    if scheme == "file" or scheme in BUNDLED_SCHEMES[BackupBackend]:
        return True
    if any(scheme in schemes for schemes in BUNDLED_SCHEMES.values()):
        return False  # without importing every plugin
    return any(one.plug and scheme in one.plug.schemes for one in installed(BackupBackend))


def open_target(where: str | os.PathLike[str]) -> BackupTarget:
    """Return the target for a directory or a URL; this touches no network and creates nothing.

    Raises:
        ConfigError: the path or the URL is malformed.
        PluginError: no installed plugin has the scheme, or its target breaks the contract.
    """
    where = os.fspath(where)
    if supplied := SUPPLIED.get({}).get(where):
        return supplied()
    scheme, url = inputs.scheme(where).partition("+")[0], inputs.unquote(where)
    try:
        if scheme in ("", "file"):
            return DirectoryTarget(_directory(url if scheme else where))
        backend = find_by_scheme(BackupBackend, scheme)
        return checked(backend.name, _constructed(backend, url))
    except (ValueError, ConfigError) as exc:
        text = without_secrets(f"the backup target is wrong: {exc}", url)
    raise ConfigError(text)  # raised here, so that it has no context that quotes the URL


def _directory(text: str) -> Path:
    if inputs.scheme(text):
        url = urlsplit(text)
        if url.netloc not in ("", "localhost") or url.query or url.fragment or not url.path:
            raise ValueError("expected file:///ABSOLUTE/PATH, with three slashes")
        return Path(unquote(url.path))
    if not inputs.unquote(text):
        raise ValueError("expected a directory or a URL, observed an empty text")
    # `Path("s3://bucket")` drops a slash. A backup must not land on the local disk for that.
    if found := re.match(r"(\w[\w+]+):[/\\]", inputs.unquote(text)):
        raise ValueError(f"expected {found[1]}:// in a string, or ./{found[0]} for a directory")
    return Path(inputs.path(text))


def plugin_name(where: str) -> str:
    """Return the name of the plugin that takes a URL; `directory` for a path."""
    scheme = inputs.scheme(where).partition("+")[0]
    return "directory" if scheme in ("", "file") else find_by_scheme(BackupBackend, scheme).name


def _constructed(backend: BackupBackend, url: str) -> BackupTarget:
    try:
        return backend.factory(url)
    except (ValueError, OSError, DEngineError):
        raise
    except Exception as exc:
        finding = without_secrets(f"constructing it: {type(exc).__name__}: {exc}", url)
    raise _violation(backend.name, [finding])


def _violation(name: str, findings: list[str], target: object = None) -> ContractViolationError:
    lines = [
        one + (defined_at(target, one.partition(":")[0]) if target else "") for one in findings
    ]
    text = "\n  - ".join([f"backup target {name!r} breaks the contract:", *lines])
    return ContractViolationError(text, name=name, findings=findings)


def checked(name: str, target: BackupTarget) -> BackupTarget:
    """Return a target if it has the members of the protocol, and else raise."""
    findings = [] if isinstance(attribute(target, "name"), str) else ["name: expected a string"]
    for method, expected in methods_of(BackupTarget).items():
        findings += mismatches(expected, attribute(target, method))
    # Without `delete`, a backup only grows; `check_url` reports that.
    needed = [one for one in stubs_in(target, BackupTarget) if one not in ("delete", "close")]
    if findings := findings + [f"{one}: {ONLY_A_STUB}" for one in needed]:
        raise _violation(name, findings, target)
    return target


def check_url(where: str) -> None:
    """Check a target as a node does, and for what a node tolerates: no `delete`, a shown password.

    Raises:
        ConfigError, PluginError: see `open_target`.
    """
    with closing(open_target(where)) as target:
        findings = [f"delete: {ONLY_A_STUB}"] * ("delete" in stubs_in(target, BackupTarget))
        if (password := re.search("://[^:/@]*(:[^/]+@)", where)) and password[1] in target.name:
            findings.append("name: shows the password of the URL")
    if findings:
        raise _violation(plugin_name(where), findings, target)
