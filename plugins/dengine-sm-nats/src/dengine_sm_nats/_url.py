"""Turns a `nats://` URL into `[log.options]`.

No error quotes a part of the URL. If a password has an unescaped `/` or `?`, a piece of it is
parsed as another part of the URL, so any part may be secret.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from urllib.parse import unquote

import attrs

from dengine_sm_nats.options import NatsLogOptions

_FORM = "nats://[USER:PASSWORD@|TOKEN@]HOST[:PORT][,HOST[:PORT]...][/STREAM][?OPTION=VALUE&...]"
_ESCAPE = "in a password or token, write '/', '?' and '#' as %2F, %3F and %23"
_SERVER_SCHEMES = {"nats": "nats", "nats+tls": "tls"}
_HOST = re.compile(r"([\w.-]+|\[[0-9A-Fa-f:.]+\])(?::([0-9]{1,5}))?")
_DEFAULT_PORT = 4222
_NUMBERS = ("replicas", "max_bytes", "timeout_s")


def url_options(url: str) -> dict[str, Any]:
    """Return the options that a URL stands for.

    Raises:
        ValueError: the URL is malformed, or has an unknown or repeated parameter.
    """
    scheme, _, rest = url.strip().partition("://")
    if (server_scheme := _SERVER_SCHEMES.get(scheme.lower())) is None:
        raise ValueError("expected a URL that begins with nats:// or nats+tls://")
    if "#" in rest:
        raise ValueError(f"the URL has a '#'; {_ESCAPE}")

    location, _, query = rest.partition("?")
    # NATS's own tools list whole URLs, each with the scheme and the credentials.
    *others, last = location.split(f",{scheme}://")
    last, _, path = last.partition("/")
    addresses = [server.rpartition("@") for server in (*others, last)]
    hosts = [host for _, _, listed in addresses for host in listed.split(",")]
    options: dict[str, Any] = {"servers": [f"{server_scheme}://{_address(host)}" for host in hosts]}
    logins = {login for login, _, _ in addresses if login}
    if len(logins) > 1:
        raise ValueError("the servers of the URL have different credentials; expected the same")

    for login in logins:
        user, colon, password = map(unquote, login.partition(":"))
        options |= {"user": user, "password": password} if colon else {"token": user}

    if stream := unquote(path.removesuffix("/")):
        if not re.fullmatch(r"[A-Za-z0-9_-]+", stream):
            raise ValueError(
                f"the URL's path names the stream: expected letters, digits, '-' and '_'; {_ESCAPE}"
            )
        options["stream"] = stream

    for name, value in _parameters(query):
        if name in options:
            raise ValueError(f"the URL gives {name} twice")
        options[name] = value

    return options


def _address(text: str) -> str:
    match = _HOST.fullmatch(text.strip())
    if match is None or not 0 < (port := int(match[2] or _DEFAULT_PORT)) < 65536:
        raise ValueError(f"the URL has a malformed host or port: expected {_FORM}; {_ESCAPE}")
    return f"{match[1].lower()}:{port}"


def _parameters(query: str) -> Iterator[tuple[str, Any]]:
    known = [field.name for field in attrs.fields(NatsLogOptions) if field.name != "servers"]
    for number, parameter in enumerate(filter(None, query.split("&")), 1):
        name, _, value = map(unquote, parameter.partition("="))
        if name not in known:
            raise ValueError(
                f"parameter {number} of the URL is unknown: expected one of {', '.join(known)}; "
                f"{_ESCAPE}"
            )
        if not value:
            raise ValueError(f"the URL's parameter {name} has no value")
        yield name, _number(value) if name in _NUMBERS else value


def _number(text: str) -> float | str:
    """Convert a plain number; a number with a unit stays text, as in a configuration file."""
    for kind in (int, float):
        with suppress(ValueError):
            return kind(text)
    return text
