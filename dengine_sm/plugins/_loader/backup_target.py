"""Finds, constructs and checks a backup target; none of this touches the network."""

from __future__ import annotations

import re

from dengine_sm._base.reporting.source_lines import defined_at
from dengine_sm._base.signatures import ONLY_A_STUB, attribute, methods_of, mismatches, stubs_in
from dengine_sm._base.text.password_masking import without_secrets
from dengine_sm.backup import BackupTarget
from dengine_sm.errors import ContractViolationError, DEngineError
from dengine_sm.plugins._loader.discovery import find_by_scheme
from dengine_sm.plugins._loader.hooks import BackupBackend

_MAY_BE_STUBS = ("delete", "close")
"""The methods that a node can do without. A backup without `delete` only grows."""
_PASSWORD_IN_URL = re.compile("://[^:/@]*(:[^/]+@)")


def load_target(scheme: str, url: str) -> BackupTarget:
    """Construct and check the backup target for a URL, with the plugin for the URL's scheme."""
    backend = find_by_scheme(BackupBackend, scheme)
    return checked(backend.name, _constructed(backend, url))


def _constructed(backend: BackupBackend, url: str) -> BackupTarget:
    try:
        return backend.factory(url)
    except (ValueError, OSError, DEngineError):
        raise
    except Exception as exc:
        finding = without_secrets(f"constructing it: {type(exc).__name__}: {exc}", url)

    # The error is raised outside the `except` block, so that it has no context that quotes the URL.
    raise _violation(backend.name, [finding])


def checked(name: str, target: BackupTarget) -> BackupTarget:
    """Return a target if it has the protocol's members, or raise `ContractViolationError`."""
    findings = []
    if not isinstance(attribute(target, "name"), str):
        findings.append("name: expected a string")

    for method, expected in methods_of(BackupTarget).items():
        findings += mismatches(expected, attribute(target, method))

    for method in stubs_in(target, BackupTarget):
        if method not in _MAY_BE_STUBS:
            findings.append(f"{method}: {ONLY_A_STUB}")

    if findings:
        raise _violation(name, findings, target)
    return target


def check_strictly(name: str, target: BackupTarget, url: str) -> None:
    """Raise `ContractViolationError` for two mistakes of a backup target that a node tolerates.

    The target has no `delete` method of its own, or its `name` shows the password of the URL.
    """
    findings = []
    if "delete" in stubs_in(target, BackupTarget):
        findings.append(f"delete: {ONLY_A_STUB}")

    password = _PASSWORD_IN_URL.search(url)
    if password and password[1] in target.name:
        findings.append("name: shows the password of the URL")

    if findings:
        raise _violation(name, findings, target)


def _violation(name: str, findings: list[str], target: object = None) -> ContractViolationError:
    lines = [f"backup target {name!r} breaks the contract:"]
    for finding in findings:
        member = finding.partition(":")[0]
        place = defined_at(target, member) if target is not None else ""
        lines.append(finding + place)

    return ContractViolationError("\n  - ".join(lines), name=name, findings=findings)
