"""Helps the store of a shared log to keep working while its credentials are rotated."""

from __future__ import annotations

import logging
import ssl
import time
from pathlib import Path

from dengine_sm._base.concurrency.retries import doubled_s
from dengine_sm._base.system.tls import context_trusting

FIRST_PAUSE_S = 0.1
LONGEST_PAUSE_S = 5.0
UNKNOWN_PAUSE_S = 1.0

logger = logging.getLogger("dengine_sm.log")


class LoginBackoff:
    """Spaces out the logins at one server while it refuses them, from 0.1 s up to 5 s apart.

    Some providers block an address from which many logins fail. Call `check` before each login, and
    `note` after it.
    """

    def __init__(self) -> None:
        self._refusal: Exception | None = None
        self._due_s = 0.0
        self._repetitions = 0
        self._is_known = True

    def check(self) -> None:
        """Raise the server's latest refusal again, unless it is time for another login."""
        if self._refusal is None:
            return
        if (now_s := time.monotonic()) < self._due_s:
            raise self._refusal.with_traceback(None)
        # The next pause begins now, so that concurrent callers do not all log in.
        if self._is_known:
            self._repetitions += 1
            self._due_s = now_s + doubled_s(FIRST_PAUSE_S, self._repetitions, LONGEST_PAUSE_S)
        else:
            self._due_s = now_s + UNKNOWN_PAUSE_S

    def note(self, refusal: Exception | None, *, is_known: bool = True) -> None:
        """Note the server's refusal of a login, or None if it has not refused the login.

        Args:
            refusal: None also for a server that is unreachable or starting.
            is_known: False for a refusal that the plugin does not recognize, such as a proxy's.
                A failover may end that kind of refusal, so the pause stays at 1 s and does not
                grow.
        """
        if self._refusal is None:
            pause_s = FIRST_PAUSE_S if is_known else UNKNOWN_PAUSE_S
            self._due_s = time.monotonic() + pause_s
            self._repetitions = 0
        self._refusal = refusal
        self._is_known = is_known


class TlsFiles:
    """The TLS files of a client, which may be replaced while it runs.

    Args:
        ca: the root or intermediate CAs for verifying servers; None for those of the system.
        cert: the client's certificate, if it has one.
        key: the certificate's key, unless the certificate's file has it.

    Raises:
        OSError: the files cannot be used. The message names them.
    """

    def __init__(self, ca: Path | None, cert: Path | None, key: Path | None) -> None:
        # Links stay unresolved, because a rotation may point them to new files.
        self._ca, self._cert, self._key = (path and path.absolute() for path in (ca, cert, key))
        self._contents = self._read()
        self._problem = ""
        self._context = self._load()

    def context(self) -> ssl.SSLContext:
        """Return the context for a new connection, with what the files contain now.

        While the files cannot be used, as in the middle of a renewal, this logs a warning and
        returns the previous context.
        """
        if (contents := self._read()) != self._contents:
            try:
                self._context = self._load()
                self._contents = contents
                self._problem = ""
            except OSError as exc:
                if self._problem != str(exc):
                    logger.warning("%s; what was read before stays in force", exc)
                self._problem = str(exc)
        return self._context

    def _read(self) -> list[bytes | None]:
        """Return the files' contents, by which `context` notices that a file was replaced.

        Comparing the contents costs far less than loading a CA bundle for each connection.
        """
        system = ssl.get_default_verify_paths().cafile
        return [_contents(path) for path in (self._ca or system, self._cert, self._key)]

    def _load(self) -> ssl.SSLContext:
        what = f"tls_ca {str(self._ca)!r}"
        try:
            context = context_trusting(self._ca)
            if self._cert:
                what = f"tls_cert {str(self._cert)!r} or its key"
                context.load_cert_chain(self._cert, self._key, _refuse_passphrase)
        except OSError as exc:
            raise OSError(f"cannot load {what}: {exc}") from exc
        return context


def _contents(path: Path | str | None) -> bytes | None:
    try:
        return Path(path).read_bytes() if path and Path(path).is_file() else None
    except OSError:
        return None


def _refuse_passphrase() -> str:
    """Raise an error where OpenSSL would otherwise ask for a passphrase at the terminal."""
    raise OSError("the key is encrypted")
