"""Expands the variables in a path or a URL, and refuses texts that must not become directories.

`plugins/_locations/parsing.py` builds on this module. The configuration needs these functions
before any plugin is loaded.
"""

from __future__ import annotations

import os
import re
from pathlib import Path, PosixPath
from unicodedata import normalize
from urllib.parse import quote

from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm._base.text import inputs
from dengine_sm.errors import ConfigError

EMPTY = "expected a path, a URL or HOST:PORT, observed an empty text"

_SERVER_SCHEMES = ("http", "https", "grpc", "tcp", "dns", "unix")
_EXPLICIT_PATH = ("/", "./", "../")
_LOG = r"(?:postgres(?:ql)?|etcds?|nats)(?:\+\w+)?"
_HOST_AND_PORT = r"([\w.-]+|\[[\w:]+\]):[0-9]{4,5}"
_KEYS = "host|hostaddr|server|port|dbname|database|user|password|pwd|service"
_LOST_SLASH = "a URL that has lost a slash, as in a Path"
_PATH_OR_SERVER = "start a path with ./, and write a server as HOST:PORT"
_ADDRESS_FORMS = {
    "key=value pairs": rf"(?i)^(?=.*\b({_KEYS}) *=)\w[\w ]*=.*[ ;][\w ]+=|\bpassword *=",
    "a text with ://": r"://",
    # `Path("postgresql://db/shop")` drops a slash, also when it is joined to a directory.
    _LOST_SLASH: (rf"^[\w+.:=' ]{{2,}}:[/\\]|\b{_LOG}:/|/[a-z+]+:/+[^/]*:[^/]*@"),
    "a login": r"^([\w+]*//)?[^/\s]*:[^/]*@|:[^/]*@[^/]+:[0-9]+/",
}
"""Patterns for texts that were meant as the address of a database, and may hold its password."""
_DIRECTORY_FORMS = _ADDRESS_FORMS | {
    "a key=value pair": r"^(dbname|hostaddr)=|^host=/|^(host|service)=[^/]*$",
    "HOST:PORT": rf"^([^/]*@)?{_HOST_AND_PORT}(/|$)",
    "a variable that was not expanded": r"^(?!\.{0,2}/).*(\$[({]|\{\{)|^%\w+%$",
    "a malformed URL": rf"^({_LOG}|https?|grpc|tcp)//|^{_LOG}:",
}
"""Patterns for texts that are refused as the path of a new data directory, each under its
description. They match the addresses of databases, and mistakes such as an unexpanded
`${VARIABLE}`. The path of a file is checked only against `_ADDRESS_FORMS`.
"""

_OF_A_NODE = ("log", "snapshots", "STATE", "STATES", "state_machine", "upgrade-in-progress")
"""The names of files and folders that nodes of any release create in a data directory. A directory
that contains one of them may hold a node's data.
"""

BARE_VARIABLE = re.compile(r"\$[A-Z][A-Z0-9_]+")
"""Matches what is surely meant as a variable in a name, although it has no braces."""


class UnanchoredPath(PosixPath):
    """A relative `data_dir` without data, from a file that is not in the working directory.

    The service may have its data under another working directory, so none is created at this path.
    Loading the file does not fail yet, because a test or a client creates no data there.
    """

    __slots__ = ()


def expanded(text: str) -> str:
    """Expand the variables of a path or a URL, and `~`; a variable may hold a whole URL.

    Raises:
        ConfigError: a variable is not set, or stays in a URL; or a user has no home directory.
    """
    if inputs.scheme(text):
        return _expanded_url(inputs.unquote(text))
    try:
        path = inputs.path(text)
    except ValueError as exc:
        raise ConfigError(_refusal(text) if may_hold_password(text) else str(exc)) from None
    return _expanded_url(inputs.unquote(path)) if inputs.scheme(path) else path


def _expanded_url(url: str) -> str:
    """Expand `${NAME}` in the login and the host of a URL, and refuse any other `${`.

    The URL's path is not expanded, because there may already be data under its literal name.
    """

    def value(found: re.Match[str]) -> str:
        if not (text := os.environ.get(found[1])):
            return found[0]
        if not re.match("[^,?]*@", found.string[found.end() :]):  # the variable is in the host
            return text
        # The value is encoded only if necessary, because a plugin might not decode it.
        if not _needs_encoding(text := inputs.one_line(text)):
            return text
        # Before the login's colon, a variable may hold both the user and the password.
        is_password = ":" in found.string[: found.start()].rpartition(",")[2]
        encoded = quote(os.fsencode(text), safe="" if is_password else ":")
        return re.sub("%25(?=[0-9A-Fa-f]{2})", "%", encoded)

    scheme, _, rest = url.partition("://")
    authority, slash, path = rest.partition("/")
    authority = re.sub(r"\$\{(\w+)\}", value, authority)
    url = f"{scheme}://{authority}{slash}{path}"
    if "${" in authority + path:
        cause = "a variable has to be set, and to stand in the login or the host"
        raise ConfigError(unexpanded(url, cause))

    # A parameter or a badly encoded login may be a password, which can have a dollar sign.
    if variable := BARE_VARIABLE.search(path.partition("?")[0].rpartition("@")[2]):
        raise ConfigError(
            f"the URL has a {variable[0]} that is not expanded, because it stands in the path. "
            "Build the whole URL in one variable, and give that, as in '$DATABASE_URL'. If the "
            "name of your data really has a dollar sign, write %24 for it"
        )
    return url


def unexpanded(url: str, cause: str) -> str:
    """Return the error message for a URL that still has a `${`."""
    # Other text in braces may be a part of a password.
    variable = re.search(r"\$\{[A-Z][A-Z0-9_]*\}", url)
    return (
        f"the URL has a {variable[0] if variable else '${...}'} that is not expanded: {cause}. "
        "Build the whole URL in one variable, and give that, as in '$DATABASE_URL'. If the name of "
        "your data or the password really has these characters, write %24%7B for ${"
    )


def _needs_encoding(login: str) -> bool:
    """Tell whether a parser of URLs, or a second expansion, would misread a part of a login."""
    if not login.isprintable() or re.search(r"\$\{|%(?![0-9A-Fa-f]{2})", login):
        return True
    # `urlsplit` also refuses a character whose normal form has a delimiter, such as U+2100.
    return bool(re.search(r"[/?#@:\[\]\\ ]", normalize("NFKC", login.replace(":", ""))))


def is_url(text: str) -> bool:
    """Tell whether a text is the URL of a log or a backup, rather than a path or a server's URL."""
    scheme = inputs.scheme(text)
    return bool(re.fullmatch("[a-z][a-z0-9+._-]*", scheme)) and scheme not in _SERVER_SCHEMES


def is_address(text: str) -> bool:
    """Tell whether a text is the address of one or more servers, rather than a path."""
    if text.partition(":")[0].lower() in _SERVER_SCHEMES and ":" in text:
        return "@" not in text or text.startswith("unix:")
    is_path = ":" not in text or text.startswith(_EXPLICIT_PATH)
    # In a list of servers, the later ones may have a scheme.
    plain = re.sub(rf"(?i)(?<=[, ])({'|'.join(_SERVER_SCHEMES)})://", "", text)
    return not (is_path or _form_of(plain, _ADDRESS_FORMS))


def directory_path(text: str) -> Path:
    """Return an expanded text as the path of a directory, unless the text looks like a mistake.

    Raises:
        ConfigError: the text is empty or looks like the address of a database, and there is no data
            at that path.
    """
    if not text.strip():
        if not (has_own_log(Path(text)) or os.path.exists(Path(text, "log", "NODE"))):
            raise ConfigError(EMPTY)
        warn_once(
            inputs.logger.name, "the path is empty; using the working directory, with its data"
        )
    elif form := _form_of(text, _DIRECTORY_FORMS):
        if not inputs.has_data(text):
            raise ConfigError(_refusal(text))
        warning = (
            "the name of the data's directory looks like a database address (%s). It exists as a "
            "path and has data, so that is used, and no database. Rename it, or move the data"
        )
        warn_once(inputs.logger.name, warning, form)
    elif _form_of(str(Path(text)), _DIRECTORY_FORMS):
        # `Path` drops a leading "./", and without that, this path would look like an address.
        return Path(text).absolute()

    return Path(text)


def file_path(text: str) -> str:
    """Return the path of a file to read or write, with its variables and `~` expanded.

    Raises:
        ConfigError: the text cannot be expanded, or it looks like the address of a database while
            neither the file nor its directory exists.
    """
    text = expanded(text)
    exists = os.path.lexists(text) or os.path.isdir(os.path.dirname(text))
    if (form := _form_of(text, _ADDRESS_FORMS)) and not exists:
        raise ConfigError(f"expected the path of a file, observed {form}")
    return text


def _form_of(text: str, forms: dict[str, str]) -> str:
    return next((name for name, form in forms.items() if re.search(form, text[:4096])), "")


def _refusal(text: str) -> str:
    form = _form_of(text, _DIRECTORY_FORMS) or "a URL"
    advice = "expected a URL as a str, with ://" if form == _LOST_SLASH else _PATH_OR_SERVER
    return (
        "expected a path or the URL of a log, such as postgresql://HOST/DATABASE, observed "
        f"{form}, which must not become the name of a directory; {advice}"
    )


def may_hold_password(text: str) -> bool:
    """Tell whether a text looks like the address of a database, and so may contain a password.

    No message may quote such a text.
    """
    return bool(_form_of(text, _ADDRESS_FORMS))


def is_of_a_node(path: Path) -> bool:
    """Tell whether a directory has any of the files of a node."""
    return any(os.path.lexists(path / name) for name in _OF_A_NODE)


def has_own_log(path: Path) -> bool:
    """Tell whether a data directory has the `embedded` log, and therefore holds all of its data."""
    return os.path.exists(path / "log" / "SYNCED")
