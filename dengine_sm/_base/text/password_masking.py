"""Masks passwords and other secrets in a configuration, in a location, and in any text.

The rules depend on the kind of text. A configuration or a location is the user's own, so all that
may be a secret is hidden. Any other text is somebody's data, which has to stay readable.

`application/_inspect/masking.py` applies the rules for text to the values of a `Machine`.
"""

from __future__ import annotations

import dataclasses
import re
import typing
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import attrs

from dengine_sm._base.text import inputs
from dengine_sm._base.text.location_text import may_hold_password

# A configuration

HIDDEN = "<hidden>"
_SECRET_NAME = re.compile(
    r"(password|passwd|passphrase|secret|token|dsn|(secret|access|api|encryption)_key)$",
    re.IGNORECASE,
)
_CREDENTIALS = (
    r"(?<=://).+(?=@)",
    r"^[^\s:/@]+:(?!//).+(?=@)",
    r"(?i)(?:(?<=password=)|(?<=passwd=)|(?<=secret=)|(?<=token=)|(?<=key=)).+",
    r"(?i)(?<=password =).+",
)
"""Patterns for the credentials in URLs with and without a scheme, and in their parameters. The
patterns are greedy, because users forget to escape special characters.
"""


def masked(value: Any, cls: Any = None) -> Any:
    """Return a configuration value with its secrets masked, also inside dicts and lists.

    If the value is a dict of settings, `cls` may be the attrs class that declares those settings,
    and marks some of them as secret.
    """
    if isinstance(value, Mapping):
        return {
            name: HIDDEN if _is_secret(cls, name, item) else masked(item, _type_of(cls, name))
            for name, item in value.items()
        }

    if isinstance(value, list | tuple):
        items = [masked(item, cls) for item in value]
        return items if isinstance(value, list) else tuple(items)

    if isinstance(value, Path) and (text := masked(str(value))) != str(value):
        return text

    if isinstance(value, str):
        for pattern in _CREDENTIALS:
            value = re.sub(pattern, HIDDEN, value)

    return value


@attrs.frozen
class _EachValue:
    """Stands for the class of a table in which every key has a value of the class `cls`."""

    cls: Any


def _field_of(cls: Any, name: str) -> Any:
    if not isinstance(cls, type):
        return None
    if dataclasses.is_dataclass(cls):
        return next((field for field in dataclasses.fields(cls) if field.name == name), None)
    return attrs.fields_dict(cls).get(name) if attrs.has(cls) else None


def _type_of(cls: Any, name: str) -> Any:
    """Return the class with fields in the type of the field `name`, such as `X` in `list[X]`."""
    if isinstance(cls, _EachValue):
        return cls.cls

    field = _field_of(cls, name)
    type_ = field.type if field else None
    if isinstance(type_, str):
        with suppress(NameError, TypeError):
            type_ = typing.get_type_hints(cls)[name]
    return _class_in(type_)


def _class_in(type_: Any) -> Any:
    if isinstance(type_, type) and (attrs.has(type_) or dataclasses.is_dataclass(type_)):
        return type_

    cls = next(filter(None, map(_class_in, typing.get_args(type_))), None)
    is_table = typing.get_origin(type_) in (dict, Mapping)
    return _EachValue(cls) if cls and is_table else cls


def _is_secret(cls: Any, name: str, value: Any) -> bool:
    if value is None or value == "" or isinstance(value, bool):
        return False
    field = _field_of(cls, name)
    return bool((field and field.repr is False) or _SECRET_NAME.search(str(name)))


def secrets_in(value: Any, cls: Any, is_secret: bool = False) -> Iterator[tuple[str, str]]:
    """Yield pairs of a secret text and its replacement, to remove secrets from a message.

    The pairs cover each form in which a message could quote the secrets in a configuration `value`.
    `cls` is the class that declares its settings, and `is_secret` marks the whole value as secret.
    """
    if isinstance(value, Mapping | list | tuple) and cls:
        yield observed_text(value), observed_text(masked(value, cls))

    if isinstance(value, Mapping):
        for name, item in value.items():
            hides = is_secret or _is_secret(cls, name, item)
            yield from secrets_in(item, _type_of(cls, name), hides)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from secrets_in(item, cls, is_secret)
    elif (shown := HIDDEN if is_secret else masked(value)) != value:
        if isinstance(value, str):
            yield f"{value!r:.80}", repr(shown)
            yield repr(value), repr(shown)
            for part in () if is_secret else inputs.items(value):
                yield part, masked(part)
        if len(str(value)) > 3:  # replacing a shorter text would damage many other words
            yield str(value), shown


def observed_text(value: Any) -> str:
    """Return the part of a message that quotes a refused value."""
    return f"observed {masked(value)!r:.80}"


# A location

_URL_SECRETS = r"://(?:[^:@/]*:)?(.+)@|(?i:password|passwd|secret|token|key)=([^&]+)"


def shown_location(text: str) -> str:
    """Return a path, a URL or a list of addresses in a form that a message may show.

    A text that may contain a secret is replaced by `...`, after its scheme if it has one.
    """
    if inputs.scheme(text) and not re.search("[@?=]|%40", text):
        return text
    if match := re.match(r"[\w+.:-]+://", text):
        return f"{match[0]}..."
    return "..." if may_hold_password(text) else text


def without_secrets(text: str, url: str) -> str:
    """Hide the secrets of a URL in a plugin's message, which may quote any part of the URL."""
    for secret in filter(
        None, (group for groups in re.findall(_URL_SECRETS, url) for group in groups)
    ):
        for form in filter(None, (secret, unquote(secret), *re.split("[/?#:,@&=]", secret))):
            text = re.sub(rf"(?<!\w){re.escape(form)}(?!\w)", HIDDEN, text)
    return text


# Any text

MASK = "**********"
"""The text that replaces a secret, as in pydantic."""
_WORDS = (
    r"(?:passw(?:or)?d|passphrase|passcode|secret|token|credential|authorization|cookie"
    r"|(?:api|access|account|private|signing|session|ssh)[_-]?key|card[_-]?number"
    r"|(?<![a-z])(?:pass|pwd?|pin|t?otp|cv[cv]|dsn|jwt|salt|hash(?:e[sd])?)s?(?![a-z]))"
)
_USER_INFO = (
    r'(:\\?/\\?/)(?:([^\s/:?#["]*:)(?!\d+\\?[/?#])(?:(?!:\\?/\\?/|",)\S)*|[^\s/:?#"]+)(?=@)'
)
"""Matches the password in a URL. If there is none, it matches the user name, which may be a token.
Users forget to escape `@` and `/`, so a password extends to the last `@`. The exception is a text
such as `http://host:80/a@b`, where the digits after the colon are taken for a port.
"""
_ESCAPED_USER_INFO = r"(?i)(%3A%2F%2F)(?:(?!%2F)[^\s&])+(?=%40)"
_PARAMETER = (
    rf"(?i)((?:{_WORDS}[\w-]{{0,40}}|(?<=[?&;#_-])(?:key|sig|signature|auth))=)"
    r"""(?:'[^']*'|[^\s&"]+)"""
)
_AFTER_WORD = rf'(?is)({_WORDS}"\s*:\s*"(?=.))(?:[^"\\]|\\.)*|({_WORDS}).+'
"""Matches the value of a JSON member whose name suggests a secret. In any other syntax, nothing
tells where a secret ends, so all that follows such a name matches.
"""


@lru_cache(1024)
def is_secret_name(name: str) -> bool:
    """Tell whether the name of a parameter, field or dict entry suggests a secret."""
    words = re.sub(r"(?<=[a-z])(?=[A-Z])|[^A-Za-z]+", "_", name)
    return bool(re.search(_WORDS, words.lower()))


def masked_urls(text: str) -> str:
    """Return text without the credentials in its URLs and connection strings."""
    # Looking for the sign that a pattern needs is much faster than trying the pattern.
    if "@" in text and ":" in text:
        text = re.sub(_USER_INFO, rf"\1\2{MASK}", text)
    if "%40" in text:
        text = re.sub(_ESCAPED_USER_INFO, rf"\1{MASK}", text)
    if "=" in text:
        text = re.sub(_PARAMETER, rf"\1{MASK}", text)
    return text


def masked_command(text: str) -> str:
    """Return a custom machine's command, whose syntax is unknown, without apparent secrets."""
    return re.sub(_AFTER_WORD, lambda match: (match[1] or f"{match[2]} ") + MASK, masked_urls(text))


def masked_error(text: str, typed_urls: Iterable[str]) -> str:
    """Mask the passwords in an error of the command line, which may quote the typed URLs."""
    # The URLs that the user typed are replaced literally first, because no pattern can find the
    # end of a password that contains a space.
    for url in typed_urls:
        if "@" in url or masked_urls(url) != url:
            for form in (url, repr(url)[1:-1]):
                text = text.replace(form, f"{inputs.scheme(url)}://...")
    return re.sub(r"\S+://\S+|\bpassword=\S+", lambda match: masked_urls(match[0]), text)
