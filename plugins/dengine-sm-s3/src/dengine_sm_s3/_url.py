"""Reads the settings of a target from its URL and from the environment."""

from __future__ import annotations

import os
import re
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

_ENDPOINT_VARIABLES = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_NO_SECRETS = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY instead"


class Settings(NamedTuple):
    """What a helper process needs to reach the store."""

    scheme: str
    bucket: str
    prefix: str
    timeout_s: float
    environment: dict[str, str]
    """The helper's variables, which include the parameters of the URL."""


def settings_of(url: str) -> Settings:
    """Parse a URL, or raise a `ValueError` that quotes none of its values."""
    parts = urlsplit(url)
    if "@" in parts.netloc or (":" in parts.netloc and "@" in url):
        raise ValueError(f"the URL must have no credentials; {_NO_SECRETS}")
    if parts.scheme not in ("s3", "gs", "az") or not re.fullmatch(r"[\w.-]+", parts.netloc, re.A):
        raise ValueError("expected s3://BUCKET/PREFIX; name a server with ?endpoint=https://HOST")

    prefix = unquote(parts.path, errors="strict").strip("/")
    is_odd = {"", ".", ".."} & {*prefix.split("/")} or not prefix.isprintable()
    if "#" in url or (prefix and is_odd):
        raise ValueError("the prefix must have no '#', '//', '.', '..' or control character")

    parameters = _parameters(parts.scheme, parts.query)
    timeout = parameters.get("timeout_s", "10")
    if not re.fullmatch(r"[0-9]*\.?[0-9]+", timeout) or not 0 < float(timeout) <= 3600:
        raise ValueError("timeout_s: expected a number of seconds in (0, 3600]")

    environment = _s3_environment(parameters) if parts.scheme == "s3" else dict(os.environ)
    return Settings(parts.scheme, parts.netloc, prefix, float(timeout), environment)


def _parameters(scheme: str, query: str) -> dict[str, str]:
    known = ["endpoint", "region", "timeout_s"] if scheme == "s3" else ["timeout_s"]
    pairs = parse_qsl(query, keep_blank_values=True)
    for name, value in pairs:
        if re.search("(?i)key|secret|token|password", name):
            raise ValueError(f"the URL must have no credentials; {_NO_SECRETS}")
        if name not in known:
            raise ValueError(f"unknown parameter {name!r:.20}; expected {', '.join(known)}")
        if not value or not value.isprintable() or dict(pairs)[name] != value:
            raise ValueError(f"{name}: expected one value")
    return dict(pairs)


def _s3_environment(parameters: dict[str, str]) -> dict[str, str]:
    # Environment files leave empty values and line ends, which obstore would take literally.
    variables = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    variables |= {
        name: value.strip()
        for name, value in os.environ.items()
        if name.startswith("AWS_") and value.strip()
    }
    if "AWS_PROFILE" in variables and "AWS_ACCESS_KEY_ID" not in variables:
        raise ValueError(f"AWS_PROFILE is set, but profiles are not supported; {_NO_SECRETS}")

    endpoints = [
        parameters.get("endpoint"),
        *(variables.pop(name, "") for name in _ENDPOINT_VARIABLES),
    ]
    if endpoint := next(filter(None, endpoints), ""):
        if not re.fullmatch(r"(?i)https?://[^\s@?#/][^\s@?#]*", endpoint):
            raise ValueError("endpoint: expected https://HOST[:PORT] or http://, without a user")
        variables["AWS_ENDPOINT_URL"] = endpoint.rstrip("/")

    if "region" in parameters:
        variables["AWS_REGION"] = parameters["region"]
    return variables
