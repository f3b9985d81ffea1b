"""The backup target, which passes each request to a helper process."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
import threading
import weakref
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import cache

from dengine_sm.backup import ObjectExistsError, ObjectMissingError, TargetUnavailableError
from dengine_sm.errors import StorageError
from dengine_sm_s3 import _helper
from dengine_sm_s3._url import Settings, settings_of

Words = list[str | bool]

_PROBE = ".conditional-writes"
_ABSENT = ".absent"
_REQUESTS_AT_ONCE = 16
_NO_BUCKET = "NoSuchBucket|ContainerNotFound"
_WRONG_REGION = "AuthorizationHeaderMalformed|PermanentRedirect|incorrectly configured region"
_WRONG_TOKEN = "ExpiredToken|InvalidToken|TokenRefreshRequired"  # noqa: S105 - error codes
_REFUSED = re.compile(f"status code: 40[13]|InvalidCertificate|{_WRONG_REGION}|{_WRONG_TOKEN}")
"""Matches a refused login, permission, certificate or region, which ends a node's start at once.

A missing bucket does not match, because another job may be creating it.
"""
_SLOWEST_BYTES_PER_S = 128 << 10
_SECRET_VARIABLE = re.compile("(?i)(AWS|AZURE|GOOGLE)_.*(KEY|SECRET|TOKEN|ACCOUNT$)")
_IN_TRANSIT = r"\w*Digest|\w*Mismatch|RequestTimeout|IncompleteBody"
_UNKNOWN_REQUEST = re.compile(
    rf"the server answered (400|405|501)(?!.*\(({_IN_TRANSIT}|{_WRONG_REGION}|{_WRONG_TOKEN})\))"
)
"""Matches what may be a server's refusal of a checksum or bulk delete that it does not support.

It does not match an error that names another cause, such as damage or a delay in transit.
"""
_MOST_CHECKSUM_REFUSALS = 3
"""After so many uploads in a row have worked only without a checksum, the server supports none."""


class _Helper:
    """A helper process and its sockets. Each socket carries one request at a time."""

    def __init__(self, settings: Settings) -> None:
        self.owner = os.getpid()
        self.idle: list[socket.socket] = []
        with ExitStack() as theirs, ExitStack() as ours:
            descriptors = []
            for _ in range(_REQUESTS_AT_ONCE):
                our_end, their_end = socket.socketpair()
                self.idle.append(ours.enter_context(our_end))
                descriptors.append(theirs.enter_context(their_end).fileno())

            self.process = subprocess.Popen(  # noqa: S603 - this package's own program
                [_python(), "-P", _helper.__file__, *map(str, descriptors)],
                pass_fds=descriptors,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env=settings.environment,
                start_new_session=True,  # Ctrl-C must not end it before the last upload
            )
            ours.pop_all()

        # The sockets close only once no request refers to this helper any more, because another
        # thread may still be reading from one.
        self.release = weakref.finalize(self, _release, self.owner, self.process, [*self.idle])
        self.release.atexit = False  # a node that closes at exit still uploads
        _all_helpers().add(self)
        location = [settings.scheme, settings.bucket, settings.prefix]
        _helper.send(self.idle[0], [self.owner, [*map(str, sys.path)], *location])

    def is_usable(self) -> bool:
        return self.owner == os.getpid() and self.process.poll() is None

    def kill(self) -> None:
        """End the process, and so all of its requests."""
        if self.owner == os.getpid():
            self.process.kill()
            self.process.wait()
            with suppress(IndexError):
                while True:
                    self.idle.pop().close()


@cache
def _all_helpers() -> weakref.WeakSet[_Helper]:
    """Return the set of all helpers; after a fork, the child closes its copies of their sockets.

    Otherwise a greenlet that the fork has copied would read, in the child, the answer that the
    parent waits for.
    """
    helpers: weakref.WeakSet[_Helper] = weakref.WeakSet()
    os.register_at_fork(after_in_child=lambda: [helper.release() for helper in helpers])
    return helpers


def _python() -> str:
    """Return the interpreter; under uWSGI, `sys.executable` is the server's program."""
    if os.path.basename(sys.executable).lower().startswith("python"):
        return sys.executable
    return os.path.join(sys.exec_prefix, "bin", f"python3.{sys.version_info.minor}")


def _release(owner: int, process: subprocess.Popen[bytes], peers: list[socket.socket]) -> None:
    if owner == os.getpid():
        process.kill()
        process.wait()
    else:  # the helper goes on serving the parent of this fork
        process.returncode = 0
    for peer in peers:
        peer.close()


class ObjectStoreTarget:
    """A `BackupTarget` under a prefix of a bucket."""

    def __init__(self, url: str) -> None:
        self._settings = settings_of(url)
        self.name = url  # `settings_of` refuses a URL with a secret
        self._has_conditional_writes = False
        self._checksum_refusals = 0
        self._allowed: set[str] = set()
        """The actions that have worked.

        A later refusal of such an action is no lasting error, because the key may be in rotation.
        """
        self._helpers: list[_Helper] = []
        self._locks: dict[int, threading.Lock] = {}
        """One for each process id, because a fork might copy a lock while it is held."""

    def create(self, name: str, data: bytes) -> None:
        if not self._has_conditional_writes:
            self._require_conditional_writes()
        self._create(name, data)

    def read(self, name: str) -> bytes:
        return self._request("read", name)

    def list(self, prefix: str) -> Sequence[str]:
        return self.list_from(prefix, "")

    def list_from(self, prefix: str, after: str) -> Sequence[str]:
        listed = self._request("list", prefix, _offset(prefix, after).encode()).decode()
        if not listed:
            self._require_storage()
        return sorted(
            name for name in listed.split("\n") if name > after and "/." not in f"/{name}"
        )

    def delete(self, name: str) -> None:
        with suppress(ObjectMissingError):
            self._request("delete", name, is_plain=True)

    def delete_many(self, names: Sequence[str]) -> None:
        if names:
            try:
                self._request("delete", names[0], "\n".join(names).encode())
                return
            except ObjectMissingError:  # stores other than S3 stop at the first missing object
                pass
            except StorageError as exc:
                if not _UNKNOWN_REQUEST.search(str(exc)):
                    raise
        for name in names:
            self.delete(name)

    def close(self) -> None:
        """End the helpers; a request that is under way raises `TargetUnavailableError`."""
        with suppress(IndexError):
            while True:
                self._helpers.pop().kill()

    def _create(self, name: str, data: bytes = b"") -> None:
        """Create an object, with a checksum unless the server keeps refusing those.

        Object Lock requires a checksum, and some servers refuse one. So a request that the server
        does not understand is repeated the other way. One such answer may be a passing error.
        """
        is_plain = self._checksum_refusals >= _MOST_CHECKSUM_REFUSALS
        try:
            self._request("create", name, data, is_plain=is_plain)
        except StorageError as exc:
            if not _UNKNOWN_REQUEST.search(str(exc)):
                raise
            is_plain = not is_plain
            self._request("create", name, data, is_plain=is_plain)

        self._checksum_refusals = self._checksum_refusals + 1 if is_plain else 0

    def _require_conditional_writes(self) -> None:
        try:
            self._create(_PROBE)
            self._create(_PROBE)
        except ObjectExistsError:
            self._has_conditional_writes = True
        else:
            raise StorageError(
                f"{self.name}: the server ignores conditional writes (If-None-Match), so a second "
                "writer could overwrite the backup; use a server that supports them"
            )

    def _require_storage(self) -> None:
        """Refuse a server that answers every request with a web page, which looks like no objects.

        Such a page parses as an empty listing. So this reads an object that does not exist, which
        real object storage answers with an error.
        """
        try:
            self._request("read", _ABSENT)
        except StorageError as exc:
            if re.search("the server answered 40[134]", str(exc)):
                return
            raise  # after an outage, the listing is still in doubt
        raise TargetUnavailableError(
            f"{self.name}: cannot list: the server's answers are not those of object storage"
        )

    def _request(
        self, action: str, name: str, data: bytes = b"", *, is_plain: bool = False
    ) -> bytes:
        failed = f"{self.name}: cannot {action} {name}".rstrip()
        timeout_s = self._settings.timeout_s + len(data) / _SLOWEST_BYTES_PER_S
        if action == "delete" and data:  # servers take seconds for a thousand names
            timeout_s *= 3

        try:
            (outcome, *error), answer = self._exchange([action, name, is_plain], data, timeout_s)
        except TimeoutError:
            raise TargetUnavailableError(f"{failed}: no answer in {timeout_s:.3g} s") from None
        except OSError as exc:
            raise TargetUnavailableError(f"{failed}: the helper process failed: {exc}") from None

        if outcome == "error":
            kind, text = map(str, error)
            error_class = _error_class(self._settings.scheme, action, kind, text)
            failure = error_class(f"{failed}: {self._reason(text)}")
            failure.is_lasting = action not in self._allowed and bool(_REFUSED.search(text))
            raise failure

        self._allowed.add(action)
        return answer

    def _exchange(self, words: Words, data: bytes, timeout_s: float) -> tuple[Words, bytes]:
        helper, peer = self._take_socket()
        try:
            peer.settimeout(timeout_s)
            _helper.send(peer, words, data)
            parts = []
            while (message := _helper.receive(peer))[0] == ["more"]:
                parts.append(message[1])
        except BaseException:
            # Only a kill ends the request in the helper. That also fails the helper's other
            # requests, whose callers retry.
            helper.kill()
            peer.close()
            raise

        helper.idle.append(peer)
        return message[0], b"".join(parts)

    def _take_socket(self) -> tuple[_Helper, socket.socket]:
        with self._locks.setdefault(os.getpid(), threading.Lock()):
            self._helpers = [helper for helper in self._helpers if helper.is_usable()]
            for helper in self._helpers.copy():
                with suppress(IndexError):
                    return helper, helper.idle.pop()

            helper = _Helper(self._settings)
            peer = helper.idle.pop()
            self._helpers.append(helper)
            return helper, peer

    def _reason(self, text: str) -> str:
        """Shorten obstore's message, and remove secrets from it.

        The body of an answer may repeat the request's credentials.
        """
        if status := re.search(r"status code: (\d{3}[\w ]*)", text):
            code = re.search(r"<Code>\s*([\w.:-]+)\s*</Code>", text)
            reason = f"the server answered {status[1]}" + (f" ({code[1]})" if code else "")
        else:
            causes = re.findall(r'(?:message|error): "(.*)"', text)[-1:]
            reason = ": ".join([text.partition("\n")[0], *causes])
            reason = re.sub(r"(?<=://)[^\s/]*@|\?\S+", "", reason)

        if re.search(_WRONG_REGION, text):
            reason += "; set the bucket's region in the URL, or in AWS_REGION"

        for variable, value in self._settings.environment.items():
            if len(value) > 3 and _SECRET_VARIABLE.match(variable):
                reason = reason.replace(value, "***")
        return reason


def _offset(prefix: str, after: str) -> str:
    """Return the name after which a listing starts, or "" to list the whole folder.

    The wanted names begin with `prefix` and sort after `after`. The result sorts shortly before
    them, and is cut to a name that obstore accepts.
    """
    before = prefix[:-1]
    if re.fullmatch("[1-9b-z]", prefix[-1:]):
        before += chr(ord(prefix[-1]) - 1) + "zz"
    match = re.match(r"([\w-][\w.-]*/?)*", max(before, after), re.ASCII)
    offset = match[0].rstrip("/") if match else ""
    return offset if offset > prefix.rpartition("/")[0] else ""


def _error_class(scheme: str, action: str, kind: str, text: str) -> type[StorageError]:
    # obstore takes every 409 for an existing object, but only a code like BlobAlreadyExists
    # says so. S3's OperationAborted and ConditionalRequestConflict mean "try again".
    is_conflict = "status code: 409" in text and not re.search(r"<Code>\w*AlreadyExists<", text)
    if kind == "AlreadyExistsError" and not is_conflict:
        return ObjectExistsError

    # A proxy whose server is down may answer 404 too, so only the store's own error code counts.
    is_missing = "NoSuchKey" in text if scheme == "s3" else not re.search(_NO_BUCKET, text)
    if kind == "FileNotFoundError" and action in ("read", "delete") and is_missing:
        return ObjectMissingError
    if kind in ("setup", "NotImplementedError") or "status code: 501" in text:
        return StorageError
    return TargetUnavailableError  # also for a refusal: permissions and tokens change over time
