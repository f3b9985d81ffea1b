"""Connects to a destination in PostgreSQL. Its URL is read like the URL of a `postgres` log."""

import re
from typing import NamedTuple

import psycopg
from psycopg.conninfo import make_conninfo

from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm._base.text import postgres_dsn
from dengine_sm._base.text.password_masking import without_secrets
from dengine_sm._mirror.database import UnavailableError, logger
from dengine_sm.errors import ConfigError

_DEFAULTS = """fallback_application_name='dengine-sm mirror' target_session_attrs=read-write
    connect_timeout=10 keepalives_idle=5 keepalives_interval=2 tcp_user_timeout=15000"""
_WRONG_SETTING = re.compile("unrecognized configuration parameter|cannot be changed")
_REFUSED_LOGIN = re.compile(
    "password|authentication|pg_hba|does not exist|denied|invalid|private key"
)
"""Matches the login failures that waiting does not cure. libpq gives them no error code."""


class Url(NamedTuple):
    """The parsed URL of a destination."""

    text: str
    schema: str
    is_pooled: bool
    servers: list[dict[str, str]]
    """The parameters of each attempt to connect."""


def parse(url: str) -> Url:
    """Read a URL, or raise `ConfigError`."""
    try:
        options = postgres_dsn.options_of(url)
        log_servers = postgres_dsn.servers_of(options["dsn"]).values()
    except ConfigError as exc:
        refusal = str(exc).removeprefix("log.options.dsn: ")
        raise ConfigError(_failure(refusal, url)) from None

    overrides = {"target_session_attrs": "read-write"}
    servers = [
        server | overrides | {"host": postgres_dsn.host_of(server)} for server in log_servers
    ]
    return Url(url, options.get("schema", "mirror"), options.get("pgbouncer", False), servers)


def connect(url: Url) -> psycopg.Connection:
    """Connect to the primary, or raise `UnavailableError` or `ConfigError`."""
    problems = []
    for server in url.servers:
        try:
            return _connect_to(server)
        except (psycopg.Error, UnicodeError) as exc:
            if _WRONG_SETTING.search(str(exc)) or not isinstance(exc, psycopg.OperationalError):
                raise ConfigError(_failure(str(exc), url.text)) from None
            problems.append(str(exc))

    text = _failure("; ".join(problems), url.text)
    raise UnavailableError(text, is_lasting=bool(_REFUSED_LOGIN.search(text)))


def _connect_to(server: dict[str, str]) -> psycopg.Connection:
    try:
        conninfo = make_conninfo(_DEFAULTS, **postgres_dsn.for_libpq(server))
        return psycopg.connect(conninfo, autocommit=True, prepare_threshold=None)
    except psycopg.OperationalError as exc:
        is_of_pooler = "unsupported startup parameter" in str(exc)
        if not (is_of_pooler and server.pop(postgres_dsn.SETTINGS, "")):
            raise

    warn_once(logger.name, "the pooler refuses the URL's settings, so these have no effect")
    return _connect_to(server)


def _failure(cause: str, url: str) -> str:
    return " ".join(without_secrets(f"cannot open the destination: {cause}", url).split())
