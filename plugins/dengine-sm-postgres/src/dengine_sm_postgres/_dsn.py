"""Reads a connection string as libpq does: then a service file, then the `PG*` variables."""

from __future__ import annotations

import getpass
import os
import re
import ssl
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, unquote, urlencode

from dengine_sm.errors import ConfigError

_FORM = "expected postgresql://USER@HOST:PORT,HOST:PORT/DATABASE, or key=value pairs"
_PAIR = re.compile(r"\s*(\w+)\s*=\s*(?:'((?:\\.|[^\\'])*)'|((?:\\.|[^\\\s'])+))\s*")
_FIELD = r"((?:\\.|[^\\:])*)"
_PASSWORD_LINE = re.compile(":".join([_FIELD] * 5))
_VARIABLES = {
    key: "PG" + key.upper().replace("_", "")
    for key in (
        *("host", "hostaddr", "port", "user", "password", "passfile", "service", "options"),
        *("sslmode", "sslcert", "sslkey", "sslrootcert", "sslcrl", "sslcrldir", "sslcertmode"),
        *("sslsni", "sslcompression", "sslnegotiation", "requiressl", "requirepeer"),
        *("ssl_min_protocol_version", "ssl_max_protocol_version", "require_auth"),
        *("channel_binding", "gssencmode", "gssdelegation", "gsslib", "krbsrvname"),
        *("target_session_attrs", "load_balance_hosts", "min_protocol_version"),
    )
} | {
    "dbname": "PGDATABASE",
    "application_name": "PGAPPNAME",
    "connect_timeout": "PGCONNECT_TIMEOUT",
}
_SYSTEM_DIRECTORIES = "postgresql-common", "sysconfig/pgsql"
_NOTICED = "remove it; nodes notice a dead connection by themselves"
_LACKING = "the driver, asyncpg, lacks it"
_NOT_FOR_THE_DRIVER: dict[str, tuple[tuple[str, ...], str]] = {
    "pgbouncer": ((), "set pgbouncer = true in [log.options] instead"),
    "ssl": ((), "use sslmode"),
    "requiressl": (("0",), "use sslmode"),
    "target_session_attrs": (("any", "primary", "read-write"), "a node needs the primary"),
    "load_balance_hosts": (("disable", "random"), "expected disable or random"),
    "channel_binding": (
        ("disable", "prefer"),
        "remove it; sslmode=verify-full authenticates the server",
    ),
    "gssencmode": (("disable", "prefer"), "use sslmode"),
    "gssdelegation": (("0",), _LACKING),
    "sslsni": (("1",), "the driver always sends the host's name"),
    "sslcompression": (("0",), _LACKING),
    "sslcertmode": (("allow",), _LACKING),
    "sslcrldir": ((), "use sslcrl"),
    "require_auth": ((), _LACKING),
    "requirepeer": ((), _LACKING),
    "min_protocol_version": (("3.0",), _LACKING),
    "replication": (("0", "off", "false", "no"), "a node needs an ordinary connection"),
    "keepalives": (("0",), _NOTICED),
    "keepalives_idle": (("0",), _NOTICED),
    "keepalives_interval": (("0",), _NOTICED),
    "keepalives_count": (("0",), _NOTICED),
    "tcp_user_timeout": (("0",), _NOTICED),
}
"""For each parameter, the values that ask for what a node does anyway, and advice for others."""


_BOOLEANS = dict.fromkeys(("true", "1", "on", "yes"), True) | dict.fromkeys(
    ("false", "0", "off", "no"), False
)


def options_of(url: str) -> dict[str, Any]:
    """Return the `[log.options]` of a URL: the plugin's own parameters, and the rest as `dsn`."""
    pairs = _parsed(url)
    options: dict[str, Any] = {}
    if "schema" in pairs:
        options["schema"] = pairs["schema"]
    for name in ("pgbouncer",):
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


def servers_of(dsn: str) -> dict[str, str]:
    """Return a URI for each host, by a name that has no secret; errors quote nothing."""
    pairs = _completed(_parsed(dsn))
    # With other separators, such as semicolons, a password would be shown as part of a name.
    if any("=" in pairs.get(key, "") for key in ("host", "user", "dbname")):
        raise ConfigError(f"log.options.dsn: {_FORM}, separated by spaces")
    hosts, ports = pairs.pop("host", "").split(","), pairs.pop("port", "").split(",")
    if len(ports) not in (1, len(hosts)) or not all(one.isdecimal() for one in ports if one):
        raise ConfigError(f"log.options.dsn: {_FORM}, with one port or one for each host")
    servers = {}
    for host, port in zip(hosts, ports * len(hosts), strict=False):
        if not port and os.environ.get("PGPORT"):  # which the driver would take for an empty one
            port = "5432"
        if host.startswith("@") or (not host and os.environ.get("PGHOST")):
            raise ConfigError("log.options.dsn: host: expected a name, an address or a directory")
        host = f"[{host}]" if ":" in host and host[0] != "/" else host
        query = {
            key: value for key, value in {**pairs, "host": host, "port": port}.items() if value
        }
        servers[f"{host or 'default'}:{port or 'default'}"] = f"postgresql://?{urlencode(query)}"
    return servers


def arguments_of(uri: str) -> dict[str, Any]:
    """Return the driver's arguments for a URI of `servers_of`; reads the password file anew."""
    pairs = dict(parse_qsl(uri.partition("?")[2]))
    arguments: dict[str, Any] = {}
    if (timeout_s := int(pairs.pop("connect_timeout", 0))) > 0:
        arguments["timeout"] = max(timeout_s, 2)  # libpq's minimum
    if "password" not in pairs:
        arguments["password"] = _stored_password(pairs)
    return {"dsn": f"postgresql://?{urlencode(pairs)}", **arguments}


def _stored_password(pairs: dict[str, str]) -> str | None:
    """Read the password file; the driver keeps its backslashes, and ignores socket directories."""
    path = Path(pairs.get("passfile") or os.path.expanduser("~/.pgpass"))
    try:
        if path.stat().st_mode & 0o077:
            return None  # the driver warns of it
        lines = path.read_text(errors="replace").splitlines()
    except OSError:
        return None
    user, host = pairs.get("user") or getpass.getuser(), pairs.get("host", "localhost").strip("[]")
    wanted = host, pairs.get("port", "5432"), pairs.get("dbname", user), user
    for match in filter(None, map(_PASSWORD_LINE.match, lines)):
        *fields, password = match.groups()
        if all(
            one == "*" or _unescaped(one) == own for one, own in zip(fields, wanted, strict=True)
        ):
            return _unescaped(password)
    return None


def _parsed(dsn: str) -> dict[str, str]:
    if not dsn.strip():
        raise ConfigError(f"log.options.dsn is not set: {_FORM}")
    try:
        pairs = _of_uri(dsn.strip()) if "://" in dsn.split("=")[0] else _of_pairs(dsn)
    except ValueError:
        raise ConfigError(f"log.options.dsn: {_FORM}; percent-encode a password in a URI") from None
    if "database" in pairs:
        pairs.setdefault("dbname", pairs.pop("database"))
    return pairs


def _completed(given: dict[str, str]) -> dict[str, str]:
    """Add the service and the variables, and translate or refuse what the driver lacks."""
    pairs = {key: os.environ[name] for key, name in _VARIABLES.items() if os.environ.get(name)}
    sources = {key: f"{_VARIABLES[key]}, for log.options.dsn" for key in pairs}
    if service := given.get("service", pairs.get("service")):
        found = _of_service(service)
        pairs |= found
        sources |= dict.fromkeys(found, f"the service {service!r} of log.options.dsn")
    pairs |= given
    pairs.pop("service", None)

    def refusal(key: str, problem: str) -> ConfigError:
        return ConfigError(
            f"{'log.options.dsn' if key in given else sources[key]}: {key} {problem}"
        )

    for key, (harmless, advice) in _NOT_FOR_THE_DRIVER.items():
        if pairs.pop(key, "") not in ("", *harmless):
            raise refusal(key, f"is not supported; {advice}")
    for key, name in _VARIABLES.items():  # the driver would fall back on the variable
        if pairs.get(key) == "" and key not in ("host", "port") and os.environ.get(name):
            raise refusal(key, f"is empty, but {name} is set; remove one of them")
    if not re.fullmatch(r"\s*[-+]?\d+\s*", pairs.get("connect_timeout") or "0"):
        raise refusal("connect_timeout", "is not a whole number of seconds")
    if pairs.get("sslrootcert") == "system":
        if pairs.setdefault("sslmode", "verify-full") != "verify-full":
            raise refusal("sslrootcert", "is system, which needs sslmode=verify-full")
        if not (bundle := ssl.get_default_verify_paths().cafile):
            raise refusal("sslrootcert", "is system, but this host has no CA bundle; name a file")
        pairs["sslrootcert"] = bundle
    if address := pairs.pop("hostaddr", ""):
        if pairs.get("host", "") not in ("", address):
            raise refusal("hostaddr", "is not supported together with host; keep one of them")
        pairs["host"] = address
    pairs.pop("client_encoding", None)  # the driver decodes text by itself, from UTF-8
    pairs.setdefault("application_name", pairs.pop("fallback_application_name", ""))
    # The driver reads PGTARGETSESSIONATTRS too, and a node has to reach standbys to watch them.
    return pairs | {"target_session_attrs": "any"}


def _of_service(name: str) -> dict[str, str]:
    paths = [Path(os.environ.get("PGSERVICEFILE") or os.path.expanduser("~/.pg_service.conf"))]
    if directory := os.environ.get("PGSYSCONFDIR"):
        paths.append(Path(directory, "pg_service.conf"))
    else:  # libpq has it compiled in; these are Debian's and Red Hat's
        paths += [Path("/etc", one, "pg_service.conf") for one in _SYSTEM_DIRECTORIES]
    for path in paths:
        try:
            lines = [one.strip() for one in path.read_text().splitlines()]
        except (OSError, ValueError) as exc:
            if isinstance(exc, FileNotFoundError) and str(path) != os.environ.get("PGSERVICEFILE"):
                continue
            reason = getattr(exc, "strerror", "it is not UTF-8")
            raise ConfigError(f"cannot read the service file {path}: {reason}") from None
        for start, line in enumerate(lines, 1):
            if line.startswith(f"[{name}]"):
                return _of_section(path, lines, start)
    raise ConfigError(
        f"the service {name!r} (of log.options.dsn or PGSERVICE) is not defined in "
        + " or ".join(map(str, paths))
    )


def _of_section(path: Path, lines: list[str], start: int) -> dict[str, str]:
    pairs: dict[str, str] = {}
    for number, line in enumerate(lines[start:], start + 1):
        if line.startswith("["):
            break
        if line and not line.startswith("#"):
            key, equals, value = line.partition("=")
            if not equals or not key.isidentifier() or key == "service":
                raise ConfigError(
                    f"{path}, line {number}: expected key=value, without spaces or another service"
                )
            pairs.setdefault(key, value)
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
    given = parse_qsl(query.replace("+", "%2B"), strict_parsing=bool(query))
    return {key: unquote(value) for key, value in pairs.items() if value} | dict(given)
