"""Runs calls, timers and maintenance on an overlay: all user code that changes the state."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from threading import get_ident
from typing import Any, TypeAlias

from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm.application._containers import layout
from dengine_sm.application._containers.containers import Changes, StateDict, collect
from dengine_sm.application._containers.layout import (
    CONVERTING,
    GARBAGE,
    NEXT_DUE,
    OLD_CALLS,
    SCHEMA,
    SESSION_COUNT,
    SESSIONS,
    USERS,
)
from dengine_sm.application._containers.table import IndexNotReady
from dengine_sm.application._model import migration, periodic, schema, wall_clock
from dengine_sm.application._model.binding import Binding
from dengine_sm.application._model.decimals import run_in
from dengine_sm.application._model.definition import MachineClass
from dengine_sm.application._model.migration import Target
from dengine_sm.application._model.operations import Operation
from dengine_sm.application._model.scope import OwnRows, Scope, first_rows
from dengine_sm.application._model.tasks import TASK_REPORT, Tasks
from dengine_sm.application._model.timers import ArgumentReader, Backlog, Scheduled
from dengine_sm.application._runtime import calls, purge
from dengine_sm.application._runtime.calls import Call
from dengine_sm.application._runtime.commit_metadata import Run
from dengine_sm.application._runtime.idempotency import IdempotencyKeys
from dengine_sm.application._runtime.watchdog import Watchdog
from dengine_sm.application._tasks import admin
from dengine_sm.application._types.values import NewerDataError, NotInForceError
from dengine_sm.application.failures import ConversionFailed, answer_of, refusal
from dengine_sm.kv._commands import (
    NO_USERS,
    OpenSession,
    SetUsers,
    decode_command,
    encode_command,
    follows,
)
from dengine_sm.kv._results import SEQUENCE_PASSED, SESSION_UNKNOWN
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._rows import Rows

Answer: TypeAlias = tuple[bool, Any]
"""Whether a command succeeded, and its encoded result or error; for a local call, its result."""

SESSION_MS = 3_600_000
_OPEN_SESSION = encode_command(OpenSession())
_REPORT_S = 60.0
_BATCH_S = 0.02
_BATCH_ROWS = 10_000
_MAINTENANCE_ITEMS = 250
"""Converting them takes a few milliseconds."""
_RETRY_MS, _LONGEST_RETRY_MS = 1000, 60_000

logger = logging.getLogger("dengine_sm.application")


class Evaluation:
    """Evaluates one batch after another, each after `rows.reset` and `set_times`.

    Args:
        newest: the newest class of this program.
        bind: returns the binding for the schema in some rows.
        watchdog: is told what runs.
    """

    def __init__(
        self, newest: MachineClass, bind: Callable[[Rows], Binding], watchdog: Watchdog
    ) -> None:
        self.newest, self._bind, self._watchdog = newest, bind, watchdog
        self.rows = Overlay(OwnRows())
        self.sessions = StateDict[int, list[Any]](self.rows, SESSIONS)
        """By last use: its time, the sequence, whether the command succeeded, and its answer."""
        self.keys = IdempotencyKeys(self.rows, newest)
        self.note_timer: Callable[[int], None] = lambda number: None
        """Told the number of a timer before it runs, and 0 after."""
        self.may_run_timers = True
        self.backlog: Backlog | None = None
        """Set if the batch has ended while a request waits for these timers."""
        self.resumed: Backlog | None = None
        """For the next batch: the `backlog` of the one before, if that was committed."""
        self._reported_s = -math.inf
        self.conversion_error = ""
        """Why converting has paused, until the node starts again or the schema changes."""
        self.needs_deploy = False
        """Whether a command or timer of this batch has needed an edit that is not in force."""
        self._postponed: set[str] = set()
        self.scope: Scope
        self._schema: bytes | None = None
        self._readers: dict[bytes, ArgumentReader | None] = {}
        self._swept_ms = 0

    def set_times(self, time_ms: int, elapsed_ms: int) -> None:
        """Set the times for what follows; raise `SchemaError` if the class cannot read the rows."""
        self.time_ms, self.elapsed_ms, self.needs_deploy = time_ms, elapsed_ms, False
        self.backlog = None
        self.runs: list[Run] = []
        self._without_due: bytes | None = None
        """The row `NEXT_DUE` as it was when no timer was due."""
        self.follow_schema()

    def follow_schema(self) -> None:
        """Use the class and the schema that are in force, if there is one."""
        if (row := self.rows.get(SCHEMA)) is not None:
            if row != self._schema:
                self.scope, self._schema = Scope(self._bind(self.rows), self.rows), row
                self._readers, self.conversion_error = {}, ""
            self.scope.set_times(self.time_ms, self.elapsed_ms)

    def stay_behind(self, log_ms: int) -> None:
        """Note that the time of the log is ahead; report it if the clock has just jumped back."""
        if back_ms := wall_clock.record(self.rows, log_ms, self.time_ms, self.elapsed_ms):
            periodic.set_back(self.rows, self.time_ms)
            if time.monotonic() > self._reported_s + _REPORT_S:
                self._reported_s = time.monotonic()
                logger.warning(
                    "the wall clock is %s behind the time of an earlier entry: it was set back, or "
                    "the clocks of the nodes differ. self.now and timers follow the wall clock",
                    timedelta(seconds=round(back_ms / 1000)),
                )

    def adopt_schedules(self) -> None:
        """Put the periodic commands of this program in force."""
        periodic.adopt(self.rows, self.scope.binding.cls, self.time_ms)

    def create(self, version: int) -> None:
        """Begin the state with a version, unless it has begun."""
        if self.rows.get(SCHEMA) is None:
            self.rows.update(first_rows(schema.version_of(self.newest, version)))
            self.follow_schema()

    def deploy(self, rehearse: Callable[[Rows, Target], Changes], target: Target) -> None:
        """Put this program's schema in force, before any other change.

        Raises:
            ConversionFailed, SchemaError: discard the batch.
        """
        self._watchdog.running = "that converts the state", get_ident()
        try:
            self.rows.update(rehearse(self.rows, target))
        finally:
            self._watchdog.running = None
        self.follow_schema()

    # Commands

    def run_batch(self, requests: Sequence[Call | bytes], seed: int) -> list[Answer]:
        """Run due timers and the first requests, for about 20 ms; then do some maintenance.

        Fewer are answered, even none, while timers are due: see `may_run_timers` and `backlog`.
        """
        answers: list[Answer] = []
        rows, clock = self.rows, time.perf_counter
        end_s = clock() + _BATCH_S

        def is_full() -> bool:
            return len(rows.changes) > _BATCH_ROWS or clock() > end_s

        for request in requests:
            may_be_due = rows.get(NEXT_DUE) != self._without_due
            if may_be_due and not self.run_due(seed, len(answers), is_full=is_full):
                break
            self.resumed = None
            if not isinstance(request, bytes):
                run = self.run_once if request.once else self.run_call
                answers.append(run(request, (seed, len(answers))))
            elif request.startswith(TASK_REPORT):
                Tasks(rows).report(request, self.elapsed_ms)
                answers.append((True, None))
            elif request.startswith(calls.ERASE):
                answers.append(purge.execute(self, request))
            elif request.startswith(calls.ORDER):
                answers.append(admin.execute(self.scope, request))
            else:
                answers.append(self.run_other(request))
            if is_full():
                break
        self.needs_deploy |= rows.has_missed_index
        self._maintain()
        return answers

    def run_call(self, call: Call, seed: tuple[int, ...]) -> Answer:
        """Run a command that `calls.parse` has checked."""
        cls = self.scope.binding.cls
        operation = cls.operations.get(call.name)
        if operation is None or operation.is_read_only or call.version > cls.version:
            return False, self.not_in_force(call)
        if call.key and (answer := self.keys.answer(call, self.elapsed_ms)):
            return answer
        if call.version != cls.version:
            old_calls = layout.read(self.rows, OLD_CALLS, {}) | {call.version: self.elapsed_ms}
            self.rows.update({OLD_CALLS: encode(old_calls)})
        try:
            args = self.arguments_of(call) if call.args is None else call.args
            if call.is_local:
                return True, run_in(
                    call.context, self._run, operation, args, seed, operation.copy_of
                )
            finish = partial(operation.answer, codec_of=call.codec_of)
            answer = True, run_in(call.context, self._run, operation, args, seed, finish)
        except NotInForceError as exc:
            self.needs_deploy = True
            text = f"{call.name} writes {exc}, which takes force when all nodes have it"
            return False, refusal(text)
        except BaseException as exc:
            self.check_failure(exc, operation)
            answer = False, answer_of(exc, operation.function, call.codec_of)
        if call.key:
            self.keys.remember(call, self.elapsed_ms, *answer)
        return answer

    def not_in_force(self, call: Call) -> bytes:
        """Return the answer to a call that the class in force cannot run."""
        version = self.scope.binding.cls.version
        return refusal(f"no command {call.name!r} of version {call.version}: {version} is in force")

    def arguments_of(self, call: Call) -> Sequence[Any]:
        """Decode the arguments, by the version that encoded them."""
        spare, call.spare = call.spare, None
        if spare is not None:
            return spare
        caller = calls.caller_of(self.newest, call.version, call.name)
        return caller.decode(call.values, call.codec_of)

    def _run(
        self,
        operation: Operation[Any, Any, Any],
        args: Sequence[Any],
        seed: tuple[int, ...],
        finish: Callable[[Any], Any],
        timer: bytes = b"",
    ) -> Any:
        scope, watchdog = self.scope, self._watchdog
        scope.seed, watchdog.running = seed, (operation.name, get_ident())
        try:
            result = scope.run(operation.function, args, {}, False, finish)
        except BaseException as exc:
            self.runs.append((seed, timer, type(exc).__name__))
            raise
        finally:
            watchdog.running = None
        self.runs.append((seed, timer, self.rows.released))
        return result

    def check_failure(self, error: BaseException, operation: Operation[Any, Any, Any]) -> None:
        """Raise if a command's error is not its own."""
        if self.rows.failure is not None:
            raise self.rows.failure

    # Sessions and users

    def run_once(self, call: Call, seed: tuple[int, ...]) -> Answer:
        """Run a call unless its session has; a repetition gets the same answer."""
        session, sequence = call.once
        used = self.sessions.get(session)
        if used is None:
            return False, SESSION_UNKNOWN
        if self.must_move(used[0]):
            del self.sessions[session]
        if sequence >= used[1]:
            used[0] = self.elapsed_ms
        if sequence > used[1]:
            used[1:] = sequence, *self.run_call(call, seed)
        self.sessions[session] = used  # the last one used comes last
        return (False, SEQUENCE_PASSED) if sequence < used[1] else (used[2], used[3])

    def must_move(self, used_ms: int) -> bool:
        """Tell whether a session goes to the end, which costs several rows more than an update.

        Until sessions are scarce, their order need only be right to the second.
        """
        is_scarce = 2 * len(self.sessions) > self.scope.binding.limits.max_sessions
        return is_scarce or used_ms // 1000 != self.elapsed_ms // 1000

    def open_session(self) -> Answer:
        """Open a session; beyond the limit, it replaces the one that was idle longest."""
        while self.sessions and len(self.sessions) >= self.scope.binding.limits.max_sessions:
            del self.sessions[next(iter(self.sessions))]
        # From the time, so that a restored state gives out no id that a client still has.
        return self.add_session(
            max(layout.read(self.rows, SESSION_COUNT, 0) + 1, self.time_ms << 10)
        )

    def add_session(self, session: int) -> Answer:
        """Store a new session."""
        self.sessions[session] = [self.elapsed_ms, 0, False, None]
        self.rows.update({SESSION_COUNT: encode(session)})
        return True, session.to_bytes(8, "big")

    def expire_sessions(self, most: int) -> None:
        """Delete some sessions that were idle for an hour."""
        for _, (session, used) in zip(range(most), self.sessions.items(), strict=False):
            if used[0] + SESSION_MS > self.elapsed_ms:
                return
            del self.sessions[session]

    def run_other(self, data: bytes) -> Answer:
        """Execute a command that is no call."""
        if not data:
            return True, None
        if data == _OPEN_SESSION:
            return self.open_session()
        if (sessions := calls.sessions_to_close(data)) is not None:
            for session in sessions:
                self.sessions.pop(session, None)
            return True, None
        try:
            command = decode_command(data)
        except ValueError:
            return False, None
        if not isinstance(command, SetUsers):
            return False, f"this node runs {self.newest.__name__}, not a key-value store".encode()
        if not follows(command, users := self.rows.get(USERS) or NO_USERS):
            return False, users
        self.rows.update({USERS: data})
        return True, None

    # Timers

    def run_due(self, *seed: int, is_full: Callable[[], bool] = lambda: False) -> bool:
        """Run the timers that are due; return False if this node may not, or the batch is full."""
        timers, times = self.scope.timers, (self.time_ms, self.elapsed_ms)
        if timers.first_due(*times) is None:
            self._without_due = self.rows.get(NEXT_DUE)
            return True
        if not self.may_run_timers:
            return False
        backlog, has_run = self.resumed or Backlog(timers), False
        schedules = periodic.in_force(self.rows)
        while (number := timers.first_due_in(backlog, *times)) is not None:
            if has_run and is_full():
                self.backlog = backlog
                return False
            timer, schedule, count = timers.pop(number), schedules.get(number), timers.count()
            if not (schedule and schedule.skips(timer, self.time_ms)):
                self.note_timer(number)
                try:
                    self.run_timer(number, timer, (*seed, number))
                finally:
                    self.note_timer(0)
            if schedule and number not in timers:  # or it is parked, or postponed
                periodic.set_next(timers, number, timer[2], schedule, self.time_ms)
            backlog.note_run(number, timer, count, *times)
            has_run = True
        return True

    def run_timer(self, number: int, timer: Scheduled, seed: tuple[int, ...]) -> None:
        """Run a timer that was deleted; it stays deleted if its command fails."""
        _, name, values, signature = decode_prefix(timer[2])
        cls, timers = self.scope.binding.cls, self.scope.timers
        if signature not in self._readers:
            self._readers[signature] = ArgumentReader.of(cls, timers.signatures[signature], [])
        reader, operation = self._readers[signature], cls.operations.get(name)
        try:
            if reader is None or operation is None:
                raise NewerDataError("this program lacks it, or has other parameters")
            self._run(operation, reader.decode(values), seed, operation.copy_of, timer[2])
        except (NotInForceError, IndexNotReady, NewerDataError) as exc:
            self.needs_deploy |= not isinstance(exc, NewerDataError)
            if name not in self._postponed:
                self._postponed.add(name)
                logger.warning("the scheduled command %s waits for a deploy: %s", name, exc)
            pause_ms = min(_RETRY_MS + 5 * len(timers), _LONGEST_RETRY_MS)  # many may be waiting
            timers[number] = 0, self.elapsed_ms + pause_ms, timer[2]
        except BaseException as exc:
            assert operation is not None
            self.check_failure(exc, operation)
            if isinstance(exc, KeyboardInterrupt):  # it hung, or Ctrl-C happened to meet it
                timers[number] = timer
                self.park(number)
                return
            logger.warning("the scheduled command %s failed: %s", name, operation.failure_of(exc))

    def park(self, number: int) -> None:
        """Keep a timer from running until its command is edited."""
        self.scope.timers.park(number, self.scope.binding.cls)

    # Maintenance

    def _maintain(self) -> None:
        """Expire sessions and keys, collect rows, and convert values: a little of each."""
        rows = self.rows
        if not 0 <= self.elapsed_ms - self._swept_ms < 1000:
            self._swept_ms = self.elapsed_ms
            self.expire_sessions(_MAINTENANCE_ITEMS)
            self.keys.expire(self.elapsed_ms)
        if rows.get(GARBAGE):
            collect(rows, 4 * _MAINTENANCE_ITEMS + len(rows.changes))  # faster than it can arise
        self.convert(_MAINTENANCE_ITEMS)

    def convert(self, most: int) -> None:
        """Convert some values."""
        if self.rows.get(CONVERTING) and not self.conversion_error:
            self._watchdog.running = "that converts the state", get_ident()
            try:
                migration.convert_some(self.rows, self.scope.binding, most)
            except (ConversionFailed, NotInForceError, NewerDataError, ValueError) as exc:
                self.conversion_error = str(exc)
                logger.error("converting pauses until the node starts with a fix: %s", exc)
            finally:
                self._watchdog.running = None
