"""A fork server that has loaded the backend, and starts processes that a check can kill.

A check runs a generator function in a process of its own, and gets what it yields.

The *subject* is the state machine under test. A *sign* is a byte with which the server tells the
kit that it has imported the kit, loaded the subject, or received the connection for a new process.
"""

from __future__ import annotations

import gc
import importlib
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any, NoReturn

from dengine_sm._base.system.platform import open_paths
from dengine_sm.conformance._harness.findings import HangError, describe_error
from dengine_sm.conformance._harness.own_starts import StartError, own_start, wait_readable
from dengine_sm.conformance._harness.same_modules import SameModules
from dengine_sm.conformance._harness.watchdog import SAMPLES, Watchdog

_TIMEOUT_S = 60.0


class ProcessFailedError(Exception):
    """A function in another process raised, or the process died; the text says which."""

    def __init__(self, text: str, error: str = "") -> None:
        super().__init__(text)
        self.error = error
        """The name of the class of the exception in that process."""


def described(error: BaseException) -> tuple[str, str]:
    """Return the description and the class name of an exception of this or another process."""
    if isinstance(error, ProcessFailedError):
        return str(error), error.error
    return describe_error(error), type(error).__name__


class ProcessDiedError(ProcessFailedError):
    """The process ended before its function returned."""


class Process:
    """A generator function that runs in another process. Iterating gives what it yields."""

    def __init__(self, connection: Connection, timeout_s: float) -> None:
        self.connection = connection
        self._timeout_s = timeout_s
        self._has_ended = False
        try:
            self.pid: int = connection.recv()
        except (EOFError, ConnectionError):
            raise ProcessFailedError("no process began; its error is in the output") from None

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self, waits: bool = True) -> Any:
        """Return the next value. After the last value, wait for the process to end if `waits`.

        Raises:
            ProcessFailedError: the function raised, the process died, or a call of it hangs.
        """
        try:
            kind, value = self._receive()
        except (EOFError, ConnectionError):
            self.connection.close()
            raise ProcessDiedError("the process died") from None

        if kind == "yielded":
            return value

        self._has_ended = True
        if waits:
            with self.connection, suppress(EOFError, ConnectionError):
                while self.connection.recv():  # raises when the process has ended
                    pass

        if kind == "raised":
            raise ProcessFailedError(*value)

        raise StopIteration

    def _receive(self) -> tuple[str, Any]:
        """Wait for the next message of the process; kill it and raise if one of its calls hangs."""
        while True:
            if not self.connection.poll(self._timeout_s / SAMPLES):
                # If the process has just ended, its last message can still be read below.
                with suppress(ConnectionError):
                    self.connection.send("sample")

            is_alive = self.connection.poll(max(self._timeout_s, _TIMEOUT_S))
            kind, value = self.connection.recv() if is_alive else ("sampled", "the process")
            if kind != "sampled":
                return kind, value

            if value:
                self.kill()
                call, *frames = value.splitlines()
                text = "\n".join([f"{call} is still busy after {self._timeout_s:g} s", *frames])
                raise ProcessFailedError(text, HangError.__name__)

    def available(self) -> list[Any]:
        """Return the yielded values that have arrived and are still unread, without waiting."""
        values = []
        while not (self.connection.closed or self._has_ended) and self.connection.poll():
            with suppress(StopIteration):
                # Do not wait for the process to end, because the caller may have suspended it.
                values.append(self.__next__(waits=False))
        return values

    def kill(self) -> list[Any]:
        """Kill the process; return the yielded values that were not read yet."""
        unread = []
        if not self.connection.closed:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
            with suppress(ProcessFailedError):
                for value in self:
                    unread.append(value)
        return unread

    def wait(self) -> None:
        """Wait until a process that is ending has gone, and so has released its file locks.

        A closed connection does not prove that, because the connection closes earlier. After
        `_TIMEOUT_S`, the wait ends without an error.
        """
        end_s = time.monotonic() + _TIMEOUT_S
        with suppress(ProcessLookupError, PermissionError):
            while time.monotonic() < end_s:
                os.kill(self.pid, 0)
                time.sleep(0.001)


def open_files(directory: Path) -> list[str]:
    """Return the files below a directory that this process has open."""
    real = directory.resolve()  # On macOS, the temporary directory's path has a symbolic link.
    return sorted(path for path in open_paths().values() if Path(path).is_relative_to(real))


class ForkServer:
    """A process that has loaded the state machine under test, and forks in milliseconds.

    Its hash seed and time zone differ from those of this process. That tests the clause DET-1, by
    which equal logs must give equal states on every host.

    Args:
        load: returns the subject in that process.
        modules: the server imports these before the subject, so that no fork has to import them.
        hash_seed: the server's `PYTHONHASHSEED`. If the calling process has the same seed, the
            server takes the next number.
    """

    timeout_s = _TIMEOUT_S
    """The time limit for one call of the plugin."""

    def __init__(self, load: Callable[[], object], *modules: str, hash_seed: int = 1) -> None:
        self._began_s = time.monotonic()
        self._is_ready = False
        self._control, theirs = socket.socketpair()

        code = f"from {__name__} import serve; serve({theirs.fileno()}, {modules})"
        if os.environ.get("PYTHONHASHSEED") == str(hash_seed):
            hash_seed += 1
        environment = {
            "PYTHONPATH": os.pathsep.join(path or os.getcwd() for path in sys.path),
            "PYTHONHASHSEED": str(hash_seed),
            "TZ": "Pacific/Kiritimati",
        }
        with theirs, own_start("its fork server"):
            self._server = subprocess.Popen(  # noqa: S603 - our own interpreter
                [sys.executable, "-P", "-c", code],
                pass_fds=[theirs.fileno()],
                env=os.environ | environment,
                stdin=subprocess.DEVNULL,
            )

        # If the server has died, `start` reports that.
        with Connection(os.dup(self._control.fileno())) as connection, suppress(ConnectionError):
            connection.send(SameModules.of_this_process())
            connection.send(load)

    def start(self, function: Callable[..., Iterator[Any]], *args: Any) -> Process:
        """Run `function(subject, *args)` in a new process.

        Raises:
            StartError: the server or its fork has not started.
            ProcessFailedError: the server could not load the subject.
        """
        if not self._is_ready:
            self._wait_for_the_kit()
            self._wait_for_the_import_of_the_plugin()
            self._is_ready = True

        ours, theirs = Pipe()
        with own_start("a process of its fork server", self.timeout_s) as limit_s:
            # If the server has died, `Process` reports that.
            with theirs, suppress(ConnectionError):
                socket.send_fds(self._control, [b"f"], [theirs.fileno()])
                wait_readable(self._control, limit_s)
                # Keep `theirs` open until the server confirms that it has arrived, because macOS
                # may lose a socket that is closed in transit.
                self._control.recv(1)
            wait_readable(ours, limit_s)

        process = Process(ours, self.timeout_s)
        with suppress(ConnectionError):  # the process has died, which its first read reports
            ours.send((function, args))
        return process

    def _wait_for_the_kit(self) -> None:
        """Wait until the server has imported the kit. No code of the plugin runs before that."""
        sign = b""
        with own_start("its fork server", self.timeout_s) as limit_s, suppress(ConnectionError):
            # The limit counts from the server's launch. Otherwise each later check would wait for
            # the full limit again.
            wait_readable(self._control, self._began_s + limit_s - time.monotonic())
            sign = self._control.recv(1)

        if not sign:
            remedy = "look for its error in the output of `pytest -s`"
            raise StartError("its fork server ended before it loaded the plugin", remedy)

    def _wait_for_the_import_of_the_plugin(self) -> None:
        """Wait until the server has loaded the subject.

        The wait has no limit. If the import hangs, the watchdog reports this method by its name.
        """
        with suppress(ConnectionError):
            self._control.recv(1)

    def close(self) -> None:
        """End the server; the processes that it started run on until their connections close."""
        # Kill the server first. It may still be loading, and would then write to a closed socket.
        self._server.kill()
        self._server.wait()
        self._control.close()


def fork() -> int:
    """Fork without Python's warning about threads, which many plugins' libraries have."""
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        return os.fork()


def serve(fd: int, modules: Sequence[str]) -> NoReturn:
    """Load the subject, and fork for each connection until the kit closes the socket."""
    control = socket.socket(fileno=fd)
    with Connection(os.dup(fd)) as connection:
        connection.recv().install()
        load = connection.recv()
    for module in modules:
        importlib.import_module(module)

    # A slow start before the first sign is blamed on the kit, and one after it on the plugin.
    _send_sign(control)
    subject = load()
    _send_sign(control)

    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody waits for the forked children
    gc.freeze()  # A garbage collection in a fork would make it copy all the memory that it shares.
    while True:
        fds: list[int] = []
        with suppress(ConnectionError):  # the kit has ended without reading the signs
            _, fds, _, _ = socket.recv_fds(control, 1, 1)
        if not fds:
            os._exit(0)  # The kit has closed the socket, and the server has nothing to clean up.
        _send_sign(control)
        if not fork():
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            control.close()
            _work(subject, Connection(fds[0]))
            os._exit(0)
        os.close(fds[0])


def _send_sign(control: socket.socket) -> None:
    with suppress(ConnectionError):  # the kit has ended, which the next read shows
        control.send(b"s")


def _work(subject: object, connection: Connection) -> None:
    """Run the generator function that the kit sends, and send back what it yields or raises.

    This runs in the forked process. A second thread answers the kit's requests for stack samples.
    """
    connection.send(os.getpid())
    function, args = connection.recv()
    watchdog = Watchdog()
    sending = threading.Lock()

    def send(kind: str, value: object) -> None:
        with sending:
            connection.send((kind, value))

    def answer() -> None:
        with suppress(EOFError, OSError):
            while connection.recv():
                send("sampled", watchdog.sample())
        os._exit(0)  # the kit has gone, and nobody else would end a call that hangs

    threading.Thread(target=answer, daemon=True).start()
    try:
        for value in function(subject, *args):
            send("yielded", value)
        send("returned", None)
    except ConnectionError:
        pass  # the kit has closed the connection, and wants no more values
    except BaseException as exc:
        send("raised", described(exc))
