"""Tells addresses, URLs, data directories and configurations apart."""

from __future__ import annotations

import logging
import math
import os
import re
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import TypeAlias

import attrs

from dengine_sm._backup.detect import is_continuous
from dengine_sm._backup.shipper import checked_target
from dengine_sm._backup.targets import open_target
from dengine_sm._base import inputs
from dengine_sm._base.clock import Clock, SystemClock
from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm._base.points_in_time import Moment
from dengine_sm._base.structuring import masked
from dengine_sm._retention import covering
from dengine_sm._urls import is_cache, is_url, with_url
from dengine_sm.config import (
    HistorySection,
    NodeConfig,
    NodeSection,
    ServerSection,
    SnapshotSection,
    load_config,
)
from dengine_sm.errors import ConfigError, StorageError
from dengine_sm.files import read_file, write_file

_REPLAYED_BYTES = 16 << 20
"""A takeover replays the log since the last snapshot; this amount takes about a second."""

Where: TypeAlias = str | os.PathLike[str] | Sequence[str] | NodeConfig

_PRIVATE = ".connect"
"""Nodes ignore names with a dot in their directory."""
_RETENTION_FILES = "history", "retention"
"""Version 0.3.0 reads the first, but also overwrites it at each reconnect, so there is a copy."""

logger = logging.getLogger("dengine_sm.connect")


@attrs.frozen
class Directory:
    """A data directory, and how to run a node in it."""

    config: NodeConfig
    is_configured: bool
    """False if the caller gave only the path."""
    at: Moment | None = None
    """The point in time that a read-only connection shows in place of the present."""
    history: HistorySection | None = None
    """The retention that the caller has asked for, if any."""
    host: bool | None = None
    """As for `connect`."""
    clock: Clock = attrs.field(default=SystemClock(), kw_only=True)
    """The source of the time for its node and for local queries; a test may move it."""
    is_visitor: bool = False
    """Whether its node deploys nothing and runs no timers or tasks: `host=False` on a URL."""
    read_backup: str = attrs.field(default="", repr=False)
    """The continuous backup that a read-only connection reads; `path` then only names it."""

    def with_roles(self, host: bool | None, create: bool) -> Directory:
        """Apply these arguments of `connect`."""
        config, node = self.config, self.config.node
        if not create and self.has_own_log:
            node = attrs.evolve(node, require_data=True)
        elif not create:
            config = attrs.evolve(config, log=attrs.evolve(config.log, create=False))
        if host is not False or not is_cache(config):
            return attrs.evolve(self, config=attrs.evolve(config, node=node), host=host)
        # The service may run on other computers only, and has no port, so this needs a node too.
        node = attrs.evolve(node, data_dir=self.path.with_name(f"{self.path.name}-visitor"))
        config = attrs.evolve(config, node=node, log=attrs.evolve(config.log, create=False))
        return attrs.evolve(self, config=config, is_visitor=True)

    def with_backup(self, target: object) -> Directory:
        """Apply this argument of `connect`, or raise `ConfigError`."""
        if target is not False and not (isinstance(target, str | os.PathLike) and target):
            observed = f"{masked(repr(target)):.80}"
            raise ConfigError(f"backup: expected a directory, a URL or False, observed {observed}")
        if self.config.backup.target:
            raise ConfigError("backup: the configuration has a [backup] target already")
        config = attrs.evolve(self.config, backup=attrs.evolve(self.config.backup, target=target))
        if name := checked_target(config, self.has_own_log):
            # The working directory may change before this process hosts.
            where = config.backup.target if inputs.scheme(name) else name
            config = attrs.evolve(config, backup=attrs.evolve(config.backup, target=where))
        return attrs.evolve(self, config=config)

    @property
    def path(self) -> Path:
        """The absolute path."""
        return self.config.node.data_dir

    @property
    def has_own_log(self) -> bool:
        """Whether other processes can read the log in its files."""
        return self.config.log.engine.lower() == "embedded"

    @property
    def socket(self) -> Path:
        """The socket on which the host serves the node over gRPC."""
        return socket_of(self.path)

    @property
    def command_socket(self) -> Path:
        """The socket for the commands of blocking callers; 0.3.0 has fixed its file name."""
        return self.path / _PRIVATE / "lanes"

    @property
    def feed_socket(self) -> Path:
        """The socket for read barriers and entries, unless the directory has its own log."""
        return self.path / _PRIVATE / "feed"

    @property
    def peers_socket(self) -> Path:
        """The socket on which the host tells the other processes which code it runs."""
        return self.path / _PRIVATE / "peers"

    def store_history(self, history: HistorySection) -> None:
        """Store a retention, so that every host follows it."""
        try:
            for name in _RETENTION_FILES:
                write_file(self.path / _PRIVATE / name, encode(attrs.astuple(history)))
        except StorageError as exc:  # another process may be writing the same
            if history != self.stored_history():
                logger.warning("the retention of the history stays as it was: %s", exc)

    def has_stored_history(self) -> bool:
        """Tell whether a retention was ever stored."""
        return all((self.path / _PRIVATE / name).exists() for name in _RETENTION_FILES)

    def stored_history(self) -> HistorySection:
        """Return the retention that was deployed last."""
        return covering(*(_retention_in(self.path / _PRIVATE / name) for name in _RETENTION_FILES))


def _retention_in(path: Path) -> HistorySection:
    try:
        return HistorySection(*decode_prefix(read_file(path)))
    except StorageError:  # while the file is unreadable, all history is kept
        return HistorySection(max_age_s=math.inf if os.path.lexists(path) else 0.0)


def socket_of(data_dir: Path) -> Path:
    """Return where the process that hosts a directory serves its node."""
    return data_dir.absolute() / _PRIVATE / "node"


def resolve(where: Where, *, may_be_file: bool = False) -> Directory | tuple[str, ...]:
    """Return the directory or the addresses that are meant, or raise `ConfigError`."""
    if isinstance(where, NodeConfig):
        return _configured(where)
    if isinstance(where, str):
        if is_continuous(where):
            return _in_backup(where, may_be_file)
        if is_url(where):
            return _configured(with_url(_unconfigured(NodeSection()), where))
        if ":" in where and not where.startswith(("/", "./", "../")):
            return (where,)
        where = Path(where) if may_be_file and os.path.isfile(where) else _path(where)
    if isinstance(where, os.PathLike):
        path = Path(where)
        if path.suffix.lower() == ".toml":
            return _configured(load_config(path))
        if re.match(r"[a-z+]+:/[^/]*@", str(path)):  # do not create a directory with a password
            raise ConfigError("expected a URL as a str, observed one that was made a Path")
        if is_continuous(path):
            return _in_backup(str(path.absolute()), may_be_file)
        return Directory(_unconfigured(NodeSection(data_dir=path.absolute())), False)
    if isinstance(where, Sequence) and where and all(isinstance(one, str) for one in where):
        return tuple(where)
    raise TypeError(
        f"expected a path, a URL, addresses or a NodeConfig, observed {masked(repr(where)):.80}"
    )


def _in_backup(where: str, is_readonly: bool) -> Directory:
    with closing(open_target(where)) as target:
        if not is_readonly:
            raise ConfigError(
                f"{target.name}: is a backup, expected a data directory; read it with "
                "readonly=True, restore it, or pass it as backup="
            )
        config = _unconfigured(NodeSection(data_dir=Path(target.name)))
    return Directory(config, False, read_backup=where)


def _unconfigured(node: NodeSection) -> NodeConfig:
    snapshot = SnapshotSection(min_log_bytes=_REPLAYED_BYTES)
    return NodeConfig(node, snapshot=snapshot, server=ServerSection(enabled=False))


def _path(text: str) -> Path:
    try:
        path = inputs.path(text)
    except ValueError as exc:
        raise ConfigError(str(exc)) from None
    is_clear = "/" in path or path.lower().endswith(".toml") or os.path.isdir(path)
    if not is_clear or re.match(r"(https?|grpc|tcp)//", path):
        raise ConfigError(
            f"{text!r} could be a directory or an address: expected a path such as './data', or "
            "HOST:PORT such as 127.0.0.1:9081"
        )
    return Path(path)


def _configured(config: NodeConfig) -> Directory:
    if config.server.quota_bytes:
        raise ConfigError(
            "server.quota_bytes: connect cannot limit the calls of the hosting process; remove "
            "the setting, or use 'dengine-sm run' and connect to its address"
        )
    config = with_url(config)
    node = attrs.evolve(config.node, data_dir=Path(config.node.data_dir).absolute())
    history = None if config.history == HistorySection() else config.history
    return Directory(attrs.evolve(config, node=node), True, history=history)
