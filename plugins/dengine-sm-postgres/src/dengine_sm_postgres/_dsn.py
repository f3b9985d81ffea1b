"""Turns a connection string into libpq's parameters for each server.

libpq reads the service file, the `PG*` variables and the password file. This module only splits
the string: libpq's own errors would quote the password, and it refuses forms that are in use, such
as `postgresql+driver://`, a raw `@` in a password, and settings of the session.
"""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Mapping
from typing import Any
from urllib.parse import parse_qsl, unquote

from dengine_sm.errors import ConfigError

_FORM = "expected postgresql://USER@HOST:PORT,HOST:PORT/DATABASE, or key=value pairs"
_PAIR = re.compile(r"\s*(\w+)\s*=\s*(?:'((?:\\.|[^\\'])*)'|((?:\\.|[^\\\s'])+))\s*")
_BOOLEANS = dict.fromkeys(("true", "1", "on", "yes"), True)
_BOOLEANS |= dict.fromkeys(("false", "0", "off", "no"), False)
_OWN = "schema", "pgbouncer", "allow_fsync_off", "timeout_s"
_MAY_BE_EMPTY = "host", "port", "dbname", "user", "password"
_MAY_HAVE_AT = re.compile(
    r"user|password|passfile|host|dbname|database|service|options|role|search_path|krbsrvname"
    r"|ssl\w+|\w*application_name|\w+\.[\w.]+"
)
_RED_HAT_DIRECTORY = "/etc/sysconfig/pgsql"


def options_of(url: str) -> dict[str, Any]:
    """Return the `[log.options]` of a URL: the plugin's own parameters, and the rest as `dsn`."""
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
    rest = "&".join(one for one in query.split("&") if unquote(one.split("=")[0]) not in options)
    return {"dsn": f"{address}?{rest}" if rest else address, **options}


def servers_of(dsn: str) -> dict[str, dict[str, str]]:
    """Return libpq's parameters for each host, by a name that has no secret."""
    given, settings = _translated(_parsed(dsn))
    found = _completed(given)
    if found.get("target_session_attrs", "any") not in ("any", "primary", "read-write"):
        raise _refusal("target_session_attrs (or PGTARGETSESSIONATTRS) must allow the primary")
    if _BOOLEANS.get(found.get("replication", "0").lower(), True):
        raise _refusal("replication is not supported; a node needs an ordinary connection")
    if not re.fullmatch(r"\s*[-+]?\d+\s*", found.get("connect_timeout", "0")):
        raise _refusal("connect_timeout is not a whole number of seconds")
    # A node has to reach standbys too, to notice their promotion.
    given |= {"target_session_attrs": "any", "client_encoding": "UTF8"}
    given |= {key: found[key] for key in ("connect_timeout", "sslkey") if key in found}
    if settings:
        given["options"] = " ".join([found.get("options", ""), *settings])
    if found.get("sslrootcert") == "system":  # the OpenSSL in psycopg's wheel has its own paths
        if not (bundle := ssl.get_default_verify_paths().cafile):
            raise _refusal("sslrootcert is system, but this host has no CA bundle; name a file")
        given |= {"sslrootcert": bundle, "sslmode": "verify-full"}
    hosts, addresses, ports = (
        found.get(key, "").split(",") for key in ("host", "hostaddr", "port")
    )
    if not all(one.isdecimal() for one in ports if one):
        raise _refusal(f"{_FORM}, with one port or one for each host")
    servers = {}
    for number in range(max(len(hosts), len(addresses))):  # libpq has compared their lengths
        host, address, port = (one[number % len(one)] for one in (hosts, addresses, ports))
        host = host.strip("[]")
        shown = address or host or "default"
        shown = f"[{shown}]" if ":" in shown and shown[0] != "/" else shown
        own = {"host": host or address, "hostaddr": address, "port": port}
        servers[f"{shown}:{port or 'default'}"] = given | own
    return servers


def conninfo(parameters: Mapping[str, str]) -> bytes:
    """Return parameters as the string that libpq reads."""
    quoted = {key: re.sub(r"['\\]", r"\\\g<0>", value) for key, value in parameters.items()}
    return os.fsencode(" ".join(f"{key}='{value}'" for key, value in quoted.items()))


def _refusal(problem: str) -> ConfigError:
    return ConfigError(f"log.options.dsn: {problem}")


def _translated(pairs: dict[str, str]) -> tuple[dict[str, str], list[str]]:
    """Return what libpq knows, in its spelling, and the rest as settings of the session."""
    from psycopg import pq  # slow to import, and `options_of` does without it

    if mode := pairs.pop("ssl", ""):  # of asyncpg and JDBC
        if mode.lower() in _BOOLEANS:
            mode = "require" if _BOOLEANS[mode.lower()] else "disable"
        if pairs.setdefault("sslmode", mode) != mode:
            raise _refusal("ssl contradicts sslmode; keep only sslmode")
    known = {one.keyword.decode() for one in pq.Conninfo.get_defaults()} | {"requiressl"}
    given, settings = {}, []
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
    """Let libpq check the parameters, and add those of the service and the variables."""
    from psycopg import pq

    if os.path.exists(f"{_RED_HAT_DIRECTORY}/pg_service.conf"):  # the wheel looks in Debian's
        os.environ.setdefault("PGSYSCONFDIR", _RED_HAT_DIRECTORY)
    # libpq has no call that only completes. An invalid value stops it before it opens a socket.
    stopped = pq.PGconn.connect_start(conninfo(given | {"gssencmode": "(stop)"}))
    try:
        if b"(stop)" not in stopped.error_message:
            raise _refusal(stopped.error_message.decode(errors="replace").strip())
        return {one.keyword.decode(): os.fsdecode(one.val) for one in stopped.info if one.val}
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
    return {key: _unescaped(one or two) for key, one, two in _PAIR.findall(dsn)}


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
        one.rpartition(":")[::2] if ":" in one.rpartition("]")[2] else (one, "")
        for one in map(str.strip, servers.split(","))
    ]
    hosts, ports = (
        ",".join(part.strip("[]") for part in parts) for parts in zip(*split, strict=True)
    )
    pairs = {"host": hosts, "port": ports, "dbname": database, "user": user, "password": password}
    given = parse_qsl(query.replace("+", "%2B"), keep_blank_values=True, strict_parsing=bool(query))
    given = [(key, value) for key, value in given if value or key in _OWN]
    # After a raw `?` or `/` in a password, its parts would be shown as a host, port or setting.
    if any("@" in key + value and not _MAY_HAVE_AT.fullmatch(key) for key, value in given) or (
        not re.fullmatch(r"[\d,]*", ports)
    ):
        raise ValueError
    return {key: unquote(value) for key, value in pairs.items() if value} | dict(given)
