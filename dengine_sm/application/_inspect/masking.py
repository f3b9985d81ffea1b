"""Masks the secrets that names and URLs give away, in JSON data and in text."""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from contextlib import suppress
from functools import lru_cache
from typing import Any

from dengine_sm.application._inspect.schema_reader import MASK
from dengine_sm.application._json.writing import object_or_pairs

_WORDS = (
    r"(?:passw(?:or)?d|passphrase|passcode|secret|token|credential|authorization|cookie"
    r"|(?:api|access|account|private|signing|session|ssh)[_-]?key|card[_-]?number"
    r"|(?<![a-z])(?:pass|pwd?|pin|t?otp|cv[cv]|dsn|jwt|salt|hash(?:e[sd])?)s?(?![a-z]))"
)
_USER_INFO = re.compile(
    r'(:\\?/\\?/)(?:([^\s/:?#["]*:)(?!\d+\\?[/?#])(?:(?!:\\?/\\?/|",)\S)*|[^\s/:?#"]+)(?=@)'
)
"""A URL's password, or a user without one, which may be a token. Users forget to escape `@` and
`/`, so a password ends at the last `@`; only digits before a path are a port.
"""
_ESCAPED_USER_INFO = re.compile(r"(?i)(%3A%2F%2F)(?:(?!%2F)[^\s&])+(?=%40)")
_PARAMETER = re.compile(
    rf"(?i)((?:{_WORDS}[\w-]{{0,40}}|(?<=[?&;#_-])(?:key|sig|signature|auth))=)"
    r"""(?:'[^']*'|[^\s&"]+)"""
)
_AFTER_WORD = re.compile(rf'(?is)({_WORDS}"\s*:\s*"(?=.))(?:[^"\\]|\\.)*|({_WORDS}).+')
"""A JSON string with a secret's name. In any other syntax nothing tells where a secret ends, so
all that follows its name matches.
"""


@lru_cache(1024)
def is_secret_name(name: str) -> bool:
    """Tell whether the name of a parameter, field or dict entry suggests a secret."""
    words = re.sub(r"(?<=[a-z])(?=[A-Z])|[^A-Za-z]+", "_", name)
    return bool(re.search(_WORDS, words.lower()))


def masked_urls(text: str) -> str:
    """Return text without the credentials in its URLs and connection strings."""
    text = _ESCAPED_USER_INFO.sub(rf"\1{MASK}", _USER_INFO.sub(rf"\1\2{MASK}", text))
    return _PARAMETER.sub(rf"\1{MASK}", text)


def masked_command(text: str) -> str:
    """Return a custom machine's command, whose syntax is unknown, without apparent secrets."""
    return _AFTER_WORD.sub(lambda found: (found[1] or f"{found[2]} ") + MASK, masked_urls(text))


def masked(value: Any) -> Any:
    """Return JSON data without the credentials in URLs, and the values that have secret names."""
    if type(value) is dict:
        with suppress(KeyError, TypeError, ValueError):  # unless it stands for bytes
            text = masked_urls(b64decode(value["base64"], validate=True).decode("latin-1"))
            value = value | {"base64": b64encode(text.encode("latin-1")).decode()}
        return object_or_pairs([masked([*pair]) for pair in value.items()])
    if type(value) is list:
        if len(value) == 2 and type(value[0]) is str and is_secret_name(value[0][-200:]):
            return [masked(value[0]), hidden(value[1])]  # a dict's item, or a header
        return [*map(masked, value)]
    return masked_urls(value) if type(value) is str else value


def hidden(value: Any) -> Any:
    """Return the mask, except for None and booleans, which are no secrets."""
    return value if value is None or type(value) is bool else MASK
