"""The backup target, which passes each request to a helper process."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
import weakref
from contextlib import suppress
from functools import cache

from dengine_sm.backup import ObjectExistsError, ObjectMissingError, TargetUnavailableError
from dengine_sm.errors import StorageError
from dengine_sm_s3 import _helper
from dengine_sm_s3._url import Settings, settings_of

Words = list[str]

_PROBE = ".conditional-writes"
_SLOWEST_BYTES_PER_S = 128 << 10
_SECRET_VARIABLE = re.compile("(?i)(AWS|AZURE|GOOGLE)_.*(KEY|SECRET|TOKEN|ACCOUNT$)")


class _Helper:
    """A helper process, which serves one request at a time."""

    def __init__(self, settings: Settings) -> None:
        self.owner = os.getpid()
        self.socket, theirs = socket.socketpair()
        with theirs:
            try:
                self.process = subprocess.Popen(  # noqa: S603 - this package's own program
                    [_python(), "-P", _helper.__file__],
                    stdin=theirs.fileno(),
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    env=settings.environment,
                    start_new_session=True,  # Ctrl-C must not end it before the last upload
                )
            except BaseException:
                self.socket.close()
                raise
        self.release = weakref.finalize(self, _release, self.owner, self.process, self.socket)
        self.release.atexit = False  # a node that closes at exit still uploads
        _all_helpers().add(self)
        place = [settings.scheme, settings.bucket, settings.prefix]
        _helper.send(self.socket, [self.owner, [*map(str, sys.path)], *place])

    def is_usable(self) -> bool:
        return self.owner == os.getpid() and self.process.poll() is None


@cache
def _all_helpers() -> weakref.WeakSet[_Helper]:
    """Return the helpers. A fork releases them, or its greenlets would take their answers."""
    helpers: weakref.WeakSet[_Helper] = weakref.WeakSet()
    os.register_at_fork(after_in_child=lambda: [helper.release() for helper in helpers])
    return helpers


def _python() -> str:
    """Return the interpreter; under uWSGI, `sys.executable` is the server's program."""
    if os.path.basename(sys.executable).lower().startswith("python"):
        return sys.executable
    return os.path.join(sys.exec_prefix, "bin", f"python3.{sys.version_info.minor}")


def _release(owner: int, process: subprocess.Popen[bytes], peer: socket.socket) -> None:
    if owner == os.getpid():
        process.kill()
        process.wait()
    else:  # the helper goes on serving the parent of this fork
        process.returncode = 0
    peer.close()


class ObjectStoreTarget:
    """A `BackupTarget` under a prefix of a bucket."""

    def __init__(self, url: str) -> None:
        self._settings = settings_of(url)
        self.name = url  # `settings_of` refuses a URL with a secret
        self._has_conditional_writes = False
        # These need no lock, which a fork might copy while it is held: each operation is atomic.
        self._idle: list[_Helper] = []
        self._busy: set[_Helper] = set()

    def create(self, name: str, data: bytes) -> None:
        if not self._has_conditional_writes:
            self._require_conditional_writes()
        self._request("create", name, data)

    def read(self, name: str) -> bytes:
        return self._request("read", name)

    def list(self, prefix: str) -> list[str]:
        # obstore lists whole folders only.
        names = self._request("list", prefix.rpartition("/")[0]).decode().split("\n")[:-1]
        return sorted(one for one in names if one.startswith(prefix) and "/." not in f"/{one}")

    def delete(self, name: str) -> None:
        with suppress(ObjectMissingError):
            self._request("delete", name)

    def close(self) -> None:
        """End the helpers; a request that is under way raises `TargetUnavailableError`."""
        for helper in self._busy.copy():
            if helper.is_usable():
                helper.process.kill()  # the thread that waits for it releases it
        with suppress(IndexError):
            while True:
                self._idle.pop().release()

    def _require_conditional_writes(self) -> None:
        try:
            self._request("create", _PROBE)
            self._request("create", _PROBE)
        except ObjectExistsError:
            self._has_conditional_writes = True
        else:
            raise StorageError(
                f"{self.name}: the server ignores conditional writes (If-None-Match), so a second "
                "writer could overwrite the backup; use a server that supports them"
            )

    def _request(self, action: str, name: str, data: bytes = b"") -> bytes:
        failed = f"{self.name}: cannot {action} {name}".rstrip()
        timeout_s = self._settings.timeout_s + len(data) / _SLOWEST_BYTES_PER_S
        try:
            (outcome, *error), answer = self._exchange([action, name], data, timeout_s)
        except TimeoutError:
            raise TargetUnavailableError(f"{failed}: no answer in {timeout_s:.3g} s") from None
        except OSError as exc:
            raise TargetUnavailableError(f"{failed}: the helper process failed: {exc}") from None
        if outcome == "error":
            kind, text = error
            raise _error_class(action, kind, text)(f"{failed}: {self._reason(text)}")
        return answer

    def _exchange(self, words: Words, data: bytes, timeout_s: float) -> tuple[Words, bytes]:
        helper = self._take_helper()
        self._busy.add(helper)
        try:
            helper.socket.settimeout(timeout_s)
            _helper.send(helper.socket, words, data)
            parts = []
            while (message := _helper.receive(helper.socket))[0] == ["more"]:
                parts.append(message[1])
        except BaseException:
            helper.release()  # its late answer must not reach the next request
            raise
        else:
            self._idle.append(helper)
        finally:
            self._busy.discard(helper)
        return message[0], b"".join(parts)

    def _take_helper(self) -> _Helper:
        with suppress(IndexError):
            while not (helper := self._idle.pop()).is_usable():
                helper.release()
            return helper
        return _Helper(self._settings)

    def _reason(self, text: str) -> str:
        """Shorten obstore's message. The body of an answer may repeat the request's credentials."""
        if status := re.search(r"status code: (\d{3}[\w ]*)", text):
            code = re.search(r"<Code>(\w+)</Code>", text)
            reason = f"the server answered {status[1]}" + (f" ({code[1]})" if code else "")
        else:
            causes = re.findall(r'(?:message|error): "(.*)"', text)[-1:]
            reason = ": ".join([text.partition("\n")[0], *causes])
            reason = re.sub(r"(?<=://)[^\s/]*@|\?\S+", "", reason)
        for variable, value in self._settings.environment.items():
            if len(value) > 3 and _SECRET_VARIABLE.match(variable):
                reason = reason.replace(value, "***")
        return reason


def _error_class(action: str, kind: str, text: str) -> type[StorageError]:
    if kind == "AlreadyExistsError" and "ConditionalRequestConflict" not in text:
        return ObjectExistsError  # after that conflict, neither writer may have succeeded
    is_gone = re.search("NoSuchBucket|ContainerNotFound", text)
    if kind == "FileNotFoundError" and action in ("read", "delete") and not is_gone:
        return ObjectMissingError
    if kind in ("setup", "NotImplementedError") or "status code: 501" in text:
        return StorageError
    return TargetUnavailableError  # also for a refusal: permissions and tokens change over time
