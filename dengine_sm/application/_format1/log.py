"""Replays the calls that the second 0.1 preview logged, in the format `machine NAME/1`.

A log has such entries up to the entry at which it switches from calls to effects:

    [version, command, [argument, ...]]                      a call
    [version, command, [argument, ...], session, sequence]   a call that is executed once
    [4]                                                      opens a session; its id is the index
    [14, revision, users]                                    replaces the users of the server
    ["node", name, version, oldest]                          a node tells which versions it has

Seeds, the order of timers and which entries are rejected are part of that format.
"""

from __future__ import annotations

import logging
from contextvars import copy_context
from functools import partial
from itertools import islice
from typing import Any

from dengine_sm.application._containers import layout
from dengine_sm.application._containers.btree import GROWS_AS_RELEASED
from dengine_sm.application._containers.containers import collect
from dengine_sm.application._containers.layout import CONVERTING, NODES, SCHEMA
from dengine_sm.application._model import schema, schema_agreement, schema_change
from dengine_sm.application._model.binding import Binding
from dengine_sm.application._model.definition import MachineClass
from dengine_sm.application._model.operations import Operation
from dengine_sm.application._runtime import calls, effects
from dengine_sm.application._runtime.calls import Call
from dengine_sm.application._runtime.effects import Applying
from dengine_sm.application._runtime.executor import Answer, Evaluation
from dengine_sm.application._runtime.sessions import SESSION_MS, Sessions
from dengine_sm.application._runtime.state import ApplicationState
from dengine_sm.application._types.misfits import IS_REPLAYING
from dengine_sm.application.failures import ConversionFailed, place_of
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import DEngineError

_ANNOUNCEMENTS = ([str, str, int], [str, str, int, int])
_TIMERS_PER_ENTRY = 64
_MAX_SESSIONS = 65_536

logger = logging.getLogger("dengine_sm.application")


class _ExactSessions(Sessions):
    def expire(self, elapsed_ms: int, count: int) -> None:
        """Delete up to `count` sessions that were idle for an hour, as the first run did."""
        for session, used in islice(self.table.items(), count):
            if used[0] + SESSION_MS > elapsed_ms:
                return
            del self.table[session]

    def must_move(self, used_ms: int, elapsed_ms: int, most: int) -> bool:
        """Return True, so that every use of a session makes it the most recently used session.

        The present code skips some of these updates, but an old log relies on the exact order.
        """
        return True


class Replay(Evaluation):
    """Applies one chunk of an old log, whose entries are calls, by running those calls."""

    def __init__(self, state: ApplicationState) -> None:
        bind = partial(Binding, state.newest)  # without this node's limits
        super().__init__(state.newest, bind, state.watchdog)
        state.watchdog.start()
        self.rows.reset(state.rows)
        self.rows.is_replaying = True
        self.sessions = _ExactSessions(self.rows)
        self._index = 0

    def apply(self, block: EntryBlock, start: int, applying: Applying) -> int:
        """Apply a block's entries from `start` on, and return the position of the next entry.

        An old log stores calls, which are run again here, whereas the present format stores their
        effects. This stops after the entry that switches the log to the present format.
        """
        progress, at, times = applying.progress, start, None
        while at < len(block) and not progress.switched_at:
            data, self._index = block.payloads[at], block.first_index + at
            progress.advance(self._index, block.times[at])
            if times != (times := (progress.time_ms, progress.elapsed_ms)):
                self.set_times(*times)
            item = calls.logged(data)
            version = effects.switch_version(item)
            if version is not None and version == self._version():
                progress.switched_at, progress.has_old_entries = self._index, version > 0
            else:
                succeeded, answer = self._apply_entry(data, item, version is not None)
                if not succeeded:
                    applying.rejected.add(at)
                if answer is not None:
                    applying.values[at] = answer
            if self.rows.failure is not None:
                raise self.rows.failure
            at += 1
        applying.changes.update(self.rows.changes)
        return at

    def _version(self) -> int:
        return self.scope.binding.cls.version if self.rows.get(SCHEMA) else 0

    def _apply_entry(self, data: bytes, item: Any, is_stale_switch: bool) -> Answer:
        if self._version():
            self._run_some_timers()
            self.sessions.expire(self.elapsed_ms, 1)
            while collect(self.rows, 10_000):
                pass
        if is_stale_switch or calls.sessions_to_close(item) is not None:
            return False, None
        if type(item) is list and [*map(type, item)] in _ANNOUNCEMENTS and item[0] == "node":
            self._hear(*item[1:])
            return True, None
        call = calls.call_in(item)
        if call is None or call.key or call.data_name not in (None, self.newest.data_name):
            return self.run_other(data)
        self.create(min(self.newest.versions))
        return (self.run_once if call.once else self.run_call)(call, (self._index,))

    def _run_some_timers(self) -> None:
        timers = self.scope.timers
        for _ in range(_TIMERS_PER_ENTRY):
            if (number := timers.first_due(self.time_ms, self.elapsed_ms)) is None:
                return
            self.timers.run(number, timers.pop(number), (self._index, number))

    def _hear(self, node: str, version: int, oldest: int = 0) -> None:
        """Apply a log entry in which a node announces which versions of the class it can run.

        If all live nodes can now run a newer version, the state is upgraded to it.
        """
        nodes = schema_agreement.record_heartbeat(
            self.rows, node, self.elapsed_ms, {version: b""}, oldest
        )
        common = min(max(one[1]) for one in nodes.values())
        if common > self._version():
            self.create(common)
            schema_change.adopt(
                self.rows, self.newest, schema.version_of(self.newest, common).version
            )
            self.follow_schema()
            while self.rows.get(CONVERTING):
                schema_change.convert_some(self.rows, self.scope.binding, 10_000)
            self.follow_schema()

    def run_call(self, call: Call, seed: tuple[int, ...]) -> Answer:
        """Run a logged call again, or reject it if its version of the class was not allowed.

        A version is allowed if every node has announced in the log that it can run that version.
        """
        cls = self.scope.binding.cls
        if call.version != cls.version:
            oldest = max((one[2] for one in layout.read(self.rows, NODES, {}).values()), default=0)
            if not oldest <= call.version <= cls.version:
                return False, self.not_in_force(call)
        if not (call.name in cls.operations and cls.operations[call.name].is_read_only):
            try:
                call.args = self.arguments_of(call)
            # A node has accepted these arguments, so the call was logged by other code than this.
            except Exception as exc:
                raise unreadable(self.newest, f"call of {call.name}", exc) from exc
        return super().run_call(call, seed)

    def open_session(self) -> Answer:
        """Open a session, unless there are too many."""
        if len(self.sessions.table) >= _MAX_SESSIONS:
            return False, None
        return self.sessions.add(self._index, self.elapsed_ms)

    def check_failure(self, error: BaseException, operation: Operation[Any, Any, Any]) -> None:
        """Stop the replay if a call has failed for a reason outside the log, such as a full disk.

        The call did not fail in that way when it first ran. Recording the error as its outcome
        would give another state than the original.
        """
        super().check_failure(error, operation)
        if isinstance(error, KeyboardInterrupt | ConversionFailed):
            raise error
        text, file, line = place_of(error, operation.function)
        if isinstance(error, MemoryError) or (isinstance(error, OSError) and error.errno):
            place = f"{file}:{line}: {text}"
            raise DEngineError(f"{operation} used what is not in the log: {place}") from error
        # This error stopped the old node, which never acknowledged the call.
        if isinstance(error, RecursionError):
            logger.warning("entry %d fails: %s:%d: %s", self._index, file, line, text)


def replay(state: ApplicationState, block: EntryBlock, start: int, applying: Applying) -> int:
    """Apply the block's logged calls from `start` on, and return the next position in it.

    It stops after the entry that switches the log from calls to effects.
    """
    context = copy_context()
    context.run(IS_REPLAYING.set, True)
    context.run(GROWS_AS_RELEASED.set, True)
    return context.run(Replay(state).apply, block, start, applying)


def unreadable(machine: MachineClass, what: str, error: Exception) -> DEngineError:
    """Return the error for an old call or snapshot that the present `Machine` class cannot read."""
    return DEngineError(
        f"{machine.__name__} cannot read the {what}: {error}. Nothing was changed. Upgrade the "
        "data with the code that wrote it, and edit the code afterwards"
    )
