"""The commit log `etcd` of dengine_sm: an etcd cluster replicates any machine with Raft."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path

import attrs
from attrs.validators import ge, gt, le

from dengine_sm.log.contract import CommitLog
from dengine_sm.plugins import LocalServers, LogBackend, hookimpl
from dengine_sm_etcd._url import url_options

__all__ = ["EtcdLogOptions"]

_ENDPOINT = re.compile(r"(https?://)?([\w.-]+|\[[0-9a-fA-F:.]+\]):(?P<port>[0-9]{1,5})/?")


def _endpoints(given: Iterable[str] | str) -> tuple[str, ...]:
    """Split text at commas, as `etcdctl --endpoints` does; schemes and hosts ignore letter case."""
    listed = given.split(",") if isinstance(given, str) else given
    return tuple(endpoint.strip().lower() for endpoint in listed if endpoint.strip())


def _file(given: str | os.PathLike[str] | None) -> Path | None:
    return Path(given) if given else None


@attrs.frozen(kw_only=True)
class EtcdLogOptions:
    """`[log.options]` of the log `etcd`."""

    endpoints: tuple[str, ...] = attrs.field(
        default=("127.0.0.1:2379",), converter=_endpoints, metadata={"parse": _endpoints}
    )
    """Client addresses of the members: `HOST:PORT`, or with `http://` or `https://`."""
    prefix: str = "/dengine-sm/"
    """All keys of this log begin with it; at most 256 characters, and no `@`."""
    user: str = ""
    """The etcd user, who needs the right to read and write the keys under the prefix."""
    password: str = attrs.field(default="", repr=False)
    """The password of `user`."""
    tls_ca: Path | None = attrs.field(default=None, converter=_file)
    """CA bundle for verifying the members; without it, `https://` uses that of the system."""
    tls_cert: Path | None = attrs.field(default=None, converter=_file)
    """Client certificate."""
    tls_key: Path | None = attrs.field(default=None, converter=_file)
    """The key of the client certificate, unless the certificate's file has it."""
    max_request_bytes: int = attrs.field(default=1536 << 10, validator=[ge(64 << 10), le(16 << 20)])
    """The members' `--max-request-bytes`, which limits the size of a command."""
    quota_bytes: int = attrs.field(default=2 << 30, validator=ge(16 << 20))
    """This log's share of `--quota-backend-bytes`; a snapshot is due after a twelfth of it."""
    compact: bool = False
    """Compact the history of the whole etcd cluster, also that of other programs."""
    timeout_s: float = attrs.field(default=30.0, validator=gt(0))
    """Seconds of trying until the servers count as silent."""

    def __attrs_post_init__(self) -> None:
        if not self.endpoints:
            raise ValueError("endpoints is empty, expected at least one HOST:PORT")

        for number, endpoint in enumerate(self.endpoints, 1):
            match = _ENDPOINT.fullmatch(endpoint)
            if not (match and 0 < int(match["port"]) < 1 << 16):
                raise ValueError(  # without the value, which may have a password
                    f"endpoint {number} is not HOST:PORT, http://HOST:PORT or https://HOST:PORT; "
                    "credentials belong in user and password"
                )

        if self.uses_tls and any(url.startswith("http://") for url in self.endpoints):
            raise ValueError("an endpoint has http://, but https:// or a tls option asks for TLS")
        if not 0 < len(self.prefix) <= 256 or "@" in self.prefix:
            raise ValueError(f"prefix is {self.prefix!r}, expected 1 to 256 characters and no '@'")
        if bool(self.user) != bool(self.password):
            raise ValueError("expected both user and password, or neither")
        if self.tls_key and not self.tls_cert:
            raise ValueError("tls_key needs tls_cert")

    @property
    def uses_tls(self) -> bool:
        """Whether connections are encrypted."""
        has_scheme = any(url.startswith("https://") for url in self.endpoints)
        return bool(has_scheme or self.tls_ca or self.tls_cert)


def _create_log(directory: Path, options: EtcdLogOptions) -> CommitLog:
    from dengine_sm.log.shared import SharedLog
    from dengine_sm_etcd._store import EtcdStore

    return SharedLog(directory, EtcdStore(options), timeout_s=options.timeout_s)


def _create_servers(directory: Path, port: int) -> LocalServers:
    from dengine_sm_etcd._local import LocalCluster

    return LocalCluster(directory, port)


@hookimpl
def dengine_sm_commit_logs() -> list[LogBackend]:
    """Register the log `etcd`."""
    summary = "in an etcd cluster, replicated by Raft"
    return [
        LogBackend(
            "etcd",
            _create_log,
            EtcdLogOptions,
            summary,
            _create_servers,
            schemes=("etcd", "etcds"),
            url_options=url_options,
            purge_warning="A purge compacts the whole etcd cluster, which also ends the history of "
            "all other programs there.",
        )
    ]
