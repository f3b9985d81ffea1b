"""Types of arguments and options: paths, files that may be pipes, and durations."""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import attrs
import click

from dengine_sm._base import inputs
from dengine_sm._urls import is_url
from dengine_sm.files import storage_errors, sync_path

_STDIN = ("-", "/dev/stdin", "/dev/fd/0")
_STDOUT = ("-", "/dev/stdout", "/dev/fd/1")
_TYPED = "dengine_sm.typed"
"""Key in `Context.meta` of what the user typed, by the temporary file that stands in for it."""


@attrs.frozen
class LogUrl:
    """The URL of a log or a backup. It is no `str`, so that no message shows its password."""

    text: str = attrs.field(repr=False)


def url_in(value: str) -> LogUrl | None:
    """Return the URL that an argument has, or that is in the variable which it names as `$NAME`."""
    value = os.environ.get(name, "") if (name := variable_in(value)) else inputs.unquote(value)
    return LogUrl(value) if is_url(value) else None


def variable_in(value: str) -> str:
    """Return the name of the variable if an argument is `$NAME` or `${NAME}`, or else nothing."""
    named = re.fullmatch(r"\$(\w+)|\$\{(\w+)\}", inputs.unquote(value))
    return named[1] or named[2] if named else ""


def _address_form(path: str) -> str:
    """Describe a path that was meant as the address of a server; return nothing for any other."""
    if os.path.lexists(path):
        return ""
    if re.match(r"(?=.*\b(host|dbname|password)=)\w+=\S* +\w+=", path):
        return "key=value pairs"
    # The forms are `s3://`, `jdbc:postgresql://`, `psql 'postgresql://`, and a missing slash.
    found = re.match(r"[\w+.:='\" -]+(://|:/(?=[^/]*:.*@))", inputs.unquote(path))
    return f"{found[0]}..." if found and not os.path.isdir(os.path.dirname(path)) else ""


class UserPath(click.Path):
    """A path that may have `~`, variables or quotes; takes the arguments of `click.Path`.

    With `takes_url`, the value may be a `LogUrl` instead.
    """

    def __init__(self, *, takes_url: bool = False, **checks: Any) -> None:
        super().__init__(path_type=Path, **checks)
        self._takes_url = takes_url

    def get_metavar(self, *_: Any, **__: Any) -> str | None:
        """Name both kinds of value in the help; errors are about a path, and keep click's name."""
        return f"{self.name.upper()}|URL" if self._takes_url else None

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the checked path."""
        if isinstance(value, str):
            if (url := url_in(value)) and self._takes_url:
                if not os.path.lexists(url.text):
                    return url
                # Earlier releases took any URL for a path, and may have stored data there.
                local = f"./{url.text.partition('/')[0]}"
                click.echo(f"warning: this URL exists as a path in {local}; using that", err=True)
            try:
                value = url.text if url else inputs.path(value)
            except ValueError as exc:
                self.fail(str(exc), param, ctx)
            if form := _address_form(value):  # a `Path` would show its password
                expected = "a path or the URL of a log" if self._takes_url else "a path"
                self.fail(f"expected {expected}, observed {form}", param, ctx)
            if ctx is not None:
                value = self._stand_in(value, ctx)
        return super().convert(value, param, ctx)

    def _stand_in(self, name: str, ctx: click.Context) -> str | Path:
        return name


class InputFile(UserPath):
    """A file to read; `-` or a pipe is copied to a temporary file, which can be read twice."""

    def _stand_in(self, name: str, ctx: click.Context) -> str | Path:
        is_stdin = name in _STDIN
        if not is_stdin and not _is_stream(name):
            return name
        copy = _temporary(name, ctx, "stdin" if is_stdin else name)
        with storage_errors(Path(name), "read"), ExitStack() as stack:
            if is_stdin:
                _claim("stdin", ctx)
            source = sys.stdin.buffer if is_stdin else stack.enter_context(open(name, "rb"))
            shutil.copyfileobj(source, stack.enter_context(copy.open("wb")))
        return copy


EXISTING_FILE = InputFile(exists=True, dir_okay=False)


class OutputFile(UserPath):
    """A file to write; `-` or a pipe gets a temporary file's content when the command ends."""

    def _stand_in(self, name: str, ctx: click.Context) -> str | Path:
        is_stdout = name in _STDOUT
        if not is_stdout and not _is_stream(name):
            return name
        file = _temporary(name, ctx, "stdout" if is_stdout else name)
        if is_stdout:
            _claim("stdout", ctx)
        ctx.with_resource(_sending(file, name))
        return file


@contextmanager
def _sending(file: Path, name: str) -> Iterator[None]:
    """Open a stream, and copy the file to it at the end; messages stay out of that stream."""
    with ExitStack() as stack:
        if name in _STDOUT:
            stream = sys.stdout.buffer
            stack.enter_context(redirect_stdout(sys.stderr))
        else:
            with storage_errors(Path(name), "write"):
                stream = stack.enter_context(open(name, "wb"))
        try:
            yield
        finally:  # also for a report of failed checks
            if file.exists():
                with storage_errors(Path(name), "write"), file.open("rb") as source, stack:
                    shutil.copyfileobj(source, stream)
                    stream.flush()


@contextmanager
def replacing(file: Path) -> Iterator[Path]:
    """Yield a temporary path, whose file atomically replaces an `OutputFile` after the block."""
    if "stdout" in click.get_current_context().meta and os.isatty(1):
        raise click.UsageError("standard output is a terminal; expected a pipe or a file")
    target = file.resolve()  # a link stays one
    with storage_errors(file, "write"):
        directory = TemporaryDirectory(".new", f"{file.name:.50}.", target.parent)
    with directory:
        yield (aside := Path(directory.name, "output"))
        with storage_errors(file, "write"):
            aside.chmod(0o600)  # others may not read the data directory either
            sync_path(aside)
            os.replace(aside, target)
            sync_path(target.parent)


def _is_stream(name: str) -> bool:
    is_special = name.startswith("/dev/fd/") or not (os.path.isfile(name) or os.path.isdir(name))
    return is_special and os.path.exists(name)


def _temporary(typed: str, ctx: click.Context, name: str) -> Path:
    if ctx.parent is not None:  # click leaves a context open when a later argument is wrong
        ctx.parent.call_on_close(ctx.close)
    directory = ctx.with_resource(TemporaryDirectory(prefix="dengine-sm-"))
    path = Path(directory, Path(name).name)
    ctx.meta.setdefault(_TYPED, {})[str(path)] = typed
    return path


def as_typed(text: object) -> str:
    """Return a path or a message with the names of pipes in place of their temporary files."""
    shown = str(text)
    for path, typed in click.get_current_context().meta.get(_TYPED, {}).items():
        shown = shown.replace(path, typed)
    return shown


def _claim(stream: str, ctx: click.Context) -> None:
    if getattr(sys, stream) is None:
        raise click.UsageError(f"{stream} is closed", ctx)
    if stream in ctx.meta:
        raise click.UsageError(f"{stream} is given for two files; expected at most one", ctx)
    ctx.meta[stream] = True


class Seconds(click.FloatRange):
    """A number of seconds, or a duration such as `1h30m`."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the seconds."""
        try:
            # Each option is a timeout or the TTL of a lock; only a lease may last for months.
            seconds = float(inputs.duration(str(value), is_wait=isinstance(param, click.Option)))
        except ValueError as exc:
            self.fail(str(exc), param, ctx)
        return super().convert(seconds, param, ctx)


class WholeSeconds(Seconds):
    """The same, without a fraction."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the seconds as an integer."""
        seconds = super().convert(value, param, ctx)
        if not seconds.is_integer():
            self.fail(f"expected whole seconds, observed {value!r}", param, ctx)
        return int(seconds)
