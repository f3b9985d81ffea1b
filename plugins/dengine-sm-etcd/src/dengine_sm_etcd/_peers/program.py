"""Finds the program etcd, and runs it. Only this module knows its flags and its output."""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import os
import re
import shutil
import signal
import subprocess
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import attrs

from dengine_sm.errors import ConfigError
from dengine_sm.plugin_support import signal_at_parent_death
from dengine_sm_etcd._peers.addresses import Port, url_of
from dengine_sm_etcd._peers.secret import PemFiles

_OLDEST = 3, 4, 23
_CORRUPTING = {(3, 5, 0), (3, 5, 1), (3, 5, 2)}
_UPGRADES_FROM = {5: 26, 6: 11}
"""By minor release, the oldest patch from which etcd supports an upgrade to the next one."""
_SEPARATES_HTTP_FROM = {4: 25, 5: 8}
"""By minor release, the first patch that has the flag `--listen-client-http-urls`."""
_LIMITS_CATCHUP_FROM = 3, 5, 14
_PACES_COMPACTION_FROM = 3, 5, 16
_INSTALL = "put a supported release from https://etcd.io on PATH"
_VERSION_S = 30.0
_STOP_S = 2.0
_LONGEST_CAUSE = 300
_REMOVED = "permanently removed"
_ROLLED_BACK = "Was the raft log corrupted, truncated, or lost?"
_OF_THE_HOST = re.compile(
    "quota exceeded|too many open files|allocate memory|out of memory|bind: "
    "|permission denied|read-only file system"
)

output = logging.getLogger("dengine_sm_etcd.member")
"""Gets each line that etcd prints, at the level INFO."""


class Program(NamedTuple):
    """An installed etcd."""

    path: str
    version: tuple[int, int, int]

    @property
    def minor(self) -> int:
        """The second number of the version."""
        return self.version[1]

    def require_for(self, data: Path, minor: int | None) -> None:
        """Raise `ConfigError` if this etcd is more than one minor release from a directory's.

        Args:
            data: the directory, for the message.
            minor: the minor release that has last used the directory; None if that is unknown.
        """
        if minor is not None and abs(self.minor - minor) > 1:
            raise ConfigError(
                f"{data} was last used with etcd 3.{minor}, but {self.path} is 3.{self.minor}. No "
                f"minor release can be skipped: install 3.{minor} again, or 3.{minor + 1}"
            )


def before_upgrade(minor: int) -> str:
    """Return what has to be done before the upgrade from a minor release to the next one."""
    oldest = f" (at least 3.{minor}.{_UPGRADES_FROM[minor]})" if minor in _UPGRADES_FROM else ""
    return f"run the newest patch of etcd 3.{minor}{oldest} on all hosts first"


def program_path() -> str:
    """Return the path of etcd, or raise `ConfigError`."""
    if path := shutil.which("etcd"):
        return os.path.abspath(path)
    raise ConfigError(f"the log peers needs the program etcd on each host: {_INSTALL}")


def program_at(path: str) -> Program:
    """Ask the etcd at `path` for its version; raise `ConfigError` unless it is safe to use."""
    try:
        printed = subprocess.run(  # noqa: S603 - the user's etcd
            [path, "--version"],
            env=_environment(),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=_VERSION_S,
        ).stdout.decode(errors="replace")
    except OSError as exc:
        printed = str(exc)
    except subprocess.TimeoutExpired:
        printed = "no answer"

    match = re.search(r"etcd Version: (3\.(\d+)\.(\d+))", printed)
    if not match:
        raise ConfigError(f"{path} does not run as etcd 3 ({printed.strip()!r:.200}); {_INSTALL}")

    version = 3, int(match[2]), int(match[3])
    if version in _CORRUPTING:
        raise ConfigError(f"{path} is etcd {match[1]}, which can corrupt data; {_INSTALL}")
    if version < _OLDEST:
        raise ConfigError(f"{path} is etcd {match[1]}, expected 3.4.23 or newer; {_INSTALL}")
    return Program(path, version)


def _environment() -> dict[str, str]:
    """Return the environment for etcd, without the `ETCD_` variables, which are for other servers.

    The proxy variables are left out too, because etcd would use them for Raft.
    """
    return {
        name: value
        for name, value in os.environ.items()
        if not (name.startswith("ETCD_") or name.lower().endswith("_proxy"))
    }


@attrs.frozen(kw_only=True)
class Launch:
    """How to run one process of etcd."""

    program: Program
    host: str
    data: Path
    client_url: str
    raft_url: str
    """The member listens on this URL for Raft, and on `client_url` for clients."""
    quota_bytes: int
    origin: Sequence[str]
    """The flags that tell etcd its cluster, from `founding`, `joining`, `resuming` or `alone`."""


def founding(founders: Mapping[str, str]) -> list[str]:
    """Return the flags that create the WAL of one of a new cluster's first members.

    `founders` maps each of their hosts to the random id of its disk. The cluster's token is a hash
    of those hosts and ids.
    """
    listed = ",".join(f"{host}={founders[host]}" for host in sorted(founders))
    token = hashlib.sha256(listed.encode()).hexdigest()
    return [
        _cluster_of(founders),
        "--initial-cluster-state=new",
        f"--initial-cluster-token={token}",
    ]


def joining(hosts: Iterable[str]) -> list[str]:
    """Return the flags of a learner that the cluster has just accepted."""
    return [_cluster_of(hosts), "--initial-cluster-state=existing"]


def resuming(host: str) -> list[str]:
    """Return the flags that restart a member from its WAL.

    If the WAL has just vanished, these flags make etcd fail instead of beginning a new cluster.
    """
    return joining([host])


def alone(host: str) -> list[str]:
    """Return the flags that turn a copy of a member into a cluster of one."""
    return [*resuming(host), "--force-new-cluster"]


def _cluster_of(hosts: Iterable[str]) -> str:
    return "--initial-cluster=" + ",".join(f"{host}={url_of(host, Port.RAFT)}" for host in hosts)


def _command(launch: Launch, files: PemFiles) -> list[str]:
    flags = {
        "name": launch.host,
        "data-dir": launch.data,
        "listen-client-urls": launch.client_url,
        "listen-peer-urls": launch.raft_url,
        "advertise-client-urls": url_of(launch.host, Port.CLIENT),
        "initial-advertise-peer-urls": url_of(launch.host, Port.RAFT),
        "quota-backend-bytes": launch.quota_bytes,
        "enable-grpc-gateway": "false",
        "pre-vote": "true",
        # This check admits no learner while any member is down, so five hosts with two lost disks
        # could never recover. `Cluster.remove` protects the majority instead.
        "strict-reconfig-check": "false",
        # etcd keeps the entries since its last snapshot in memory, and each may have a megabyte.
        "snapshot-count": 1000,
        "max-wals": 1,
        "logger": "zap",
        "log-level": "warn",
    }
    for side in ("", "peer-"):
        flags[f"{side}cert-file"] = files.own
        flags[f"{side}key-file"] = files.own
        flags[f"{side}trusted-ca-file"] = files.authorities
        flags[f"{side}client-cert-auth"] = "true"

    _, minor, patch = launch.program.version
    stage = "experimental-" if minor < 6 else ""
    # A member's connections may come from another address than its listed one, as behind NAT.
    flags[f"{stage}peer-skip-client-san-verification"] = "true"
    if launch.program.version >= _LIMITS_CATCHUP_FROM:
        flags[f"{stage}snapshot-catchup-entries"] = 1000

    # From 3.5 on, a compaction reads and hashes every value, and no write proceeds during one of
    # its steps. With the usual 1,000 keys, a step takes seconds if they hold snapshot chunks that
    # are not in memory. So use shorter steps. Those need shorter pauses between them, or the
    # compactions would fall behind a log with many small records.
    if launch.program.version >= _PACES_COMPACTION_FROM:
        flags[f"{stage}compaction-batch-limit"] = 32
        flags[f"{stage}compaction-sleep-interval"] = "3ms"
    elif minor == 5:
        flags[f"{stage}compaction-batch-limit"] = 100

    # Only on a port without HTTP does etcd use gRPC's own server, which needs less CPU time. A
    # member that listens on port 0 has no callers, and etcd would refuse two equal URLs.
    if patch >= _SEPARATES_HTTP_FROM.get(minor, 0) and not launch.client_url.endswith(":0"):
        flags["listen-client-http-urls"] = "https://127.0.0.1:0"

    arguments = [f"--{name}={value}" for name, value in flags.items()]
    return [launch.program.path, *arguments, *launch.origin]


class Etcd:
    """A process of etcd, whose output is read to learn why it has ended."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self.pid = process.pid
        self._fatal = ""
        self._last = ""
        self._is_disk_full = False
        self.is_removed = False
        """Whether the cluster has refused this member because it was removed."""
        self.is_rolled_back = False
        """Whether the member lacks entries that it has acknowledged."""
        self.ended = asyncio.create_task(self._follow())
        """A task that ends with the process; its result is the exit code, negative for a signal."""

    @property
    def cause(self) -> str:
        """The message with which the process has ended."""
        if self._is_disk_full:  # the last line may name only the torn record that it cannot repair
            return "its disk is full: no space left on device"
        return " ".join((self._fatal or self._last).split())[:_LONGEST_CAUSE] or "no message"

    @property
    def blames_host(self) -> bool:
        """Whether the cause is outside the member's files, such as a full disk or a busy port."""
        return self._is_disk_full or bool(_OF_THE_HOST.search(self._fatal or self._last))

    async def _follow(self) -> int:
        assert self._process.stdout is not None
        while not self._process.stdout.at_eof():
            with suppress(ValueError):  # the reader has dropped an overlong line
                if line := (await self._process.stdout.readline()).rstrip():
                    self._note(line.decode(errors="replace"))
        return await self._process.wait()

    def _note(self, line: str) -> None:
        output.info("%s", line)
        self._is_disk_full |= "no space left" in line
        self.is_removed |= _REMOVED in line
        self.is_rolled_back |= _ROLLED_BACK in line

        self._last = line
        is_fatal = line.startswith(("panic:", "fatal error:", "flag provided"))
        with suppress(ValueError, KeyError, TypeError):
            entry = json.loads(line)
            is_fatal = entry["level"] in ("fatal", "panic")
            self._last = str(entry.get("error") or entry["msg"])
        if is_fatal and not self._fatal:
            self._fatal = self._last

    async def terminate(self) -> None:
        """Send SIGTERM, and wait only briefly; etcd would wait long for its clients' watches."""
        with suppress(ProcessLookupError):
            self._process.terminate()
        await asyncio.wait([self.ended], timeout=_STOP_S)


@asynccontextmanager
async def running(launch: Launch, files: PemFiles, *locks: int) -> AsyncIterator[Etcd]:
    """Run etcd, and kill it when the block or this thread ends.

    The process inherits the descriptors in `locks`, and so holds those locks while it runs.
    """
    process = await asyncio.create_subprocess_exec(
        *_command(launch, files),
        env=_environment(),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        pass_fds=[*files, *locks],
        umask=0o077,
        preexec_fn=_bound_to(os.getpid()),
        start_new_session=True,
    )
    etcd = Etcd(process)
    try:
        yield etcd
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await asyncio.wait([etcd.ended])


def _bound_to(parent: int) -> Callable[[], None]:
    """Return a `preexec_fn` that ends a child with its parent, even if the parent has just died."""
    ask_for_signal = signal_at_parent_death(signal.SIGKILL)

    def bind() -> None:
        ask_for_signal()
        if os.getppid() != parent:
            os._exit(1)

    return bind
