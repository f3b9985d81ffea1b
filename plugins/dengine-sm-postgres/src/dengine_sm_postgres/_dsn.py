"""Reads a connection string, in either of libpq's forms."""

from __future__ import annotations

import re
from urllib.parse import parse_qsl, unquote, urlencode

from dengine_sm.errors import ConfigError

_FORM = "expected postgresql://USER@HOST:PORT,HOST:PORT/DATABASE, or key=value pairs"
_PAIR = re.compile(r"\s*(\w+)\s*=\s*(?:'((?:\\.|[^\\'])*)'|((?:\\.|[^\\\s'])+))\s*")
_NOT_FOR_THE_DRIVER = {
    "connect_timeout": "set timeout_s instead",
    "pgbouncer": "set pgbouncer = true in [log.options] instead",
    "ssl": "use sslmode",
    "hostaddr": "use host",
    "channel_binding": "remove it; sslmode=verify-full authenticates the server",
    "keepalives": "remove it; nodes notice a dead connection by themselves",
}


def servers_of(dsn: str) -> dict[str, str]:
    """Return a URI for each host, by a name that has no secret; errors quote nothing."""
    try:
        pairs = _of_uri(dsn.strip()) if "://" in dsn.split("=")[0] else _of_pairs(dsn)
    except ValueError:
        raise ConfigError(f"log.options.dsn: {_FORM}; percent-encode a password in a URI") from None
    if not pairs:
        raise ConfigError(f"log.options.dsn is not set: {_FORM}")
    if pairs.pop("target_session_attrs", "any") not in ("any", "primary", "read-write"):
        raise ConfigError("log.options.dsn: target_session_attrs: a node needs the primary")
    for key, advice in _NOT_FOR_THE_DRIVER.items():
        if key in pairs:
            raise ConfigError(f"log.options.dsn: {key} has no effect; {advice}")
    # With other separators, such as semicolons, a password would be shown as part of a name.
    if any("=" in pairs.get(key, "") for key in ("host", "user", "dbname")):
        raise ConfigError(f"log.options.dsn: {_FORM}, separated by spaces")
    hosts, ports = pairs.pop("host", "").split(","), pairs.pop("port", "").split(",")
    if len(ports) not in (1, len(hosts)) or not all(one.isdecimal() for one in ports if one):
        raise ConfigError(f"log.options.dsn: {_FORM}, with one port or one for each host")
    servers = {}
    for host, port in zip(hosts, ports * len(hosts), strict=False):
        host = f"[{host}]" if ":" in host and host[0] != "/" else host
        query = {
            key: value for key, value in {**pairs, "host": host, "port": port}.items() if value
        }
        servers[f"{host or 'default'}:{port or 'default'}"] = f"postgresql://?{urlencode(query)}"
    return servers


def _of_pairs(dsn: str) -> dict[str, str]:
    if _PAIR.sub("", dsn).strip():
        raise ValueError
    return {key: re.sub(r"\\(.)", r"\1", one or two) for key, one, two in _PAIR.findall(dsn)}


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
    return {key: unquote(value) for key, value in pairs.items()} | dict(given)
