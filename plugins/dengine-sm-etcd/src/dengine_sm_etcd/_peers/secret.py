"""The cluster's secret, and the certificates that follow from it.

Each line of the secret file is 32 random bytes in hex, and stands for one CA. The CA's Ed25519 key
is the HMAC-SHA256 of `dengine-sm peers/1 CA` under those bytes. The CA's name has only an
organization, which is its *fingerprint*: the first 16 hex digits of the SHA-256 of its raw public
key. A process trusts the CAs of all lines, and signs a new certificate for itself with the first.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import re
import secrets
import ssl
import stat
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path
from typing import IO, NamedTuple

from dengine_sm._bundled.logs import decode
from dengine_sm.errors import ConfigError
from dengine_sm.plugin_support import install_command

try:
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
except ModuleNotFoundError as exc:
    raise ConfigError(
        "the log peers needs the package cryptography; install it with: "
        + install_command(plugin="etcd", extra="peers")
    ) from exc

_PURPOSE = b"dengine-sm peers/1 CA"
_MOST_BYTES = 1024
_FEWEST_DIGITS = 8
"""The fewest different digits in a line. A random line has fewer only once in 10**19 times."""
# The certificates never expire. Any process with the secret can sign a new certificate, so an
# expiry would protect nothing, and would only make connections depend on the clocks.
_VALID_FROM = datetime(1970, 1, 1, tzinfo=UTC)
_VALID_UNTIL = datetime(9999, 12, 31, tzinfo=UTC)


class PemFiles(NamedTuple):
    """The descriptors of two files that have no name, so that a kill leaves no key behind."""

    authorities_fd: int
    own_fd: int

    @property
    def authorities(self) -> str:
        """The path of the CAs, in this process and in a child that inherits the descriptors."""
        return f"/dev/fd/{self.authorities_fd}"

    @property
    def own(self) -> str:
        """The path of the certificate and its key."""
        return f"/dev/fd/{self.own_fd}"


class Secret:
    """The CAs that a secret file stands for, one for each line; it makes TLS contexts and files."""

    def __init__(self, lines: Sequence[str]) -> None:
        seeds = [hmac.digest(bytes.fromhex(line), _PURPOSE, "sha256") for line in lines]
        self._keys = [Ed25519PrivateKey.from_private_bytes(seed) for seed in seeds]
        self.authorities = tuple(map(_fingerprint, self._keys))
        """The fingerprints of the trusted CAs, which are public; the first CA signs."""
        self._client: ssl.SSLContext | None = None

    def context(self) -> ssl.SSLContext:
        """Return the TLS context of a client."""
        self._client = self._client or self._loaded(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ())
        return self._client

    def server_context(self, names: Sequence[str]) -> ssl.SSLContext:
        """Return the TLS context of a server that clients reach under the given names."""
        return self._loaded(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), names)

    def _loaded(self, context: ssl.SSLContext, names: Sequence[str]) -> ssl.SSLContext:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=self._trusted().decode())

        # On macOS, /dev/fd/N shares the descriptor's offset, so each file can be read only once.
        certificate, key = self._new_identity(names)
        with _descriptor_of(certificate) as certificate_fd, _descriptor_of(key) as key_fd:
            context.load_cert_chain(f"/dev/fd/{certificate_fd}", f"/dev/fd/{key_fd}")
        return context

    @contextmanager
    def pem_files(self, names: Sequence[str]) -> Iterator[PemFiles]:
        """Yield the CAs and a new certificate as files, for a child process on Linux."""
        identity = b"".join(self._new_identity(names))
        with _descriptor_of(self._trusted()) as authorities_fd, _descriptor_of(identity) as own_fd:
            yield PemFiles(authorities_fd, own_fd)

    def _trusted(self) -> bytes:
        return b"".join(_certificate(key, key, ()) for key in self._keys)

    def _new_identity(self, names: Sequence[str]) -> tuple[bytes, bytes]:
        """Return a new certificate and its key, both as PEM."""
        key = Ed25519PrivateKey.generate()
        private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        return _certificate(key, self._keys[0], names), private


def new_line() -> str:
    """Return a new random secret."""
    return secrets.token_hex(32)


def read_secret(path: Path | None) -> Secret:
    """Read a secret file, or raise a `ConfigError` that quotes none of it."""
    assert path is not None  # the options require it
    try:
        with path.open("rb") as file:
            content = file.read(_MOST_BYTES + 1)
    except FileNotFoundError:
        raise ConfigError(
            f"secret_file: {path} does not exist. Copy it from a host of the cluster; for a new "
            "cluster, run 'dengine-sm peers init URL' on one host. If all hosts have lost it, keep "
            "their directories, and see 'dengine-sm peers salvage --help'"
        ) from None
    except OSError as exc:
        raise ConfigError(f"secret_file: cannot read {path}: {exc.strerror}") from None

    try:
        lines = decode(content).lower().split() if len(content) <= _MOST_BYTES else []
    except ValueError as exc:
        raise ConfigError(
            f"secret_file: expected lines of 64 random hex digits in {path}; {exc}"
        ) from None

    if not lines or not all(map(_is_random, lines)):
        raise ConfigError(
            f"secret_file: expected a few lines of 64 random hex digits in {path}, as 'dengine-sm "
            "peers init' writes. A password will not do: a certificate lets anyone test guesses"
        )
    return Secret(lines)


def warning_on_mode(path: Path | None) -> str:
    """Return a warning if all users may read the secret file; otherwise an empty text.

    The remedy in the warning always leaves the file readable for the user of this process.
    """
    assert path is not None  # the options require it
    status = path.stat()
    if not status.st_mode & stat.S_IROTH:
        return ""

    # A directory that is closed to others protects the file. Do not warn of a file that is mounted
    # alone either, as Compose does it, because a container cannot see that file's real directory.
    target = path.resolve()
    if _is_mounted(target) or not all(
        folder.stat().st_mode & stat.S_IXOTH for folder in target.parents
    ):
        return ""

    if status.st_uid == os.geteuid():
        remedy = "run 'chmod 600' on it"
    elif status.st_gid in (os.getegid(), *os.getgroups()):
        remedy = "give it the mode 0440, with which this keeper reads it through its group"
    else:
        remedy = (
            f"keep it in a directory that is closed to others, or give it the group {os.getegid()} "
            "and only then the mode 0440"
        )
    return f"all users may read {path}; {remedy}"


def _is_mounted(path: Path) -> bool:
    """Tell whether a file is a mount point; `os.path.ismount` misjudges files of an overlay."""
    escaped = re.sub(rb"[ \t\n\\]", lambda match: b"\\%03o" % match[0][0], bytes(path))
    with suppress(OSError):
        mounts = Path("/proc/self/mountinfo").read_bytes().splitlines()
        return any(mount.split(b" ")[4] == escaped for mount in mounts)
    return False


def _is_random(line: str) -> bool:
    return bool(re.fullmatch("[0-9a-f]{64}", line)) and len(set(line)) >= _FEWEST_DIGITS


@contextmanager
def _descriptor_of(content: bytes) -> Iterator[int]:
    with _unnamed_file() as file:
        file.write(content)
        file.seek(0)
        yield file.fileno()


def _unnamed_file() -> IO[bytes]:
    if not hasattr(os, "memfd_create"):  # some builds of Python lack it
        memory = "/dev/shm"  # noqa: S108 - the file is private, and has no name
        return tempfile.TemporaryFile(
            buffering=0, dir=memory if os.access(memory, os.W_OK) else None
        )
    return open(os.memfd_create("peers"), "wb", buffering=0)


def _fingerprint(key: Ed25519PrivateKey) -> str:
    return hashlib.sha256(key.public_key().public_bytes_raw()).hexdigest()[:16]


def _subject(key: Ed25519PrivateKey) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, _fingerprint(key))])


def _alternative(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def _certificate(key: Ed25519PrivateKey, signer: Ed25519PrivateKey, names: Sequence[str]) -> bytes:
    is_authority = key is signer
    builder = x509.CertificateBuilder(
        issuer_name=_subject(signer),
        subject_name=_subject(key),
        public_key=key.public_key(),
        serial_number=1 if is_authority else x509.random_serial_number(),
        not_valid_before=_VALID_FROM,
        not_valid_after=_VALID_UNTIL,
    )

    builder = builder.add_extension(x509.BasicConstraints(is_authority, None), critical=True)
    if names:
        alternatives = x509.SubjectAlternativeName(map(_alternative, names))
        builder = builder.add_extension(alternatives, critical=False)
    return builder.sign(signer, None).public_bytes(Encoding.PEM)
