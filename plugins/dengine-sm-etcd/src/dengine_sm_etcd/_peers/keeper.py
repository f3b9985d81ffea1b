"""The keeper's process: its locks, its logs, and when it stops.

`dengine-sm peers member` runs the keeper in the foreground. Otherwise an application runs this
module as a program. The program reports wrong settings, and then goes into the background, so that
the keeper belongs to no worker.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import os
import signal
import sys
import time
from logging.handlers import RotatingFileHandler
from pathlib import Path

from dengine_sm.errors import ConfigError, DEngineError, StorageError
from dengine_sm.files import storage_errors
from dengine_sm_etcd._peers import program
from dengine_sm_etcd._peers.directory import is_open_as, lock
from dengine_sm_etcd._peers.health import logger
from dengine_sm_etcd._peers.host import on_this_host, where_listening, writable_directory
from dengine_sm_etcd._peers.listener import Listener
from dengine_sm_etcd._peers.member import OwnMember
from dengine_sm_etcd._peers.options import PeersLogOptions
from dengine_sm_etcd._peers.secret import warning_on_mode

LINGER_S = 10.0
"""How long a keeper that an application has started stays after the last worker has ended.

At SIGTERM, such a keeper also waits at most this long for the workers to end.
"""
_LOCK_S = 1.0
"""How long to wait for a lock, because other processes take it for a moment to test it."""
_TAKEOVER_S = 30.0
_TICK_S = 0.5
_LOG_BYTES = 4 << 20
_LOG_FORMAT = "%(asctime)s %(levelname)s %(message)s"


class _Keeper:
    """Runs a host's member, and tells the other hosts about its state.

    Args:
        options: the options of the log.
        digest: a hash of the settings of the workers that have started this keeper; None if
            `dengine-sm peers member` runs it.
    """

    def __init__(self, options: PeersLogOptions, digest: str | None) -> None:
        self.directory = writable_directory(options)
        self._options = on_this_host(options)
        self._digest = digest
        self._member = OwnMember(self._options, self.directory)

    def open(self, wait_s: float) -> bool:
        """Lock the directory and take the ports; return False if another keeper has the lock."""
        descriptor = lock(self.directory.path, wait_s)
        if descriptor is None:
            return False
        self._lock = descriptor

        self._listener = Listener(self._options, self._member)
        self._member.open(descriptor)
        return True

    def run(self, handler: logging.Handler) -> None:
        """Run until it is time to stop, and log to `handler`."""
        os.umask(0o077)
        logging.raiseExceptions = False  # a full disk must not flood standard error
        handler.setFormatter(logging.Formatter(_LOG_FORMAT))
        _log_to(logger, handler)
        _log_to(program.output, _rotating(self.directory.path / "etcd.log"))

        logger.info("%s: %s", self._options.me, where_listening(self._options, self._member.ip))
        if warning := warning_on_mode(self._options.secret_file):
            logger.warning("%s", warning)

        self._member.read_counts()
        asyncio.run(self._run())
        logger.info("%s: its keeper has stopped", self._options.me)

    async def _run(self) -> None:
        signalled = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if number == signal.SIGTERM or signal.getsignal(number) != signal.SIG_IGN:
                asyncio.get_running_loop().add_signal_handler(number, signalled.set)

        greeter = asyncio.create_task(self._listener.serve())
        tasks = [*map(asyncio.create_task, (self._member.run(), self._until_stop(signalled)))]
        done, _ = await asyncio.wait([greeter, *tasks], return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

        # Stop answering the other hosts only now. `peers remove` relies on this keeper to say that
        # the member runs, for as long as it does.
        greeter.cancel()
        await asyncio.wait([greeter])
        done.pop().result()

    async def _until_stop(self, signalled: asyncio.Event) -> None:
        """Return when the keeper should stop; raise if its directory was emptied or replaced.

        Every keeper stops after a signal. A keeper that an application has started also stops when
        no worker wants its settings any more, or when `peers member` takes over.
        """
        directory = self.directory
        used_s = time.monotonic()
        signalled_s = math.inf
        while True:
            await asyncio.sleep(_TICK_S)
            if not (directory.record.exists() and is_open_as(directory.path, self._lock)):
                text = f"{directory.path} was emptied or replaced; start the keeper again"
                raise StorageError(text, path=directory.path)

            now_s = time.monotonic()
            wanted = directory.wanted_digests() if self._digest else set()
            if signalled.is_set():
                # A supervisor may signal the workers too, and they need the log to stop cleanly.
                signalled_s = min(signalled_s, now_s)
                if not wanted or now_s >= signalled_s + LINGER_S:
                    return

            if self._digest is None:
                continue
            if self._digest in wanted:
                used_s = now_s
            elif wanted:  # the remaining workers start a keeper with their settings
                return
            if now_s >= used_s + LINGER_S or directory.supervised.exists():
                return


def _rotating(path: Path) -> logging.Handler:
    return RotatingFileHandler(path, "a", _LOG_BYTES, backupCount=1, encoding="utf-8", delay=True)


def _log_to(source: logging.Logger, handler: logging.Handler) -> None:
    source.addHandler(handler)
    source.setLevel(logging.INFO)
    source.propagate = False


def run_supervised(options: PeersLogOptions) -> None:
    """Run the keeper in the foreground, in place of one that an application has started."""
    keeper = _Keeper(options, None)
    directory = keeper.directory
    with storage_errors(directory.path, "lock"):
        was_supervised = directory.supervised.exists()
        has_lock = lock(directory.supervised, _LOCK_S, creates=True) is not None
        try:
            if not (has_lock and keeper.open(_TAKEOVER_S)):
                raise ConfigError(f"a keeper already runs in {directory.path}")
        except BaseException:
            if has_lock and not was_supervised:  # applications have to go on starting the keeper
                directory.supervised.unlink()
            raise

    keeper.run(logging.StreamHandler())


def _run_for_workers(options: PeersLogOptions, digest: str) -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, [])  # the application's thread may block signals
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    try:
        keeper = _Keeper(options, digest)
        if not keeper.open(_LOCK_S):
            return
    except ConfigError as exc:
        sys.stderr.write(str(exc))
        sys.exit(os.EX_CONFIG)
    except (DEngineError, OSError) as exc:
        sys.exit(str(exc))

    if os.fork():
        os._exit(0)
    os.chdir("/")
    os.dup2(sys.stdout.fileno(), sys.stderr.fileno())  # the application waits until stderr closes
    try:
        keeper.run(_rotating(keeper.directory.path / "keeper.log"))
    except Exception:
        logger.exception("the keeper has failed")


if __name__ == "__main__":
    _run_for_workers(PeersLogOptions(**json.loads(sys.argv[1])), sys.argv[2])
