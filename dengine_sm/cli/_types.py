"""Types of arguments and options: paths, files that may be pipes, durations and leases."""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, redirect_stdout
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click

from dengine_sm._base.system.os_errors import needing
from dengine_sm._base.system.scratch import temporary_directory
from dengine_sm._base.text import inputs
from dengine_sm._base.text.location_text import file_path
from dengine_sm._base.text.setting_names import reworded
from dengine_sm.files import storage_errors, sync_path

_STDIN = ("-", "/dev/stdin", "/dev/fd/0")
_STDOUT = ("-", "/dev/stdout", "/dev/fd/1")
_TYPED = "dengine_sm.typed"
"""The key under which click's `Context.meta` holds a dict of arguments, which `as_typed` uses.

An argument that names a pipe, such as `-`, is replaced by a temporary file. The dict maps that
file's path to the argument as the user typed it.
"""
_FLAGS = "dengine_sm.flags"
"""The key under which click's `Context.meta` holds a dict of flags, which `as_typed` uses.

The dict maps each key of the configuration to the flag that has set it.
"""


class LocationText(click.ParamType):  # type: ignore[type-arg,unused-ignore]  # generic in newer versions
    """The text of a location, which `Target.of` parses."""

    name = "location"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Return the text."""
        return os.fsdecode(value)

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> Any:
        """Let the shell complete a path."""
        return click.Path().shell_complete(ctx, param, incomplete)


class UserPath(click.Path):
    """A click parameter type for a path, which expands `~` and environment variables.

    It also removes quotes around the path. The constructor takes the arguments of `click.Path`.
    """

    def __init__(self, **checks: Any) -> None:
        super().__init__(path_type=Path, **checks)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the checked path."""
        if isinstance(value, str):
            value = file_path(value)
            if ctx is not None:
                value = self._stand_in(value, ctx)
        return super().convert(value, param, ctx)

    def _stand_in(self, name: str, ctx: click.Context) -> str | Path:
        return name


class InputFile(UserPath):
    """A click parameter type for a file to read, which may also be `-` for stdin, or a pipe.

    A pipe can be read only once, so its content is copied to a temporary file, and the command gets
    the path of that file.
    """

    def _stand_in(self, name: str, ctx: click.Context) -> str | Path:
        if not is_piped(name):
            return name
        is_stdin = name in _STDIN
        copy = _temporary(name, ctx, "stdin" if is_stdin else name)
        with storage_errors(Path(name), "read"), ExitStack() as stack:
            if is_stdin:
                _claim("stdin", ctx)
            source = sys.stdin.buffer if is_stdin else stack.enter_context(open(name, "rb"))
            shutil.copyfileobj(source, stack.enter_context(copy.open("wb")))
        return copy


EXISTING_FILE = InputFile(exists=True, dir_okay=False)


class OutputFile(UserPath):
    """A click parameter type for a file to write, which may also be `-` for stdout, or a pipe.

    For stdout or a pipe, the command gets the path of a temporary file. That file's content is sent
    on when the command ends.
    """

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
    """Open the pipe or stdout that `name` names, and copy `file` to it when the block ends.

    If that is stdout, the command's own messages go to stderr meanwhile.
    """
    with ExitStack() as stack:
        if name in _STDOUT:
            stream = sys.stdout.buffer
            stack.enter_context(redirect_stdout(sys.stderr))
        else:
            with storage_errors(Path(name), "write"):
                stream = stack.enter_context(open(name, "wb"))

        try:
            yield
        finally:  # send the file after an error too: it may report failed checks
            if file.exists():
                with storage_errors(Path(name), "write"), file.open("rb") as source, stack:
                    shutil.copyfileobj(source, stream)
                    stream.flush()


@contextmanager
def replacing(file: Path) -> Iterator[Path]:
    """Yield a temporary path to write to; after the block, it atomically replaces `file`."""
    if "stdout" in click.get_current_context().meta and os.isatty(1):
        raise click.UsageError("standard output is a terminal; expected a pipe or a file")

    target = file.resolve()  # replace a symbolic link's target, not the link
    with storage_errors(file, "write"):
        directory = TemporaryDirectory(".new", f"{file.name:.50}.", target.parent)

    with directory:
        temporary = Path(directory.name, "output")
        yield temporary
        with storage_errors(file, "write"):
            with needing("file modes", may_be_denied=True):
                temporary.chmod(0o600)  # as private as the data directory
            sync_path(temporary)
            os.replace(temporary, target)
            sync_path(target.parent)


def file_name(_ctx: click.Context, _option: click.Parameter, file: Path | None) -> str | None:
    """Convert a file option's `Path` to text, as a click callback.

    An empty value, which `Path` has turned into `.`, becomes empty again.
    """
    if file is None:
        return None
    return "" if file == Path() else str(file)


def is_piped(name: str) -> bool:
    """Tell whether a file to read is standard input or another pipe."""
    return name in _STDIN or _is_stream(name)


def _is_stream(name: str) -> bool:
    is_special = name.startswith("/dev/fd/") or not (os.path.isfile(name) or os.path.isdir(name))
    return is_special and os.path.exists(name)


def _temporary(typed: str, ctx: click.Context, name: str) -> Path:
    # click does not close a command's context if a later argument is wrong. So let the parent close
    # it, which removes the temporary directory.
    if ctx.parent is not None:
        ctx.parent.call_on_close(ctx.close)
    directory = ctx.with_resource(temporary_directory())
    path = directory / Path(name).name
    ctx.meta.setdefault(_TYPED, {})[str(path)] = typed
    return path


def note_flags(flags: Mapping[str, str]) -> None:
    """Record which flag has set each key of the configuration, so that errors name the flag."""
    click.get_current_context().meta.setdefault(_FLAGS, {}).update(flags)


def as_typed(text: object) -> str:
    """Reword a path or an error message, so that it names what the user gave on the command line.

    An argument that names a pipe, such as `-`, is replaced by a temporary file. That file's path is
    shown as that argument. A key of the configuration is shown as the flag that set it.
    """
    shown = str(text)
    meta = click.get_current_context().meta
    for path, typed in meta.get(_TYPED, {}).items():
        shown = shown.replace(path, typed)
    return reworded(shown, meta.get(_FLAGS, {}))


def _claim(stream: str, ctx: click.Context) -> None:
    """Reserve `stdin` or `stdout` for one file argument; refuse it if it is closed or taken."""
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
            seconds = float(inputs.duration(str(value)))
        except ValueError as exc:
            self.fail(str(exc), param, ctx)
        return super().convert(seconds, param, ctx)


class WholeSeconds(Seconds):
    """A whole number of seconds, which may be written as a duration such as `1h30m`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the seconds as an integer."""
        seconds = super().convert(value, param, ctx)
        if not seconds.is_integer():
            self.fail(f"expected whole seconds, observed {value!r}", param, ctx)
        return int(seconds)


def parse_lease(text: str) -> int:
    """Parse the id of a lease, which is written in hexadecimal as by `etcdctl`."""
    clean = inputs.unquote(text).lower()
    if re.fullmatch("(0x)?[0-7]?[0-9a-f]{1,15}", clean):
        return int(clean, 16)
    raise ValueError(f"expected an ID as 'dengine-sm lease grant' prints it, observed {text!r}")
