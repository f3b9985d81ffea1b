"""Backends and loader functions of the first 0.1 preview."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import attrs

from dengine_sm._base.deprecation import removal
from dengine_sm._base.installation import bundled_plugins
from dengine_sm._compat.contract import Durability, Limits, survives_of
from dengine_sm._compat.errors import CertificateError
from dengine_sm._compat.factories import create_file
from dengine_sm._loader.load import backend_source
from dengine_sm.contract import StateMachine, Survives
from dengine_sm.errors import ConfigError, PluginError
from dengine_sm.files import make_directory, storage_errors
from dengine_sm.plugins import Backend, NoOptions, find, installed, structure_options

_NO_OPTIONS = NoOptions()


@attrs.frozen
class OldFactory:
    """The factory of a backend that was written for the first 0.1 preview.

    It passes options to `create` even if the caller gives none. It also keeps the settings that
    `Backend` took in that preview, such as `durability`.
    """

    create: Callable[[Path, Any], StateMachine]
    durability: Durability | Callable[[Any], Durability] = Durability.ON_FLUSH
    limits: Limits | None = None
    keeps_state_in_memory: bool = False
    detects_damage: bool = True

    def __call__(self, directory: Path, options: Any = _NO_OPTIONS) -> StateMachine:
        return self.create(directory, options)

    def durability_for(self, options: Any) -> Durability:
        """Return the durability with these options."""
        return self.durability(options) if callable(self.durability) else self.durability

    def survives_with(self, options: Any) -> Survives:
        """Return which failures the backend's stored state survives if it has these options."""
        return survives_of(self.durability_for(options))


def translate_backend(given: dict[str, Any], declared: dict[str, Any]) -> dict[str, Any]:
    """Translate the old arguments of a `Backend` into the keywords that it takes now."""
    factory = OldFactory(given["factory"], **declared)
    if given.get("contract_version") == 1:
        del given["contract_version"]
    defaults = given.get("options", NoOptions)() if callable(factory.durability) else None
    return given | {"factory": factory, "survives": factory.survives_with(defaults)}


def _declared(backend: Backend) -> OldFactory:
    if isinstance(backend.factory, OldFactory):
        return backend.factory
    in_memory = backend.survives is Survives.NOTHING
    durability = Durability.TRANSIENT if in_memory else Durability.ON_FLUSH
    return OldFactory(backend.create, durability, None if backend.workload else Limits(), in_memory)


durability = property(lambda backend: _declared(backend).durability)
limits = property(lambda backend: _declared(backend).limits)
keeps_state_in_memory = property(lambda backend: _declared(backend).keeps_state_in_memory)
detects_damage = property(lambda backend: _declared(backend).detects_damage)


def durability_for(self: Backend, options: Any) -> Durability:
    """Return a backend's durability with these options."""
    return _declared(self).durability_for(options)


@attrs.frozen
class InstalledBackend:
    """A backend and its origin; `backend` is None if the plugin does not load."""

    name: str
    backend: Backend | None
    distribution: str
    version: str
    entry_point: str
    error: PluginError | None = None


def installed_backends() -> list[InstalledBackend]:
    """List the backends of all plugins."""
    found = []
    for one in installed(Backend):
        distribution, _, version = one.distribution.rpartition(" ")
        origin = distribution, version, one.entry_point
        found.append(InstalledBackend(one.name, one.plug, *origin, one.error))
    return found


def create_state_machine(
    name: str,
    data_dir: Path,
    options: Any = None,
    *,
    validate: str = "preflight",
    require_certificate: str = "off",
    certificate: Path | None = None,
) -> StateMachine:
    """Return a backend's machine for use without a node; it is not started."""
    if require_certificate != "off":
        text = removal("require_certificate", f"run 'dengine-sm conformance {name}' in CI")
        raise CertificateError(text, name=name, path=certificate)
    if validate not in ("structure", "preflight", "off"):
        raise ConfigError(f"validate: expected structure, preflight or off, observed {validate!r}")
    directory = Path(data_dir)
    backend = find(Backend, name)
    if validate != "off":
        backend_source(name, options)
    create: Callable[[Path, Any], StateMachine] = backend.create
    if name == "file":
        create = create_file
    # The current factories of the bundled plugins rely on a node's checks of the directory.
    elif name in bundled_plugins():
        create = pkgutil.resolve_name(f"dengine_sm_{name}._compat:create_{name}")
    elif backend.survives is not Survives.NOTHING and not isinstance(backend.factory, OldFactory):
        with storage_errors(directory, "create"):
            make_directory(directory)
    return create(directory, structure_options(backend, options))
