"""The hooks that a plugin implements, and what they return; `dengine_sm.plugins` exports them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from subprocess import Popen
from typing import Any, Protocol

import attrs
import pluggy

from dengine_sm.backup import BackupTarget
from dengine_sm.contract import OLDEST_CONTRACT_VERSION, PlainStateMachine, StateMachine, Survives
from dengine_sm.log.contract import CommitLog

GROUP = "dengine_sm"
"""The group of the entry points, which is also the project's name for pluggy."""

hookspec = pluggy.HookspecMarker(GROUP)
hookimpl = pluggy.HookimplMarker(GROUP)


@attrs.frozen
class NoOptions:
    """The options of a plugin that has none."""


@attrs.frozen
class Backend:
    """A state machine, as a plugin registers it."""

    name: str
    """The name that users write in the configuration. It is the name of the entry point too."""
    factory: Callable[..., StateMachine | PlainStateMachine]
    """Constructs a machine, and touches no file (START-1).

    The node calls it with a directory, and with the options if the backend has any. It calls a
    plain class at each start instead, with keywords; see `PlainStateMachine`.
    """
    survives: Survives = attrs.field(default=Survives.NOTHING, converter=Survives)
    """Which crashes the stored state survives."""
    options: type = NoOptions
    """An attrs class or a dataclass with defaults. The loader fills it from the configuration."""
    contract_version: int = OLDEST_CONTRACT_VERSION
    """The version of the contract that the plugin was written for, as a literal number."""
    summary: str = ""
    """One line for `dengine-sm backends`."""
    workload: Callable[[], Any] | None = None
    """Returns the `Workload` of the conformance kit; None for a key-value store or a `Machine`."""
    on_engine: Callable[[Path, Any, Any], StateMachine] | None = None
    """Constructs a machine that runs on any storage; None if the machine has its own storage.

    The node calls it with a directory, an `Engine` and the options of that engine.
    """

    def create(self, directory: Path, options: Any) -> StateMachine:
        """Construct a machine on a directory."""
        from dengine_sm._adapters.simple.boundary import (
            construct,  # imported late, to keep plugins light
        )

        if self.options is NoOptions:
            return construct(self.factory, directory)
        return construct(self.factory, directory, options)


class LocalServers(Protocol):
    """The servers of a shared log that `dengine-sm cluster up` runs on this host."""

    def start(self) -> Iterator[tuple[Popen[bytes], Mapping[str, str]]]:
        """Start the servers, with the data of the last run if there is any.

        Yields:
            The process of each server, and the details that users see: `name`, `url`, and
            optionally more. No detail may be a secret.
        """
        ...

    def options(self) -> Mapping[str, Any]:
        """Return `[log.options]` for the nodes.

        `cluster up` calls this after `start`, and keeps the result in private files.
        """
        ...

    def is_ready(self) -> bool:
        """Tell whether the log accepts writes."""
        ...

    def stop(self) -> None:
        """End the servers, and wait until they have exited.

        `cluster up` also calls this if `start` has failed or was interrupted.
        """
        ...


@attrs.frozen
class LogBackend:
    """A commit log, as a plugin registers it."""

    name: str
    """The name that users write in the configuration. It is the name of the entry point too."""
    factory: Callable[[Path, Any], CommitLog]
    """Constructs the log from a directory and the options, and touches no file or network."""
    options: type = NoOptions
    """An attrs class or a dataclass, which the loader fills from `[log.options]`."""
    summary: str = ""
    """One line for `dengine-sm backends`."""
    local_servers: Callable[[Path, int], LocalServers] | None = None
    """Describes the servers that `cluster up` runs, and starts none of them.

    It gets the cluster's directory and a port. The servers may listen on 127.0.0.1, on the ports
    in `[port + 10, port + 40)`.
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
    """Returns how long a starting node waits for servers that start with the application.

    It is meant for a `SharedLog`, and gets the options. With None, the node has the log's usual
    timeout, as tools and clients always do. A signal or the `shutdown_event` ends such a start.
    """
    not_purged: str = attrs.field(default="", kw_only=True)
    """Tells users of `dengine-sm purge` where the servers may keep erased values, and the remedy.

    To show the text for a server's address too, let `describe` return this log's name as `log`.
    """
    purge_warning: str = attrs.field(default="", kw_only=True)
    """What a purge does to other users of the servers; it is shown before the confirmation."""


@attrs.frozen
class BackupBackend:
    """A kind of backup target, as a plugin registers it."""

    name: str
    """The name of the entry point."""
    factory: Callable[[str], BackupTarget]
    """Constructs the target of a URL, and touches no network.

    It raises `ValueError` if the URL is malformed.
    """
    schemes: tuple[str, ...] = attrs.field(
        kw_only=True, validator=attrs.validators.instance_of(tuple)
    )
    """The schemes of the URLs that select this target, in lower case.

    A scheme `name` also stands for `name+anything`.
    """
    summary: str = ""
    """One line for `dengine-sm backends`."""


@attrs.frozen
class CliCommand:
    """A command of `dengine-sm`, as a plugin registers it."""

    name: str
    """The word that users type after `dengine-sm`. It is the name of the entry point too."""
    factory: Callable[[], Any]
    """Returns the `click.Command`. It is called only when a user asks for this command."""
    summary: str = ""
    """One line for `dengine-sm --help`."""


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
