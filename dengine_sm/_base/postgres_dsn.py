"""Turns a connection string into libpq's parameters for each server.

The log `postgres` and a mirror that writes to PostgreSQL share these rules. They are here and not
in the plugin, because a mirror needs no plugin. Released versions of the `postgres` plugin use the
names in this module that have no leading underscore, so those names have to stay.

libpq reads the service file, the `PG*` variables and the password file. This module only splits
the string: libpq's own errors would quote the password, and it refuses forms that are in use, such
as `postgresql+driver://`, a raw `@` in a password, and settings of the session.
"""

from __future__ import annotations

import os
import re
import ssl
import tempfile
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import parse_qsl, unquote

from dengine_sm.errors import ConfigError

if TYPE_CHECKING:
    from psycopg.pq.abc import PGconn

SETTINGS = "session settings"
"""The key, among a server's parameters, for the settings that libpq does not know.

Its value has the syntax of libpq's parameter `options`, such as `-c search_path=shop`.
"""

_FORM = "expected postgresql://[USER:PASSWORD@]HOST:PORT,HOST:PORT/DATABASE, or key=value pairs"
_PAIR = re.compile(r"\s*(\w+)\s*=\s*(?:'((?:\\.|[^\\'])*)'|((?:\\.|[^\\\s'])+))\s*")
_BOOLEANS = dict.fromkeys(("true", "1", "on", "yes"), True)
_BOOLEANS |= dict.fromkeys(("false", "0", "off", "no"), False)
_OWN = "schema", "pgbouncer", "allow_fsync_off", "timeout_s"
_MAY_BE_EMPTY = "host", "port", "dbname", "user", "password"
_MAY_HAVE_AT = re.compile(
    r"(?i)user|password|passfile|host|dbname|database|service|options|role|krbsrvname|requirepeer"
    r"|ssl\w+|[a-z]+[_.][\w.]+"
)
"""Matches the names of the parameters that take free text, so that their values may contain `@`.

The last alternative matches the settings of the server, such as `search_path`.
"""
_SOCKET_DIRECTORIES = "/var/run/postgresql", "/run/postgresql", "/tmp", "/private/tmp"  # noqa: S108
_RED_HAT_DIRECTORY = "/etc/sysconfig/pgsql"
_HIDING_SERVICE = threading.Lock()


def options_of(url: str) -> dict[str, Any]:
    """Return the `[log.options]` of a URL: the log's own parameters, and the rest as `dsn`."""
    pairs = _parsed(url)
    options: dict[str, Any] = {}
    if "schema" in pairs:
        options["schema"] = pairs["schema"]

    for name in ("pgbouncer", "allow_fsync_off"):
        if name in pairs:
            if pairs[name].lower() not in _BOOLEANS:
                raise ConfigError(f"the URL's parameter {name} must be true or false")
            options[name] = _BOOLEANS[pairs[name].lower()]

    if "timeout_s" in pairs:
        try:
            options["timeout_s"] = float(pairs["timeout_s"])
        except ValueError:
            raise ConfigError("the URL's parameter timeout_s must be a number") from None

    address, _, query = url.strip().partition("?")
    rest = "&".join(pair for pair in query.split("&") if unquote(pair.split("=")[0]) not in options)
    return {"dsn": f"{address}?{rest}" if rest else address, **options}


def servers_of(dsn: str) -> dict[str, dict[str, str]]:
    """Return libpq's parameters for each server in a connection string.

    The keys of the result have the form `HOST:PORT`, and contain no secret.
    """
    pairs = _parsed(dsn)
    given, settings = _translated(pairs)
    try:
        completed = _completed(given)
    except ConfigError:
        if not (service := _of_service(given.get("service") or os.environ.get("PGSERVICE", ""))):
            raise
        given, settings = _translated(service | pairs)
        given["service"] = ""
        completed = _completed(given)

    if completed.get("target_session_attrs", "any") not in ("any", "primary", "read-write"):
        raise _refusal("target_session_attrs (or PGTARGETSESSIONATTRS) must allow the primary")
    if _BOOLEANS.get(completed.get("replication", "0").lower(), True):
        raise _refusal("replication is not supported; a node needs an ordinary connection")
    if not re.fullmatch(r"\s*[-+]?\d+\s*", completed.get("connect_timeout", "0")):
        raise _refusal("connect_timeout is not a whole number of seconds")

    # A node has to reach standbys too, to notice their promotion.
    given |= {"target_session_attrs": "any", "client_encoding": "UTF8"}
    given |= {
        key: completed[key] for key in ("connect_timeout", "sslcert", "sslkey") if key in completed
    }
    if settings:
        given |= {"options": completed.get("options", ""), SETTINGS: " ".join(settings)}

    if completed.get("sslrootcert") == "system":  # the OpenSSL in psycopg's wheel has its own paths
        if not (bundle := ssl.get_default_verify_paths().cafile):
            raise _refusal("sslrootcert is system, but this host has no CA bundle; name a file")
        given |= {"sslrootcert": bundle, "sslmode": "verify-full"}

    hosts, addresses, ports = (
        completed.get(key, "").split(",") for key in ("host", "hostaddr", "port")
    )
    if not all(port.isdecimal() for port in ports if port):
        raise _refusal(f"{_FORM}, with one port or one for each host")

    servers = {}
    for number in range(max(len(hosts), len(addresses))):  # libpq has compared their lengths
        host, address, port = (values[number % len(values)] for values in (hosts, addresses, ports))
        host = host.strip("[]")
        shown = address or host or "default"
        shown = f"[{shown}]" if ":" in shown and shown[0] != "/" else shown
        of_server = {"host": host or address, "hostaddr": address, "port": port}
        servers[f"{shown}:{port or 'default'}"] = given | of_server

    return servers


def search_path_of(dsn: str) -> str:
    """Return the first schema in the `search_path` that a connection string sets; empty if none.

    `$user` counts only if it is the only schema. Letter case and quotes are normalized, so that
    equal names compare equal.
    """
    pairs = _parsed(dsn)
    words = map(_unescaped, re.findall(r"(?:\\.|[^\\\s])+", pairs.get("options", "")))
    settings = [re.sub("^-[c-]", "", word).partition("=")[::2] for word in words]
    settings += [pair for pair in pairs.items() if pair[1]]  # sent later, so they take precedence
    path = {key.lower().replace("-", "_"): value for key, value in settings}.get("search_path", "")
    names = [
        name if name.startswith('"') else name.lower()
        for name in re.findall(r'(?:"[^"]*")+|[^\s,]+', path)
    ]
    names = [re.sub(r'^"([a-z_$][a-z0-9_$]*)"$', r"\1", name) for name in names]
    return next((name for name in names if name != "$user"), "".join(names[:1]))


def host_of(parameters: Mapping[str, str]) -> str:
    """Return a server's host; without one, the directory that has its socket, or `localhost`."""
    socket = f".s.PGSQL.{parameters['port'] or 5432}"
    directories = (
        directory
        for directory in _SOCKET_DIRECTORIES
        if os.access(f"{directory}/{socket}", os.F_OK)
    )
    return parameters["host"] or next(directories, "localhost")


def start_connecting(parameters: Mapping[str, str]) -> PGconn:
    """Begin a connection to one server with libpq, without waiting for it to be established."""
    from psycopg import pq

    with for_libpq(parameters) as given:
        return pq.PGconn.connect_start(_conninfo(given))


@contextmanager
def for_libpq(parameters: Mapping[str, str]) -> Iterator[dict[str, str]]:
    """Yield a server's parameters in the form that libpq accepts, for a block that connects.

    The session settings are appended to `options`. If `service` is empty, the variable `PGSERVICE`
    is hidden during the block, so that libpq reads no service file.
    """
    given = dict(parameters)
    if settings := given.pop(SETTINGS, ""):
        given["options"] += f" {settings}"
    if given.get("service") != "":
        yield given
        return

    del given["service"]
    with _HIDING_SERVICE:  # no parameter makes libpq ignore the variable
        os.unsetenv("PGSERVICE")
        try:
            yield given
        finally:
            if "PGSERVICE" in os.environ:
                os.putenv("PGSERVICE", os.environ["PGSERVICE"])


class KeyPaths(NamedTuple):
    """The user's file with a private key, and a file with that key that libpq accepts."""

    given: str
    usable: str


@contextmanager
def private_key(parameters: Mapping[str, str]) -> Iterator[KeyPaths]:
    """Yield the paths of the client's private key.

    libpq refuses a key that others may read, whereas release 0.3.0 accepted it. Such a key is
    therefore copied to a temporary file, which lasts for the block.
    """
    key = _key_file(parameters)
    if not (os.access(key, os.R_OK) and _is_too_open(key.stat())):
        yield KeyPaths(str(key), str(key))
        return

    try:
        directory = tempfile.gettempdir()
    except OSError:
        text = f"others may read the private key {key}; give it the mode 0600, or set TMPDIR"
        raise ConfigError(text) from None
    with tempfile.NamedTemporaryFile(buffering=0, dir=directory) as copy:
        copy.write(key.read_bytes())
        yield KeyPaths(str(key), copy.name)


def _key_file(parameters: Mapping[str, str]) -> Path:
    """Return the file with the client's private key.

    That is `sslkey` if it is set. Otherwise, it is the certificate's file if that contains a key,
    as release 0.3.0 allowed, and else libpq's default file.
    """
    if given := parameters.get("sslkey"):
        return Path(given)
    default = Path(os.path.expanduser("~/.postgresql/postgresql.key"))
    certificate = Path(parameters.get("sslcert") or default.with_suffix(".crt"))
    with suppress(OSError):
        if b"PRIVATE KEY-----" in certificate.read_bytes():
            return certificate
    return default


def _is_too_open(key: os.stat_result) -> bool:
    """Tell whether libpq would refuse a key file because other users have access to it.

    If root owns the file, its group may read it, as is usual in Kubernetes.
    """
    return bool(key.st_mode & (0o037 if key.st_uid == 0 else 0o077))


def _conninfo(parameters: Mapping[str, str]) -> bytes:
    quoted = {key: re.sub(r"['\\]", r"\\\g<0>", value) for key, value in parameters.items()}
    return os.fsencode(" ".join(f"{key}='{value}'" for key, value in quoted.items()))


def _refusal(problem: str) -> ConfigError:
    return ConfigError(f"log.options.dsn: {problem}")


def _translated(pairs: dict[str, str]) -> tuple[dict[str, str], list[str]]:
    """Split parameters into those that libpq knows, in its spelling, and session settings."""
    from psycopg import pq  # slow to import, and `options_of` does without it

    if mode := pairs.pop("ssl", ""):  # of asyncpg and JDBC
        if mode.lower() in _BOOLEANS:
            mode = "require" if _BOOLEANS[mode.lower()] else "disable"
        if pairs.setdefault("sslmode", mode) != mode:
            raise _refusal("ssl contradicts sslmode; keep only sslmode")
    if "_" in os.environ.get("PGSSLMODE", "") and not pairs.get("service"):
        pairs = {"sslmode": os.environ["PGSSLMODE"]} | pairs
    if re.search(r"(?i)(^|,)[^,:]*[a-z][^,:]*(,|$)", pairs.get("hostaddr", "")):
        pairs.setdefault("host", pairs.pop("hostaddr"))  # asyncpg also took a name there

    known = {option.keyword.decode() for option in pq.Conninfo.get_defaults()} | {"requiressl"}
    given = {}
    settings = []
    for key, value in pairs.items():
        if (not value and key not in _MAY_BE_EMPTY) or (key, value) == ("requiressl", "0"):
            continue
        if key in _OWN:
            raise _refusal(f"{key} is no parameter of libpq; set it in [log.options] or log.url")
        if key == "sslmode":  # asyncpg also took verify_full and TLSv1_2
            given[key] = value.replace("_", "-")
        elif key in ("ssl_min_protocol_version", "ssl_max_protocol_version"):
            given[key] = value.replace("_", ".")
        elif key in known:
            given[key] = value
        elif key.lower() not in ("timezone", "datestyle"):  # they cannot affect the log
            settings.append("-c " + re.sub(r"[\s\\]", r"\\\g<0>", f"{key}={value}"))

    return given, settings


def _completed(given: dict[str, str]) -> dict[str, str]:
    """Let libpq check parameters, and complete them from the service file and `PG*` variables."""
    # The libpq in psycopg's wheel looks for the service file in Debian's directory.
    if os.path.exists(f"{_RED_HAT_DIRECTORY}/pg_service.conf"):
        os.environ.setdefault("PGSYSCONFDIR", _RED_HAT_DIRECTORY)

    # libpq has no call that only completes parameters. So this starts a connection with an invalid
    # value, which stops libpq before it opens a socket.
    stopped = start_connecting(given | {"gssencmode": "(stop)"})
    try:
        if b"(stop)" not in stopped.error_message:
            raise _refusal(stopped.error_message.decode(errors="replace").strip())
        return {
            option.keyword.decode(): os.fsdecode(option.val)
            for option in stopped.info
            if option.val
        }
    finally:
        stopped.finish()


def _of_service(name: str) -> dict[str, str]:
    """Read the parameters of the service `name` from PostgreSQL's service file; empty on failure.

    This is the fallback for a service that libpq refuses. Release 0.3.0 accepted in a service file
    every parameter that a `dsn` may have, also those that libpq does not know.
    """
    of_user = os.environ.get("PGSERVICEFILE") or os.path.expanduser("~/.pg_service.conf")
    system = Path(os.environ.get("PGSYSCONFDIR") or "/etc/postgresql-common", "pg_service.conf")
    for path in filter(os.path.exists, (Path(of_user), system) if name else ()):
        try:
            text = path.read_text()
        except (OSError, ValueError):
            break

        if section := re.search(rf"(?ms)^\s*\[{re.escape(name)}\].*?$(.*?)(^\s*\[|\Z)", text):
            lines = map(str.strip, section[1].splitlines())
            split = [line.partition("=") for line in lines if line and not line.startswith("#")]
            if not all(key.isidentifier() and key != "service" and eq for key, eq, _ in split):
                break
            pairs = {key: value for key, _, value in reversed(split)}  # the first one counts
            if "database" in pairs:
                pairs.setdefault("dbname", pairs.pop("database"))
            return pairs

    return {}


def _parsed(dsn: str) -> dict[str, str]:
    if not dsn.strip():
        raise ConfigError(f"log.options.dsn is not set: {_FORM}")

    try:
        pairs = _of_uri(dsn.strip()) if "://" in dsn.split("=")[0] else _of_pairs(dsn)
    except ValueError:
        raise _refusal(f"{_FORM}; percent-encode a password in a URI") from None

    if "database" in pairs:
        pairs.setdefault("dbname", pairs.pop("database"))

    for key, value in pairs.items():
        if "\0" in key + value:
            raise _refusal("it contains a NUL character")
        # With other separators, such as semicolons, messages would show the password in a value.
        is_name = key in ("host", "user", "dbname")
        if key != "password" and re.search("=" if is_name else "(?i)password *=", f"{key} {value}"):
            raise _refusal(f"{_FORM}, separated by spaces")

    return pairs


def _unescaped(text: str) -> str:
    return re.sub(r"\\(.)", r"\1", text)


def _of_pairs(dsn: str) -> dict[str, str]:
    if _PAIR.sub("", dsn).strip():
        raise ValueError
    return {key: _unescaped(in_quotes or bare) for key, in_quotes, bare in _PAIR.findall(dsn)}


def _of_uri(uri: str) -> dict[str, str]:
    scheme, _, rest = uri.partition("://")
    rest, _, query = rest.partition("?")
    servers, _, database = rest.partition("/")
    login, _, servers = servers.rpartition("@")
    user, _, password = login.partition(":")
    if (
        scheme.lower().partition("+")[0] not in ("postgres", "postgresql")
        or "@" in database + query.partition("=")[0]
    ):
        raise ValueError

    split = [
        server.rpartition(":")[::2] if ":" in server.rpartition("]")[2] else (server, "")
        for server in map(str.strip, servers.split(","))
    ]
    hosts, ports = (
        ",".join(part.strip("[]") for part in parts) for parts in zip(*split, strict=True)
    )
    pairs = {"host": hosts, "port": ports, "dbname": database, "user": user, "password": password}
    given = parse_qsl(query.replace("+", "%2B"), keep_blank_values=True, strict_parsing=bool(query))
    given = [(key, value) for key, value in given if value or key in _OWN]
    # A password with an unescaped `?` or `/` is split at that character. Such a URL is refused,
    # because messages would show the parts of the password as a host, a port or a setting.
    if any("@" in key + value and not _MAY_HAVE_AT.fullmatch(key) for key, value in given) or (
        not re.fullmatch(r"[\d,]*", ports)
    ):
        raise ValueError

    return {key: unquote(value) for key, value in pairs.items() if value} | dict(given)
