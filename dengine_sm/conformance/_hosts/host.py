"""A test process that runs an `Agent`, and that the kit can kill.

The agent runs a node, or calls the plugin under test. A *host* here is not a computer, but such a
process, which stands for one.

The process is a fork of the test's process, because a fork server cannot reach the test's fixtures.
The test's process keeps no connection of the plugin open meanwhile, so the fork inherits none.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import os
import signal
import socket
import threading
from contextlib import suppress
from typing import Any

from dengine_sm._base.codec import decode_any, encode
from dengine_sm._base.system.forks import uninherited
from dengine_sm.conformance._harness.findings import HangError, describe_error
from dengine_sm.conformance._harness.fork_server import ProcessDiedError, ProcessFailedError, fork
from dengine_sm.conformance._harness.own_starts import own_start
from dengine_sm.conformance._harness.watchdog import Watchdog
from dengine_sm.conformance._hosts.agent import Agent
from dengine_sm.storage._model import MismatchError

_PAUSE = 0
"""The message number with which the agent announces a pause, and the kit ends the pause. Requests
are numbered from 1.
"""
_STARTED = -1
"""The message number with which a new process announces that it takes requests."""


class Host:
    """The kit's handle on an `Agent`. It passes requests to the agent, even several at once.

    The agent runs in the test's process until `fork` moves it into a process of its own.
    """

    def __init__(self, agent: Agent, timeout_s: float) -> None:
        self._agent = agent
        self._timeout_s = timeout_s
        self._numbers = itertools.count(1)
        self._answers: dict[int, asyncio.Future[Any]] = {}
        self._pid = 0
        self.is_alive = True

    async def fork(self) -> None:
        """Move the agent into a process of its own, and wait until that process takes requests."""
        ours, theirs = socket.socketpair()
        uninherited(lambda: ours)
        with theirs:
            self._pid = fork()
            if not self._pid:
                try:
                    _serve(self._agent, uninherited(lambda: theirs))
                finally:
                    os._exit(0)

        reader, self._writer = await asyncio.open_connection(sock=ours)
        started = self._expected(_STARTED)
        self._receiving = asyncio.create_task(self._receive(reader))

        # If the process has died, the first request reports that.
        with own_start("the process of a node", self._timeout_s) as limit_s:
            async with asyncio.timeout(limit_s):
                await asyncio.wait([started, self._receiving], return_when=asyncio.FIRST_COMPLETED)

    async def _receive(self, reader: asyncio.StreamReader) -> None:
        with suppress(EOFError, ConnectionError):
            while True:
                size = int.from_bytes(await reader.readexactly(4))
                number, answer = decode_any(await reader.readexactly(size))
                self._answers.pop(number).set_result(answer)

    def _expected(self, number: int) -> asyncio.Future[Any]:
        """Return a future for the agent's next message with this number."""
        self._answers[number] = asyncio.get_running_loop().create_future()
        return self._answers[number]

    def next_pause(self) -> asyncio.Future[Any]:
        """Return a future that is done when the agent has paused a call."""
        return self._expected(_PAUSE)

    def resume(self) -> None:
        """Let the paused call continue."""
        self._writer.write(_framed(_PAUSE, None))

    async def ask(self, method: str, *arguments: Any) -> Any:
        """Run the agent's coroutine `method`, and return its result.

        Arguments and results are sent between processes as CBOR, so tuples arrive as lists.

        Raises:
            MismatchError, ProcessFailedError: the coroutine raised or hangs, or the process died.
        """
        try:
            async with asyncio.timeout(self._timeout_s):
                kind, value = await self._exchange([method, *arguments])
        except TimeoutError:
            expected = f"an end within {self._timeout_s:g} s"
            raise HangError("the last step of the history", expected, "it hangs") from None

        Watchdog.steps += 1
        if kind == "returned":
            return value
        raise MismatchError(*value) if kind == "found" else ProcessFailedError(value)

    async def _exchange(self, request: list[Any]) -> Any:
        if not self._pid:
            return await _answer(self._agent, *request)

        number = next(self._numbers)
        answer = self._expected(number)
        self._writer.write(_framed(number, request))
        await asyncio.wait([answer, self._receiving], return_when=asyncio.FIRST_COMPLETED)
        if not answer.done():
            raise ProcessDiedError("the process died")
        return answer.result()

    async def kill(self) -> None:
        """Kill the agent's process, and wait until the process has released its locks.

        If the agent was never forked, stop its node instead.
        """
        was_alive, self.is_alive = self.is_alive, False
        if was_alive and self._pid:
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)  # noqa: ASYNC222 - brief, and no cancellation may skip it
            self._writer.transport.abort()
            await self._receiving
        elif was_alive:
            await _answer(self._agent, "stop")


def _framed(number: int, message: Any) -> bytes:
    data = encode([number, message])
    return len(data).to_bytes(4) + data


async def _answer(agent: Agent, method: str, *arguments: Any) -> list[Any]:
    try:
        return ["returned", await getattr(agent, method)(*arguments)]
    except MismatchError as error:
        return ["found", [agent.hidden(str(argument)) for argument in error.args]]
    except Exception as error:
        return ["raised", agent.hidden(describe_error(error))]


def _serve(agent: Agent, peer: socket.socket) -> None:
    """Serve the kit's requests in the forked process, until the kit closes the socket.

    The requests run in another thread, so that this thread notices the closed socket even if the
    plugin hangs.
    """
    gc.freeze()  # this process must not finalize the objects that it inherits from the test
    loop = asyncio.new_event_loop()
    sending = threading.Lock()
    resumed = threading.Semaphore(0)

    def send(number: int, message: Any) -> None:
        with sending:
            peer.sendall(_framed(number, message))

    def pause() -> None:
        send(_PAUSE, None)
        resumed.acquire()

    async def answer(number: int, request: list[Any]) -> None:
        try:
            send(number, await _answer(agent, *request))
        except BaseException as error:  # a stray cancellation, or a result that cannot be encoded
            send(number, ["raised", agent.hidden(describe_error(error))])

    agent.pause = pause
    threading.Thread(target=loop.run_forever, daemon=True).start()
    send(_STARTED, None)

    stream = peer.makefile("rb")
    running = set()
    while size := int.from_bytes(stream.read(4)):
        number, request = decode_any(stream.read(size))
        if number == _PAUSE:
            resumed.release()
        else:
            task = asyncio.run_coroutine_threadsafe(answer(number, request), loop)
            running.add(task)
            task.add_done_callback(running.discard)
