"""Reads a `.creds` file; the client library's reader hangs or crashes on a half-written file."""

from __future__ import annotations

import base64
import re
from pathlib import Path

from nats.errors import Error as NatsError

_FORM = re.compile(rb"(?s)BEGIN (NATS USER JWT|USER NKEY SEED)[^\n]*\n\s*(\S+)")


class CredsFile:
    """A user's JWT and seed, which are read whenever a server asks for them."""

    def __init__(self, path: Path) -> None:
        self._path = path.absolute()
        self._jwt = b""

    def sign(self, nonce: str) -> bytes:
        """Read the file, and return the signature of a server's nonce.

        Raises:
            NatsError: the file is not readable, or not complete.
        """
        import nkeys  # type: ignore[import-untyped]  # slow to import, and rarely needed

        what = f"log.options.credentials: cannot read {self._path}"
        try:
            parts = dict(reversed(_FORM.findall(self._path.read_bytes())))
            key = nkeys.from_seed(bytearray(parts[b"USER NKEY SEED"]))
            self._jwt = parts[b"NATS USER JWT"].decode("ascii").encode()
            return base64.b64encode(key.sign(nonce.encode()))
        except OSError as exc:
            raise NatsError(f"{what}: {exc.strerror}") from exc
        except Exception:  # nkeys raises several classes, whose texts may quote the seed
            raise NatsError(f"{what}: expected a whole user JWT and seed") from None

    def jwt(self) -> bytes:
        """Return the JWT that belongs to the latest signature."""
        return self._jwt
