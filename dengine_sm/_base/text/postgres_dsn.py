"""Turns a connection string into libpq's parameters for each server.

The log `postgres` and a mirror that writes to PostgreSQL share these rules. They are here and not
in the plugin, because a mirror needs no plugin.

libpq reads the service file, the `PG*` variables and the password file. This module only splits
the string: libpq's own errors would quote the password, and it refuses forms that are in use, such
as `postgresql+driver://`, a raw `@` in a password, and settings of the session.
"""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any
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
    given, settings = _translated(_parsed(dsn))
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

    return pq.PGconn.connect_start(_conninfo(for_libpq(parameters)))


def for_libpq(parameters: Mapping[str, str]) -> dict[str, str]:
    """Return a server's parameters in the form that libpq accepts.

    The session settings are appended to `options`. Without `sslkey`, the key is taken from the
    certificate's file if that has one. Call this for each connection, as the file may be replaced.
    """
    given = dict(parameters)
    if settings := given.pop(SETTINGS, ""):
        given["options"] += f" {settings}"

    certificate = given.get("sslcert") or os.path.expanduser("~/.postgresql/postgresql.crt")
    if not given.get("sslkey") and _has_private_key(Path(certificate)):
        given["sslkey"] = certificate
    return given


def _has_private_key(certificate: Path) -> bool:
    with suppress(OSError):
        return b"PRIVATE KEY-----" in certificate.read_bytes()
    return False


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

    known = {option.keyword.decode() for option in pq.Conninfo.get_defaults()} | {"requiressl"}
    given = {}
    settings = []
    for key, value in pairs.items():
        if (not value and key not in _MAY_BE_EMPTY) or (key, value) == ("requiressl", "0"):
            continue
        if key in _OWN:
            raise _refusal(f"{key} is no parameter of libpq; set it in [log.options] or log.url")
        if key in known:
            given[key] = value
        elif key.lower() not in ("timezone", "datestyle"):  # they cannot affect the log
            settings.append("-c " + re.sub(r"[\s\\]", r"\\\g<0>", f"{key}={value}"))

    return given, settings


def _completed(given: dict[str, str]) -> dict[str, str]:
    """Let libpq check parameters, and complete them from the service file and `PG*` variables."""
    from psycopg import pq

    # The libpq in psycopg's wheel looks for the service file in Debian's directory.
    if os.path.exists(f"{_RED_HAT_DIRECTORY}/pg_service.conf"):
        os.environ.setdefault("PGSYSCONFDIR", _RED_HAT_DIRECTORY)

    # libpq has no call that only completes parameters. So this starts a connection with an invalid
    # value, which stops libpq before it opens a socket.
    stopped = pq.PGconn.connect_start(_conninfo(given | {"gssencmode": "(stop)"}))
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
