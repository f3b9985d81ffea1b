"""A real `CommandQueue` whose node is played by the test, on a clock that only the test moves.

Everything runs in the test's thread. Each step of a `Rig` returns once the queue has nothing more
to do, so no test waits for anything.
"""

import asyncio
import selectors
from collections import deque
from contextlib import suppress
from itertools import count
from types import SimpleNamespace

from dengine_sm._base.concurrency.overload.shed import SPARED
from dengine_sm._connect.calls.call import Call
from dengine_sm._connect.calls.command_queue import LONGEST_PAUSE_S, CommandQueue
from dengine_sm._connect.calls.sender import Handed, Sender
from dengine_sm._connect.calls.series import Series
from dengine_sm.contract import ApplyResult, Outcome
from dengine_sm.errors import ClientError

TIMEOUT_S = 10
NODE = "the node in this process"


def result(name):
    return ApplyResult(1, Outcome.APPLIED, name.encode())


def rejection(value, kind=ApplyResult):
    return kind(1, Outcome.REJECTED, value)


def not_run(code="UNAVAILABLE", *, is_lasting=False):
    return ClientError("it has not run", code=code, is_lasting=is_lasting)


def in_doubt(code="UNAVAILABLE", *, is_lasting=False):
    return ClientError("it may have run", code=code, outcome_known=False, is_lasting=is_lasting)


class Command(Call):
    """A call that is known by its name, and is its own waiter."""

    def __init__(self, name, size_bytes=1, **attributes):
        super().__init__(bytes(size_bytes))
        self.name = name
        self.told = []
        self.waiter = SimpleNamespace(put=self.told.append)
        vars(self).update(attributes)

    def encoded(self):
        return self.name, self.session

    @property
    def outcome(self):
        """The one result or error that the caller has got; None if it still waits."""
        outcomes = self.told.copy()
        if self.series:
            outcomes += [outcome for call, outcome in self.series.ended if call is self]
        assert len(outcomes) <= 1
        return outcomes[0] if outcomes else None

    @property
    def error(self):
        """The code of the caller's error, and whether it says that the command has not run."""
        verdict = "not run" if self.outcome.outcome_known else "in doubt"
        return self.outcome.code, verdict


class Batch:
    """A batch as the node sees it."""

    def __init__(self, node, commands, in_order):
        self.node = node
        self.names = [name for name, _ in commands]
        self.sessions = [session for _, session in commands]
        self.in_order = in_order
        self.is_spared = SPARED.get()
        self.answers = asyncio.Queue()

    async def next_outcomes(self):
        answer = await self.answers.get()
        if isinstance(answer, BaseException):
            raise answer
        return answer


class ScriptedSender(Sender):
    hands_over = False

    def __init__(self, node_is):
        client = SimpleNamespace(servers=SimpleNamespace(open=lambda: None, name="servers"))
        self.node = NODE if node_is == "here" else None
        directory = SimpleNamespace(path="data", command_socket="socket")
        worker = SimpleNamespace(directory=directory, node=self.node, changed=asyncio.Event())
        worker.error_after = lambda waited_s, error: None  # the location has data
        election = None if node_is == "servers" else SimpleNamespace(worker=worker)
        super().__init__(lambda: client, TIMEOUT_S, election)

        self.batches = []
        self.disconnects = 0
        self.has_outage = False
        self.route_errors = deque()
        self.opening_errors = deque()
        self.may_open = asyncio.Event()
        self.may_open.set()
        self.may_queue = asyncio.Event()
        self.may_queue.set()
        self.takes_handed_batches = True
        self._session_ids = count(1)

    def route(self, calls):
        if self.route_errors:
            raise self.route_errors.popleft()
        return self.node

    def is_outage(self):
        return self.has_outage

    async def open_sessions(self, node, count):
        await self.may_open.wait()
        if self.opening_errors:
            return [self.opening_errors.popleft()] * count
        session_ids = [next(self._session_ids) for _ in range(count)]
        return [ApplyResult(1, Outcome.APPLIED, number.to_bytes(8)) for number in session_ids]

    async def send(self, node, commands, in_order=False):
        if commands:
            self.batches.append(Batch(node, commands, in_order))
        return await self.batches[-1].next_outcomes()

    async def hand_over(self, node, commands):
        if not self.takes_handed_batches:
            return None
        batch = Batch(node, commands, in_order=True)
        self.batches.append(batch)
        await self.may_queue.wait()
        return Handed([], batch.next_outcomes)

    def disconnect(self):
        self.disconnects += 1

    may_send_directly = commit_here = _send_over_grpc = _send_all_over_grpc = None


class WatchedLock:
    """Stands for the queue's lock, and calls `when_free` wherever another thread could get it."""

    def __init__(self):
        self.depth = 0
        self.when_free = lambda: None

    def __enter__(self):
        self.depth += 1

    def __exit__(self, *_):
        if self.depth == 1:
            self.when_free()
        self.depth -= 1


class _GuardedCalls(dict):
    """The waiting calls; they note each use without the lock."""

    def __init__(self, lock):
        self._lock = lock
        self.unguarded_uses = 0

    def _note_use(self):
        if not self._lock.depth:
            self.unguarded_uses += 1

    def __iter__(self):
        for call in super().__iter__():
            self._note_use()
            yield call

    def __len__(self):
        self._note_use()
        return super().__len__()

    def __setitem__(self, call, value):
        self._note_use()
        super().__setitem__(call, value)

    def pop(self, call, default):
        self._note_use()
        return super().pop(call, default)


class _StopsWhenIdle(selectors.DefaultSelector):
    """Stops its event loop where the loop would wait."""

    loop = None

    def select(self, timeout=None):
        if timeout != 0:
            self.loop.stop()
        return super().select(0)


class Rig:
    """A running queue, and the steps of its callers and its node.

    Args:
        clock: has the time in `now_s`.
        node_is: "here", in another "worker", or on "servers".
        traits: attributes of the sender.
    """

    def __init__(self, clock, node_is="worker", **traits):
        self.clock = clock
        self._loop_errors = []
        selector = _StopsWhenIdle()
        self._loop = asyncio.SelectorEventLoop(selector)
        self._loop.time = lambda: clock.now_s
        self._loop.set_exception_handler(lambda _, context: self._loop_errors.append(context))
        selector.loop = self._loop

        self.sender = ScriptedSender(node_is)
        vars(self.sender).update(traits)
        self.batches = self.sender.batches
        self.shed_counts = []
        self.lock = WatchedLock()

        self.queue = CommandQueue(self.sender)
        self.queue.shed = SimpleNamespace(add=self.shed_counts.append)
        self.queue._lock = self.lock
        self.queue._waiting = _GuardedCalls(self.lock)
        self._running = self._loop.create_task(self.queue.run())
        self.settle()

    @property
    def sent(self):
        """The names in each batch so far, such as ["a", "b c"]."""
        return [" ".join(batch.names) for batch in self.batches]

    def settle(self):
        self._loop.run_forever()

    def wait(self, seconds):
        self.clock.now_s += seconds
        self.settle()

    def pause(self):
        """Let the longest pause before a retry go by."""
        self.wait(LONGEST_PAUSE_S)

    def add(self, name, **attributes):
        return self.add_all([name], **attributes)[0]

    def add_all(self, names, **attributes):
        """Add calls that arrive together."""
        calls = [Command(name, **attributes) for name in names]
        for call in calls:
            self.queue.add(call)
        self.settle()
        return calls

    def add_series(self, names, **attributes):
        """Add a series whose first attempt may send all of its calls."""
        series = Series(TIMEOUT_S)
        series.size = len(names)
        series.wakes = []
        series.waiter = SimpleNamespace(put=series.wakes.append)
        calls = [Command(name, **attributes) for name in names]
        for call in calls:
            self.queue.add_to(series, call)
        self.settle()
        return calls

    def answer(self, *outcomes, batch=-1):
        """Give a batch its next outcomes. With none, the connection is lost."""
        self.batches[batch].answers.put_nowait(list(outcomes))
        self.settle()

    def succeed(self, batch=-1):
        self.answer(*map(result, self.batches[batch].names), batch=batch)

    def raise_in_sender(self, error, batch=-1):
        self.batches[batch].answers.put_nowait(error)
        self.settle()

    def close(self):
        self._running.cancel()
        self.settle()
        with suppress(asyncio.CancelledError):
            self._running.result()

    def finish(self):
        """Close the queue, and check what has to hold in every test."""
        try:
            assert not self._running.done() or self._running.cancelled()
            self.close()
            assert not asyncio.all_tasks(self._loop)
            assert not self._loop_errors
            assert not self.queue._waiting.unguarded_uses
        finally:
            self._loop.close()
