"""Checks this process's deploy before it takes the node over, while the earlier code still serves.

The process reads the state as a local query does, and builds its new indexes on that copy. Its node
then starts from this work, so the other processes' commands wait only for the check of what has
changed since. A file lock lets only one process of a directory check its deploy at a time.

On the backend `file`, the copy is a second state in memory, which the node then keeps. On `sqlite`
and `lmdb`, the process reads the node's files instead. A process that cannot read the state takes
the node over first, and checks its deploy afterwards.
"""

from __future__ import annotations

import asyncio
import io
import logging
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import cast

from dengine_sm._base.concurrency.service_decimals import service_context
from dengine_sm._base.concurrency.threads import in_daemon
from dengine_sm._base.system.forks import uninherited_file
from dengine_sm._base.system.platform import lock
from dengine_sm._connect.application.errors import NotLocalError
from dengine_sm._connect.application.local_reads import LocalReader
from dengine_sm._connect.election.worker import WorkerState
from dengine_sm.application import Application, Machine
from dengine_sm.application._deploy.head_start import HeadStart
from dengine_sm.application._deploy.progress import SHOW_S, CheckProgress
from dengine_sm.application._model.decimals import run_in
from dengine_sm.application._runtime.dry_run import rounds
from dengine_sm.application._runtime.queries import ReadableState
from dengine_sm.application.failures import ConversionFailed, SchemaError
from dengine_sm.errors import ClientError, DEngineError
from dengine_sm.node import NodeBuilder
from dengine_sm.node._process_notes import CheckNote
from dengine_sm.node._state.data_directory import stored_by
from dengine_sm.plugins._loader.load import ON

_FOLLOW_S = 0.1
_SILENT_S = 5.0
_ANSWER_S = 60.0
"""How long the check waits for an answer of the primary worker, which may be a copy of all rows."""

logger = logging.getLogger("dengine_sm.connect")


class Preparation:
    """Checks the stored rows against this process's code, before the process takes the node over.

    The present primary worker keeps serving meanwhile. The class implements `DeployCheck`, and each
    takeover uses a new instance.

    From `begin` until `end`, it holds a file lock that keeps other processes from checking too.

    Args:
        machine: the class of this process.
        worker: this process's state in the election.
        local: the connection's reader, if it has one.
    """

    def __init__(
        self, machine: type[Machine], worker: WorkerState, local: LocalReader | None
    ) -> None:
        self._machine = machine
        self._worker = worker
        self._local = local
        self._path = worker.directory.socket.parent / "preparing"
        self._lock: io.FileIO | None = None
        self._reader: LocalReader | None = None
        """The reader that the check has opened for itself; None if it uses the connection's."""
        self._task: asyncio.Task[None] | None = None
        self._head_start: HeadStart | None = None
        self._progress = CheckProgress()
        self._has_ended = self._is_scanning = False
        self._refusal: Exception | None = None
        """The error that says why the code cannot be deployed, if the check has found one."""
        self.is_done = False

    @property
    def has_plugin_open(self) -> bool:
        """Whether the check's own reader may have files of a storage library open."""
        return self._reader is not None and self._reader.has_plugin_open

    def _take_turn(self) -> bool:
        """Try to take the lock that lets one process check its deploy; tell whether to go ahead.

        The result is False if another process holds the lock, and keeps touching the file. If that
        process has stopped doing so, it may be suspended, and this process goes ahead without the
        lock. It also goes ahead if the file cannot be opened.
        """
        if self._lock is None:
            with suppress(OSError):
                file = uninherited_file(self._path, "a")
                try:
                    lock(file.fileno(), is_shared=False)
                except BlockingIOError:
                    if abs(time.time() - os.fstat(file.fileno()).st_mtime) < _SILENT_S:
                        file.close()
                        return False
                self._lock = file
                self._keep_turn()

        return True

    def _keep_turn(self) -> None:
        """Touch the lock file, to show the other processes that this one is not suspended."""
        if self._lock is not None:
            with suppress(OSError):
                os.utime(self._lock.fileno())

    def is_worth_waiting_for(self) -> bool:
        """Tell whether to delay starting the node, because a process is still checking a deploy.

        The election asks this when there is no primary worker. The process that checks may be this
        one or another.
        """
        if self._task is None:
            return not self._take_turn()
        self._stop_following()
        # If the check uses the connection's reader, that reader may be waiting for a primary
        # worker, and there is none until this process starts its node. The two must not wait for
        # each other, so the start is then delayed only while the check is scanning rows.
        return not self.is_done and (self._reader is not None or self._is_scanning)

    def begin(
        self, builder: Callable[[], NodeBuilder], on_done: Callable[[Exception | None], None]
    ) -> bool:
        """Begin the check in the background, unless it has begun already.

        Return False if another process is checking its deploy, so that this process has to wait.
        """
        if self._task is None and self._take_turn():
            self._task = asyncio.create_task(self._run(builder, on_done))
        return self._task is not None

    async def _run(
        self, builder: Callable[[], NodeBuilder], on_done: Callable[[Exception | None], None]
    ) -> None:
        directory = self._worker.directory
        note = CheckNote(self._worker.directory.path)
        try:
            sample = cast("Application", builder().source().sample())
            head_start = HeadStart(self._machine, sample.state.limits)
            reader = self._choose_reader()
            check = partial(run_in, service_context(), self._check, reader, head_start)
            work = in_daemon(check, "dengine-sm-deploy")
            try:
                while not (await asyncio.wait([work], timeout=SHOW_S))[0]:
                    note.show(self._progress.latest)
                    self._keep_turn()
            finally:
                work.cancel()

            work.result()
        # Without this check, the node checks the deploy when it starts. If the error persists, the
        # node reports it then.
        except Exception as exc:
            if self._head_start is None:
                is_usual = isinstance(exc, NotLocalError | ClientError)
                text = "%s: the deploy is checked only after the failover: %r"
                logger.log(logging.INFO if is_usual else logging.WARNING, text, directory.path, exc)
        finally:
            note.clear()

        self.is_done = True
        self._reader = None
        on_done(self._refusal)

    def _choose_reader(self) -> LocalReader:
        """Return the connection's reader if that reads the node's files, or else a new reader."""
        worker = self._worker
        if self._local is not None and self._local.shared is not None:
            return self._local

        # A state that a storage plugin keeps on disk must not be copied into memory. So only for
        # other states is the reader forced to load a read cache.
        self._reader = LocalReader(
            self._machine,
            worker.directory,
            worker,
            is_forced=ON not in stored_by(worker.directory.path),
            may_share=True,
            timeout_s=_ANSWER_S,
            max_staleness_s=0,
        )
        return self._reader

    def _check(self, reader: LocalReader, head_start: HeadStart) -> None:
        def check(copy: ReadableState) -> None:
            if self._has_ended:
                return
            following.start()
            try:
                head_start.check(copy, self._worker.membership.declarations(), self._report)
                self._head_start = head_start
            except (SchemaError, ConversionFailed) as exc:
                self._refusal = exc
            finally:
                self._is_scanning = False

        following = _Following(reader)
        is_own = reader is not self._local
        try:
            for _ in rounds():
                reader.run(check, since_s=time.monotonic())
                if self._refusal is not None or self._has_ended:
                    return
        finally:
            self._stop_following()
            following.stop()
            if is_own:
                reader.close()

    def _report(self, field: str, checked: int, rows: int) -> None:
        if self._has_ended:
            raise asyncio.CancelledError
        self._is_scanning = True
        self._progress(field, checked, rows)

    def _stop_following(self) -> None:
        """Stop fetching changes from the primary worker, so that the deploy's check can end.

        This affects only a reader that the check has opened for itself, not the connection's.
        """
        if self._reader is not None:
            self._reader.stop_waiting()

    def head_start(self) -> HeadStart | None:
        """Return the work of the deploy's check, from which this process's node can start.

        The result is None if the check has failed, or if the data directory was replaced since.
        """
        with suppress(OSError):
            if self._lock and os.path.samestat(os.fstat(self._lock.fileno()), self._path.stat()):
                return None if self._refusal else self._head_start
        return None

    def end(self) -> None:
        """Abandon the check, or free its result, and let another process check its deploy."""
        self._has_ended = True
        self._head_start = None
        self._stop_following()
        if self._task is not None:
            self._task.cancel()
        if self._lock is not None:
            self._lock.close()


class _Following:
    """A thread that keeps a reader's copy of the state up to date during a long check of a deploy.

    The primary worker keeps only its latest entries, so a copy that lags too far must be reloaded.
    """

    def __init__(self, reader: LocalReader) -> None:
        self._reader = reader
        self._is_stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="dengine-sm-follow", daemon=True)

    def start(self) -> None:
        if self._thread.ident is None:
            self._thread.start()

    def _run(self) -> None:
        while not self._is_stopped.wait(_FOLLOW_S):
            # An error can be ignored here, because the check uses the same reader, and runs into
            # the same problem when it next reads the state.
            with suppress(DEngineError, NotLocalError):
                self._reader.run(lambda copy: copy.view().close(), since_s=time.monotonic())

    def stop(self) -> None:
        """Stop the thread and wait for it, so that the copy of the state no longer changes."""
        self._is_stopped.set()
        if self._thread.ident is not None:
            self._thread.join()
