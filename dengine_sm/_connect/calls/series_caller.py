"""The caller's half of `execute_many`: it reads the input, and collects the outcomes."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterable, Callable, Iterable, Iterator
from contextlib import contextmanager
from queue import Empty, SimpleQueue
from typing import Any

from dengine_sm._base.concurrency.loop_thread import limit_of, too_late
from dengine_sm._connect.calls.call import Call
from dengine_sm._connect.calls.dispatcher import Dispatcher
from dengine_sm._connect.calls.errors import failure
from dengine_sm._connect.calls.pace import GROWTH
from dengine_sm._connect.calls.series import Series
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import BatchError, ClientError, DEngineError
from dengine_sm.log.contract import MAX_BATCH_COMMANDS
from dengine_sm.node._commands.proposer import MAX_BATCH_BYTES

_MOST_CALLS = 2 * MAX_BATCH_COMMANDS
"""Reading the input pauses while this many calls have no outcome.

That is enough for two attempts of the largest size.
"""
_MOST_BYTES = 2 * MAX_BATCH_BYTES
"""Reading the input also pauses while the commands without an outcome have this many bytes.

That is enough for two attempts of the largest size.
"""
_TURN_ITEMS = 128
"""An async caller yields to its event loop each time that it has read this many items."""
_END: Any = object()


class SeriesCaller:
    """Runs one `execute_many` in its caller's thread or event loop.

    Args:
        dispatcher: the open connection.
        encode: makes the call for an item of the input, or raises `TypeError` or `ValueError`.
        decode: returns the value of a result, or raises the machine's rejection.
    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        encode: Callable[[Any], Call],
        decode: Callable[[ApplyResult], object],
    ) -> None:
        self._dispatcher = dispatcher
        self._encode = encode
        self._decode = decode
        self._queue = dispatcher.router.queue
        self._timeout_s = dispatcher.router.timeout_s
        self._series: Series[Call] = Series(self._timeout_s)
        self._limit_s = limit_of(self._timeout_s)

        self._outcomes: list[Any] = []
        self._open: dict[Call, int] = {}
        """The calls without an outcome, each with its position in `_outcomes`."""
        self._open_bytes = 0
        self._read_s = -math.inf
        """When the latest command was read."""
        self._is_read = False
        """Whether the input was read to its end."""
        self._input_error: Exception | None = None
        self._stopped_at: int | None = None
        """The position in `_outcomes` of the node's refusal that has stopped the series, if any."""

    def run(self, items: Iterable[Any], return_exceptions: bool) -> list[Any]:
        """Commit the commands of an input, and block until each has an outcome."""
        source = iter(items)
        with self._running():
            while True:
                while self._may_read():
                    try:
                        item = next(source, _END)
                    except Exception as exc:
                        self._input_error = exc
                    else:
                        self._add(item)

                waiter = self._series.waiter = SimpleQueue[object]()
                if self._must_wait():
                    try:
                        waiter.get(timeout=self._limit_s)
                    except Empty:
                        self._time_out()
                elif not self._may_read():
                    break

        return self._conclusion(return_exceptions)

    async def run_async(
        self, items: Iterable[Any] | AsyncIterable[Any], return_exceptions: bool
    ) -> list[Any]:
        """Do the same as `run`, without blocking the caller's event loop."""
        source: Any = aiter(items) if isinstance(items, AsyncIterable) else iter(items)
        is_async = isinstance(items, AsyncIterable)
        with self._running():
            while True:
                while self._may_read():
                    try:
                        item = await anext(source, _END) if is_async else next(source, _END)
                    except Exception as exc:
                        self._input_error = exc
                    else:
                        self._add(item)
                    if not len(self._outcomes) % _TURN_ITEMS:
                        await asyncio.sleep(0)

                waiter = self._series.waiter = asyncio.get_running_loop().create_future()
                if self._must_wait():
                    if await self._dispatcher.wait_in_time(waiter) is None:
                        self._time_out()
                elif not self._may_read():
                    break

        return self._conclusion(return_exceptions)

    @contextmanager
    def _running(self) -> Iterator[None]:
        """Mark the series as running, so that closing the connection waits for the `with` block.

        If an exception such as Ctrl-C ends the block, the series sends no further commands.
        """
        try:
            self._dispatcher.running_series.add(self._series)
            yield
        except BaseException as exc:
            self._queue.stop(self._series, self._open)
            self._dispatcher.note_failure(exc)
            raise
        finally:
            self._dispatcher.running_series.discard(self._series)

    def _may_read(self) -> bool:
        series = self._series
        if self._is_read or series.is_stopped or self._input_error is not None:
            return False

        # Stop reading if the series has made no progress for a while. The timeout is noticed only
        # while the caller waits, and a slow input might never reach the limits below.
        if series.is_under_way and self._read_s > series.progress_s + self._timeout_s / 4:
            return False

        count = len(self._open)
        has_room = count < _MOST_CALLS and self._open_bytes < _MOST_BYTES
        return has_room and count <= (GROWTH + 1) * series.size

    def _add(self, item: object) -> None:
        """Queue the command for an item of the input; an invalid item's error is its outcome."""
        if item is _END:
            self._is_read = True
            return

        series = self._series
        outcomes = self._outcomes
        try:
            call = self._encode(item)
        except (TypeError, ValueError) as exc:
            outcomes.append(exc.with_traceback(None))
            return
        except Exception as exc:  # such as an item that computes its fields when they are read
            self._input_error = exc
            return

        self._open[call] = len(outcomes)
        self._open_bytes += len(call.command)
        outcomes.append(None)
        self._read_s = call.began_s
        self._queue.add_to(series, call)

    def _must_wait(self) -> bool:
        """Collect the outcomes that have arrived; tell whether the caller has to wait for more."""
        # This is read before collecting. It turns False only after the last outcome has arrived, so
        # if it is False here, `_collect` misses no outcome.
        is_under_way = self._series.is_under_way
        self._collect()
        return is_under_way and not self._may_read()

    def _collect(self) -> None:
        ended = self._series.ended
        outcomes = self._outcomes
        decode = self._decode
        while ended:
            call, outcome = ended.popleft()
            if (position := self._open.pop(call, None)) is None:  # it has timed out
                continue

            self._open_bytes -= len(call.command)
            if isinstance(outcome, Exception):
                outcomes[position] = self._dispatcher.for_caller(outcome)
                continue

            try:
                outcomes[position] = decode(outcome)
            except DEngineError as exc:
                outcomes[position] = exc.with_traceback(None)
                if call is self._series.stopped_by:
                    self._stopped_at = position

    def _time_out(self) -> None:
        self._queue.stop(self._series, self._open)
        self._end_open(lambda call: too_late(self._timeout_s, call.may_have_run))

    def _end_open(self, error_of: Callable[[Call], ClientError]) -> None:
        """End each call that still has no outcome with the error that `error_of` returns for it.

        The series must have stopped or finished, so that the queue sends none of these calls again.
        """
        self._collect()
        for call, position in self._open.items():
            self._queue.abandon(call)
            self._outcomes[position] = self._dispatcher.for_caller(error_of(call))
        self._open.clear()

    def _left_behind(self, call: Call) -> ClientError:
        text = "the batch has stopped after an earlier command had failed"
        code = "ABORTED"
        if self._queue.is_closing:
            text = "the connection was closed, or has begun or stopped serving"
            code = "CLOSED"
        return failure(text, code, is_known=not call.may_have_run)

    def _conclusion(self, return_exceptions: bool) -> list[Any]:
        """Return the outcomes, or raise `BatchError`."""
        self._end_open(self._left_behind)
        outcomes = self._outcomes
        if self._is_read and return_exceptions:
            return outcomes

        failed_positions = [
            position for position, outcome in enumerate(outcomes) if isinstance(outcome, Exception)
        ]
        if self._is_read and not failed_positions:
            return outcomes

        cause = self._input_error
        if cause is None and failed_positions:
            cause = outcomes[failed_positions[0]]
        raise BatchError(self._summary(failed_positions), outcomes) from cause

    def _summary(self, failed: list[int]) -> str:
        outcomes = self._outcomes
        parts = [
            f"{len(outcomes) - len(failed)} of {len(outcomes)} commands have returned a result"
        ]

        unknown_positions = [position for position in failed if _is_unknown(outcomes[position])]
        if unknown_positions:
            parts.append(f"{len(unknown_positions)} may or may not have run")

        if self._input_error is not None:
            parts.append(f"then the input has raised {self._input_error!r:.200}")
        elif not self._is_read:
            parts.append("the rest of the input was not read")

        # The message names the first error, which may be a mere rejection. So it also names the
        # first error of the node or the connection, which says why the batch has stopped.
        stops = [
            position
            for position in failed
            if position == self._stopped_at or isinstance(outcomes[position], ClientError)
        ]
        for index in sorted({*failed[:1], *stops[:1]}):
            parts.append(
                f"outcomes[{index}] is {type(outcomes[index]).__name__}: {outcomes[index]!s:.500}"
            )

        return f"execute_many: {'; '.join(parts)}"


def _is_unknown(error: Exception) -> bool:
    return isinstance(error, ClientError) and not error.outcome_known
