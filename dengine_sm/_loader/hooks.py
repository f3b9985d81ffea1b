"""The hooks that a plugin implements, and what they return; `dengine_sm.plugins` exports them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from subprocess import Popen
from typing import Any, Protocol

import attrs
import pluggy

from dengine_sm._base.defaults import keeps_defaults
from dengine_sm.backup import BackupTarget
from dengine_sm.contract import OLDEST_CONTRACT_VERSION, PlainStateMachine, StateMachine, Survives
from dengine_sm.log.contract import CommitLog

GROUP = "dengine_sm"
hookspec = pluggy.HookspecMarker(GROUP)
hookimpl = pluggy.HookimplMarker(GROUP)


@attrs.frozen
class NoOptions:
    """The options of a plugin that has none."""


@keeps_defaults
@attrs.frozen
class Backend:
    """A state machine, as a plugin registers it."""

    name: str
    """What users write in the configuration: the name of the entry point."""
    factory: Callable[..., StateMachine | PlainStateMachine]
    """Called with a directory, and with the options if there are any; touches nothing (START-1).

    A plain class is called at each start instead, with keywords; see `PlainStateMachine`.
    """
    survives: Survives = attrs.field(default=Survives.NOTHING, converter=Survives)
    """What the stored state survives."""
    options: type = NoOptions
    """An attrs class whose fields have defaults; the configuration's table becomes one."""
    contract_version: int = OLDEST_CONTRACT_VERSION
    """The version that the plugin was written for, as a literal number."""
    summary: str = ""
    """One line for `dengine-sm backends`."""
    workload: Callable[[], Any] | None = None
    """Returns the `Workload` of the conformance kit; None for a key-value machine."""
    on_engine: Callable[[Path, Any, Any], StateMachine] | None = None
    """For a machine that runs on any storage: takes a directory, an `Engine` and its options."""

    def create(self, directory: Path, options: Any) -> StateMachine:
        """Construct a machine."""
        from dengine_sm._simple.boundary import construct  # imported late, to keep plugins light

        return construct(self.factory, directory, *([] if self.options is NoOptions else [options]))


class LocalServers(Protocol):
    """The servers of a shared log that `dengine-sm cluster up` runs on this host."""

    def start(self) -> Iterator[tuple[Popen[bytes], Mapping[str, str]]]:
        """Start the servers, with the data of the last run if there is any.

        Yields:
            Each server's process, and what users are shown: `name`, `url`, and optionally more.
            None of that may be a secret.
        """
        ...

    def options(self) -> Mapping[str, Any]:
        """Return `[log.options]` for the nodes; called after `start`, and kept in private files."""
        ...

    def is_ready(self) -> bool:
        """Tell whether the log takes writes."""
        ...

    def stop(self) -> None:
        """End the servers, and wait for them; also called if `start` failed or was interrupted."""
        ...


@keeps_defaults
@attrs.frozen
class LogBackend:
    """A commit log, as a plugin registers it."""

    name: str
    factory: Callable[[Path, Any], CommitLog]
    """Called with a directory and the options; touches nothing."""
    options: type = NoOptions
    summary: str = ""
    local_servers: Callable[[Path, int], LocalServers] | None = None
    """For `cluster up`: called with the cluster's directory and a port; starts nothing.

    The servers may listen on 127.0.0.1, in `[port + 10, port + 40)`.
    """
    schemes: tuple[str, ...] = attrs.field(
        default=(), kw_only=True, validator=attrs.validators.instance_of(tuple)
    )
    """The schemes of the URLs that select this log, in lower case.

    A scheme `name` also stands for `name+anything`.
    """
    url_options: Callable[[str], Mapping[str, Any]] = attrs.field(
        default=lambda url: {"url": url}, kw_only=True
    )
    """Returns `[log.options]` for a URL, or raises `ValueError`; it touches no network.

    By default, the URL becomes the option `url`. The function gets the whole URL, and refuses every
    part that it does not understand. Its messages must not quote the URL, which may hold a
    password. `dengine-sm check --log` tries it on a few wrong URLs. Decode the login with
    `urllib.parse.unquote`.
    """
    start_timeout_s: Callable[[Any], float | None] | None = attrs.field(default=None, kw_only=True)
    """For a `SharedLog` whose servers start with the application: called with the options.

    It returns how long a starting node waits for the servers, or None for the log's usual timeout,
    which tools and clients always have. A signal or the `shutdown_event` ends such a start.
    """
    not_purged: str = attrs.field(default="", kw_only=True)
    """For `dengine-sm purge`: where the servers may keep erased values, and the remedy.

    To have it shown for a server's address too, let `describe` return this log's name as `log`.
    """


@attrs.frozen
class BackupBackend:
    """A kind of backup target, as a plugin registers it."""

    name: str
    factory: Callable[[str], BackupTarget]
    """Called with the URL; raises `ValueError` if that is malformed, and touches no network."""
    schemes: tuple[str, ...] = attrs.field(
        kw_only=True, validator=attrs.validators.instance_of(tuple)
    )
    """The schemes of its URLs, in lower case; `name` also stands for `name+anything`."""
    summary: str = ""
    """One line for `dengine-sm backends`."""


@attrs.frozen
class CliCommand:
    """A command of `dengine-sm`, as a plugin registers it."""

    name: str
    factory: Callable[[], Any]
    """Returns the `click.Command`, when the user asks for it."""
    summary: str = ""


@hookspec
def dengine_sm_backends() -> Iterable[Backend]:  # type: ignore[empty-body]  # a hook spec
    """Return the state machines of this plugin."""


@hookspec
def dengine_sm_commit_logs() -> Iterable[LogBackend]:  # type: ignore[empty-body]  # a hook spec
    """Return the commit logs of this plugin."""


@hookspec
def dengine_sm_backup_targets() -> Iterable[BackupBackend]:  # type: ignore[empty-body]  # a spec
    """Return the kinds of backup target of this plugin."""


@hookspec
def dengine_sm_commands() -> Iterable[CliCommand]:  # type: ignore[empty-body]  # a hook spec
    """Return the commands that this plugin adds to `dengine-sm`."""
