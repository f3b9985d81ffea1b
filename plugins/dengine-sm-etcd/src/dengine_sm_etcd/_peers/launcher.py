"""Keeps a keeper running for as long as this process lives.

The keeper lives as long as the process and not as long as a `PeersStore`, because stores open and
close too often.

The process locks a file that is named after a hash of its settings. A keeper stops when no process
locks the file of its settings any more. So a restart of the application also brings a keeper with
a new list of hosts, a new secret or a new release of etcd.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import subprocess
import sys
import threading
import time
from pathlib import Path

from dengine_sm import __version__
from dengine_sm._bundled.logs import claim
from dengine_sm.errors import ConfigError, CorruptionError, DEngineError, StorageError
from dengine_sm_etcd._peers.directory import Directory, Record, is_locked, is_open_as, lock
from dengine_sm_etcd._peers.host import checked_record, directory_of, on_this_host
from dengine_sm_etcd._peers.options import PeersLogOptions
from dengine_sm_etcd._peers.program import program_at, program_path
from dengine_sm_etcd._peers.secret import Secret

_KEEPER = "dengine_sm_etcd._peers.keeper"
_LOOK_S = 0.5
_AFTER_FAILURE_S = 5.0
_LOCK_S = 5.0
_OVERLAP_S = 30.0
"""For how long workers with other settings cause no warning, as during a deploy."""

_LAUNCHERS: dict[tuple[int, str], _Launcher] = {}
"""The launchers by process id and settings.

A forked child needs a launcher of its own, because it does not inherit its parent's thread.
"""

logger = logging.getLogger("dengine_sm.log")


def keep_member(options: PeersLogOptions, secret: Secret) -> PeersLogOptions:
    """Check `data`, start the keeper if this process may, and return the options with `me` set."""
    directory = directory_of(options)
    options = on_this_host(options)
    if not directory.is_owned():
        return options

    try:
        record = checked_record(directory, options.me, secret)
    except CorruptionError as exc:
        logger.warning("this host is only a client, because %s", exc)
        return options

    if not directory.supervised.exists():
        settings = _settings(options)
        launcher = _LAUNCHERS.setdefault((os.getpid(), settings), _Launcher(directory, settings))
        launcher.start(secret, record)
    return options


def why_not_started(options: PeersLogOptions) -> str:
    """Return why this process starts no keeper although its URL has `data`; otherwise empty.

    This names two causes: the directory belongs to another user, or `peers member` has run in it.
    """
    if options.data is None:
        return ""
    directory = Directory(options.data)
    if not directory.is_owned():
        return f"only the owner of {directory.path} starts one"
    if directory.supervised.exists():
        return (
            f"start 'dengine-sm peers member URL' again, or delete {directory.supervised} and "
            "restart the application, which then starts the keeper"
        )
    return ""


def _settings(options: PeersLogOptions) -> str:
    """Return the options that concern the keeper as JSON; the logs of a cluster share them."""
    assert options.secret_file is not None  # the options require it
    settings = {
        "hosts": options.hosts,
        "secret_file": str(options.secret_file.absolute()),
        "data": str(options.data),
        "me": options.me,
        "bind": options.bind,
        "quota_bytes": options.quota_bytes,
    }
    return json.dumps(settings)


class _Launcher:
    """Starts the keeper of one directory whenever none runs."""

    def __init__(self, directory: Directory, settings: str) -> None:
        self._directory = directory
        self._settings = settings
        self._starting = threading.Lock()
        self._is_watching = False
        self._descriptor: int | None = None
        self._failure = ""

    def start(self, secret: Secret, record: Record | None) -> None:
        """Try to start a keeper if none runs, and start a thread that goes on doing so.

        Wrong settings raise `ConfigError` at this first attempt.
        """
        with self._starting:
            if self._is_watching:
                return

            # Check etcd before locking the file of these settings. That lock makes a keeper of an
            # earlier process stop, which it must not do for a keeper that cannot start.
            program = program_at(program_path())
            if record is not None and self._directory.has_wal():
                program.require_for(self._directory.path, record.etcd_minor)

            identity = [self._settings, secret.authorities, __version__, program.version]
            self._digest = hashlib.sha256(json.dumps(identity).encode()).hexdigest()[:16]
            try:
                self._ensure_keeper()
            except ConfigError:
                self._leave()
                raise
            except (DEngineError, OSError) as exc:  # with a full disk, the host can be a client
                self._warn(exc)

            watcher = threading.Thread(target=self._watch, name="dengine_sm keeper", daemon=True)
            claim(watcher)
            watcher.start()
            self._is_watching = True

    def _watch(self) -> None:
        compare_s: float | None = time.monotonic() + _OVERLAP_S
        while True:
            time.sleep(_AFTER_FAILURE_S if self._failure else _LOOK_S)
            try:
                if self._directory.supervised.exists() or not self._directory.is_owned():
                    self._leave()
                    continue
                self._ensure_keeper()
                self._failure = ""
                if compare_s is not None and time.monotonic() > compare_s:
                    compare_s = None
                    self._warn_of_other_settings()
            except (DEngineError, OSError) as exc:
                self._warn(exc)

    def _warn(self, failure: Exception) -> None:
        if str(failure) != self._failure:
            logger.warning("cannot start the keeper of %s: %s", self._directory.path, failure)
        self._failure = str(failure)

    def _warn_of_other_settings(self) -> None:
        if self._directory.wanted_digests() - {self._digest}:
            logger.warning(
                "another process uses %s with another list, secret, quota_bytes or release. The "
                "keeper keeps its settings until all processes that have them have ended",
                self._directory.path,
            )

    def _leave(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def _ensure_keeper(self) -> None:
        path = self._directory.workers_file(self._digest)
        if self._descriptor is None or not is_open_as(path, self._descriptor):
            self._leave()
            self._descriptor = lock(path, _LOCK_S, is_shared=True, creates=True)

        if not is_locked(self._directory.path):
            self._start_keeper()

    def _start_keeper(self) -> None:
        result = subprocess.run(  # noqa: S603 - our own module
            [_interpreter(), "-P", "-m", _KEEPER, self._settings, self._digest],
            # The application may have added the folder of its packages to its own path.
            env=os.environ | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
        if result.returncode:
            text = (
                result.stderr.decode(errors="replace").strip() or f"exit code {result.returncode}"
            )
            raise ConfigError(text) if result.returncode == os.EX_CONFIG else StorageError(text)


def _interpreter() -> str:
    """Return the path of Python. In a bundle or uWSGI, `sys.executable` is the application."""
    if getattr(sys, "frozen", False) or "python" not in Path(sys.executable or "").name:
        raise ConfigError(
            "this program has no Python interpreter to start a keeper with; run 'dengine-sm peers "
            "member URL' beside it"
        )
    return sys.executable
