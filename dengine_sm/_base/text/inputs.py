"""Input as people type and save it: sizes, durations, paths, addresses, secrets and text files.

The configuration, the command line and the client all parse with these functions. Each returns the
clean form, or raises a `ValueError` that names the cause.

The manual teaches one spelling of each value. The table shows what else is accepted for each kind:

    size        4096, 64MB (powers of 1000), 64MiB or 64Mi (powers of 1024); from k to T
    duration    500ms, 1h30m, 1.5h, 1,5h, 2 hrs, 1 hour and 30 minutes, an hour, 1:30:00, PT1H30M
    boolean     true, yes, on, 1; false, no, off, 0
    address     HOST:PORT, also after http:// or https://; in `listen`, the scheme has to agree with
                whether `tls_cert` is set
    list        for `servers` and `monitoring`: a list, or one string with commas
    token       the node and `Client` ignore surrounding spaces, quotes and line ends
    password    `user add` and the login ignore a byte-order mark and a line end
    variable    quotes around its value and a line end after it are removed
    file        UTF-8, UTF-16 or UTF-32, with or without a byte-order mark

Letter case is ignored in units other than `M`, in booleans, in schemes, and in choices such as
`compression`. It is also ignored in `backend`, `storage` and `engine`, unless two installed names
differ only in case.

A duration with two meanings is refused: `1 month` and `1y` vary in length, `1:30` may be hours or
minutes, `6M` may be minutes or months, and `1,500s` may be 1500 or 1.5 seconds.
"""

from __future__ import annotations

import importlib
import io
import json
import logging
import os
import pkgutil
import re
import sys
from contextlib import suppress
from decimal import Decimal
from pathlib import Path
from typing import Any, BinaryIO, TextIO

from dengine_sm._base.reporting.import_output import importing

_BOM = "\ufeff"
_NUMBER = r"(?:[0-9][0-9_]*\.?[0-9]*|\.[0-9]+)"
_UNITS_MS = {"ms|msecs?|milliseconds?": 1, "s|secs?|seconds?": 1000, "m|mins?|minutes?": 60_000}
_UNITS_MS |= {"h|hrs?|hours?": 3_600_000, "d|days?": 86_400_000, "w|wks?|weeks?": 604_800_000}
_PART = re.compile(rf"({_NUMBER}) *(?:({')|('.join(_UNITS_MS)}))(?![a-z]),? *(?:and )?")
"""Matches a number and its unit. The index of the group that matched tells which unit it is."""
_SPELLINGS = {
    r"^an? ": "1 ",
    r"(?<=[0-9]),(?=[0-9]{1,2}(?![0-9]))": ".",
    r"^([0-9]+):([0-5][0-9]):([0-5][0-9](?:\.[0-9]+)?)$": r"\1h\2m\3s",
    r"^p((?:[0-9.]+[wd])*)(?:t((?:[0-9.]+[hms])+))?$": r"\1\2",
}
"""Other spellings of numbers with units: `an hour`, `1,5h`, `1:30:00` and ISO 8601."""
_AMBIGUOUS = {
    r"([0-9]+):([0-9]{2})": "{0}h{1}m or {0}m{1}s; write one of these",
    r"([0-9]+),([0-9]{3}) *(\w*)": "{0}{1}{2} or {0}.{1}{2}; write one of these",
    r"(?i).*[0-9 ](?:mo|mos|mons?|months?)\b.*|P[0-9]+M": "months of 28 or 31 days; write days",
    r"(?i).*[0-9 ](?:y|yrs?|years?)\b.*": "years of 365 or 366 days; write days",
    # A capital M is clear only in ISO 8601, and beside other units in their order, as in `1H30M`.
    r"[0-9.,_]+ *M|(?![Pp]).*[0-9.] *M(?i:(?![a-z]).*[0-9.] *[hdw].*)": (
        "minutes or months; write m for minutes, or days such as 180d"
    ),
}
_BOOLEANS = {"true": True, "yes": True, "on": True, "1": True}
_BOOLEANS |= {"false": False, "no": False, "off": False, "0": False}
_URL = re.compile(r"(?:(?:https?|grpc|tcp)://|dns:///)?([^\s/@,]*):([0-9]{1,5})/?", re.IGNORECASE)
_VARIABLE = re.compile(r"\$\{(\w+)\}|(?<![^/])\$([A-Za-z_]\w*)")

MOST_TOML_BYTES = 1 << 20
MOST_TOML_LEVELS = 32
_KEY_PART = r"""(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"?+|'[^'\n]*+'?+)"""
_TOML_TOKEN = re.compile(
    r"#.*"
    r'|"""(?:[^"\\]|\\[\s\S]|"(?!""))*+"{0,5}'
    r"|'''(?:[^']|'(?!''))*+'{0,5}"
    rf"|{_KEY_PART}(?P<too_many_parts>(?:[ \t]*+\.[ \t]*+{_KEY_PART}){{{MOST_TOML_LEVELS}}})?"
)
"""Matches a comment, a multi-line string, a plain string or word, or a key with too many parts.

Closing quotes are optional, so that a malformed string is not scanned again from each quote in it.
"""

logger = logging.getLogger("dengine_sm.config")


class AmbiguousError(ValueError):
    """A text has several meanings, which the message names."""


def one_line(text: str) -> str:
    """Remove the byte-order mark and the line end that a file adds to a value."""
    return text.removeprefix(_BOM).rstrip("\r\n")


def unquote(text: str) -> str:
    """Remove a byte-order mark, a line end, and surrounding spaces and quotes from a value.

    Some readers of environment files leave these in the value.
    """
    text = one_line(text).strip()
    is_quoted = len(text) > 1 and text[0] == text[-1] and text[0] in "\"'"
    return text[1:-1] if is_quoted else text


def token(text: str) -> str:
    """Remove the quotes and spaces around an authentication token.

    If nothing would be left, the text is returned unchanged, because an empty token would disable
    authentication.
    """
    return text and (unquote(text).strip() or text)


def printable(text: str) -> str:
    """Escape line breaks and control characters."""
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


def boolean(text: str) -> bool:
    """Read `true`, `yes`, `on`, `1` and their opposites, in any letter case."""
    try:
        return _BOOLEANS[unquote(text).lower()]
    except KeyError:
        raise ValueError(f"expected true or false, observed {text!r:.80}") from None


def size_bytes(text: str) -> int:
    """Read a size; `64MB` counts in powers of 1000, and `64MiB` in powers of 1024."""
    match = re.fullmatch(rf"({_NUMBER}) *(?:([kmgt])(i?))?b?", unquote(text).lower())
    if not match:
        raise ValueError(f"expected a size such as 4096, 64MB or 1GiB, observed {text!r:.80}")
    power = " kmgt".index(match[2] or " ")
    return int(Decimal(match[1]) * (1024 if match[3] else 1000) ** power)


def duration(text: str, unit: str | None = "s") -> Decimal:
    """Read a duration such as `1h30m` or `2 weeks`, as a number of `unit`.

    Args:
        text: what was typed.
        unit: `s` or `ms`, the unit of the result and of a number that has no unit. With None, a
            number without a unit is refused, and the result is in seconds.
    """
    clean = " ".join(unquote(text).split()) if len(text) < 200 else ""
    sign = -1 if clean.startswith("-") else 1
    clean = re.sub("^[-+]", "", clean)
    for pattern, readings in _AMBIGUOUS.items():
        if match := re.fullmatch(pattern, clean):
            raise AmbiguousError(f"{text!r:.80} may mean {readings.format(*match.groups())}")

    clean = clean.lower()
    for pattern, replacement in _SPELLINGS.items():
        clean = re.sub(pattern, replacement, clean)

    if unit and re.fullmatch(rf"{_NUMBER}(e[-+]?[0-9]{{1,3}})?|inf(inity)?", clean):
        return sign * Decimal(clean)
    if _PART.sub("", clean) or not clean[-1:].isalpha():
        raise ValueError(f"expected a duration such as 500ms, 60s or 1h30m, observed {text!r:.80}")

    sizes_ms = dict(enumerate(_UNITS_MS.values(), 2))
    parts_ms = (Decimal(part[1]) * sizes_ms[part.lastindex or 0] for part in _PART.finditer(clean))
    return sign * sum(parts_ms, Decimal()) / (1 if unit == "ms" else 1000)


def path(text: str) -> str:
    """Unquote a path, and expand `~` and `$NAME` in it.

    If there is data at the path exactly as it is written, the path is returned unchanged. Stored
    data may be in a directory literally named `~` or `$NAME`, and a node must not start empty
    elsewhere.
    """
    if "\0" in text:
        raise ValueError(f"expected a path, observed {text!r:.80}")

    clean = unquote(text)
    if clean == text and not text.startswith("~") and not _VARIABLE.search(text):
        return text

    if has_data(text):
        logger.warning("using %r, which exists under this literal name", os.path.abspath(text))
        return text

    expanded = os.path.expanduser(clean)
    if re.match("~[^/]*/", expanded):
        raise ValueError(f"{text!r}: {clean.partition('/')[0]!r} is no known home directory")
    return _VARIABLE.sub(_variable, expanded)


def has_data(name: str) -> bool:
    """Tell whether anything other than an empty directory exists at a path.

    A directory that cannot be listed counts as having data.
    """
    try:
        return bool(os.listdir(name))
    except OSError:
        return os.path.lexists(name)


def _variable(found: re.Match[str]) -> str:
    name = found[1] or found[2]
    if not os.environ.get(name):
        raise ValueError(f"{found.string!r}: the variable {name} is not set, or is empty")
    return os.environ[name]


def items(text: str) -> list[str]:
    """Split a list at commas and spaces."""
    return [unquote(item) for item in re.split(r"[,\s]+", unquote(text)) if item]


def scheme(text: str) -> str:
    """Return the scheme of a URL in lower case; empty for `HOST:PORT`."""
    name, separator, _ = unquote(text).partition("://")
    return name.lower() if separator else ""


def address(text: str) -> str:
    """Return the `HOST:PORT` in an address or a URL; raise ValueError for any other text."""
    match = _URL.fullmatch(unquote(text))
    if not match or int(match[2]) > 65535 or not _is_host(match[1]):
        shown = re.sub(r"[^/]*@", "...@", text)  # without a password
        raise ValueError(f"expected HOST:PORT such as 127.0.0.1:9081, observed {shown!r}")
    return f"{match[1]}:{match[2]}"


def _is_host(name: str) -> bool:
    try:
        name.encode("idna")  # as the resolver does
    except UnicodeError:
        return False
    return name.isprintable()


def open_text(stream: BinaryIO) -> TextIO:
    """Read a buffered, seekable stream as UTF-8, UTF-16 or UTF-32.

    A byte-order mark is optional. Only a line feed ends a line, and line ends are not translated.

    Invalid bytes become lone surrogates, so that they spoil only their own line. The caller must
    pass each line that it uses to `check_decoded`. Reading raises `UnicodeDecodeError` only if
    UTF-16 or UTF-32 is cut off within a character, or if UTF-32 has a number beyond Unicode.
    """
    encoding = json.detect_encoding(stream.read(4))
    stream.seek(0)
    errors = "surrogateescape" if encoding.startswith("utf-8") else "surrogatepass"
    return io.TextIOWrapper(stream, encoding, errors, newline="\n")


def check_decoded(line: str, file_name: str = "the file") -> None:
    """Raise ValueError if a line from `open_text` had invalid bytes."""
    try:
        line.encode()
    except UnicodeEncodeError as exc:
        problem = f"the bytes at column {exc.start + 1} cannot be decoded"
        raise ValueError(f"{problem}; save {file_name} as UTF-8") from None


def decode(data: bytes) -> str:
    """Return the text of a whole file, as `open_text` reads it.

    The ValueError for invalid bytes names their line. It quotes nothing, as the file may be secret.
    """
    lines: list[str] = []
    try:
        for line in open_text(io.BytesIO(data)):
            check_decoded(line)
            lines.append(line)
    except UnicodeDecodeError as exc:
        problem = f"{exc.reason} in {exc.encoding.upper()}; save the file as UTF-8"
        raise ValueError(f"line {len(lines) + 1}: {problem}") from None
    except ValueError as exc:
        raise ValueError(f"line {len(lines) + 1}: {exc}") from None
    return "".join(lines)


def read_toml(file: Path) -> dict[str, Any]:
    """Read a TOML file; raise ValueError if it is malformed, too large or nested too deeply."""
    import tomllib

    with open(file, "rb") as stream:
        data = stream.read(MOST_TOML_BYTES + 1)
    if len(data) > MOST_TOML_BYTES:
        raise ValueError(f"it is larger than the limit of {MOST_TOML_BYTES >> 20} MiB")

    text = decode(data)
    # The parser's time and memory grow with the square of a key's parts, so they are counted first.
    if not any(match["too_many_parts"] for match in _TOML_TOKEN.finditer(text)):
        with suppress(RecursionError):
            table = tomllib.loads(text)
            if _levels_of(table) <= MOST_TOML_LEVELS:
                return table
    raise ValueError(f"its keys or values are nested more than {MOST_TOML_LEVELS} levels deep")


def _levels_of(value: object) -> int:
    if isinstance(value, dict):
        value = [*value.values()]
    return 1 + max(map(_levels_of, value), default=0) if isinstance(value, list) else 0


def import_object(place: str) -> Any:
    """Import `MODULE:NAME` or `FILE.py:NAME`; modules are also found in the working directory."""
    place = unquote(place)
    source, _, name = place.rpartition(":")
    search_first_in(Path.cwd())
    try:
        with importing(place):
            if "/" in source or (source.endswith(".py") and os.path.isfile(source)):
                place = f"{_import_file(Path(os.path.abspath(path(source))))}:{name}"
            return pkgutil.resolve_name(place)
    except Exception as exc:  # the module may raise anything
        raise ValueError(f"{type(exc).__name__}: {exc}") from exc


def _import_file(file: Path) -> str:
    """Import a file under the name that it has in its package, and return that name."""
    if not file.is_file():
        raise FileNotFoundError(f"no file {str(file)!r}")
    root = file.parent
    while (root / "__init__.py").is_file() and root != root.parent:
        root = root.parent
    search_first_in(root)
    name = ".".join(file.relative_to(root).with_suffix("").parts).removesuffix(".__init__")
    module = importlib.import_module(name)
    if not file.samefile(getattr(module, "__file__", None) or os.devnull):
        raise ImportError(f"another module is named {name!r}; rename the file")
    return name


def search_first_in(directory: Path) -> None:
    """Make imports look into a directory before any other."""
    if sys.path[:1] != [str(directory)]:
        sys.path.insert(0, str(directory))
