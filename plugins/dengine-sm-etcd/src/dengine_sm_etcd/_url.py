"""Turns `etcd://user:password@host:port,host:port/prefix?option=value` into `[log.options]`.

No message quotes the URL: a password that was not percent-encoded can end up in any part of it.
"""

from __future__ import annotations

import re
from typing import Any
from urllib.parse import unquote

_TRANSPORTS = {"etcd": "", "etcd+http": "http://", "etcd+https": "https://", "etcds": "https://"}
_URL = re.compile(r"([^:]*)://([^/?#]*)([^?#]*)(?:\?([^#]*))?")
_MEMBER = re.compile(r"([\w.-]+|\[[0-9a-fA-F:.]+\])(?::([0-9]{1,5}))?")
_DEFAULT_PORT = 2379
_ENCODING = "percent-encode '/', '?', '#' and '%' in a password, and '@' after the hosts"


def url_options(url: str) -> dict[str, Any]:
    """Return the options that a URL stands for; the options class checks their values.

    Raises:
        ValueError: the URL is malformed, or sets an option twice.
    """
    match = _URL.fullmatch(url)
    if not match or "@" in url[match.end(2) :]:
        raise ValueError(f"expected etcd://[USER:PASSWORD@]HOST:PORT[/PREFIX]; {_ENCODING}")

    scheme, authority, path, query = match.groups("")
    if (transport := _TRANSPORTS.get(scheme.lower())) is None:
        raise ValueError(f"expected one of the schemes {', '.join(_TRANSPORTS)}")

    credentials, _, members = authority.rpartition("@")
    options: dict[str, Any] = {
        "endpoints": [
            transport + _address(*numbered) for numbered in enumerate(members.split(","), 1)
        ]
    }
    user, _, password = credentials.partition(":")
    options |= {
        name: _decoded(text) for name, text in [("user", user), ("password", password)] if text
    }
    if prefix := _decoded(path).rstrip("/"):
        options["prefix"] = f"{prefix}/"  # so that a final slash does not name a second log

    for parameter in filter(None, query.split("&")):
        name, has_value, value = map(_decoded, parameter.partition("="))
        if name.lower() in ("endpoints", "user", "password"):
            raise ValueError(f"{name} is no parameter; expected etcd://USER:PASSWORD@HOST:PORT")
        if not has_value:
            raise ValueError("a parameter of the URL has no value, expected NAME=VALUE")
        if name in options:
            raise ValueError(f"the URL sets {name!r} twice")
        options[name] = value

    return options


def _address(number: int, member: str) -> str:
    match = _MEMBER.fullmatch(member.strip())
    if not match or not 0 < (port := int(match[2] or _DEFAULT_PORT)) < 1 << 16:
        raise ValueError(f"host {number} of the URL is not HOST, HOST:PORT or [IPV6]:PORT")
    return f"{match[1].lower()}:{port}"


def _decoded(text: str) -> str:
    try:
        return unquote(text, errors="strict")
    except UnicodeError:
        raise ValueError(f"the URL's percent-encoding is not UTF-8; {_ENCODING}") from None
