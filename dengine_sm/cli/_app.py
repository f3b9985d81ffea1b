"""What all commands share: errors and exit codes, commands of plugins, the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import io
import re
import sys
from collections.abc import Callable, Coroutine, Iterator
from importlib.metadata import entry_points
from typing import Any, TypeVar

import click

from dengine_sm._base import inputs
from dengine_sm._base.installation import install_command
from dengine_sm.application._internal import masked_urls
from dengine_sm.cli import _exit_codes
from dengine_sm.cli._types import as_typed
from dengine_sm.errors import ConfigError, DEngineError, PluginError
from dengine_sm.plugins import CliCommand, find, installed

T = TypeVar("T")

_URLS = "dengine_sm.urls"


class CommandGroup(click.Group):
    """The built-in commands and those of plugins; each ends with a documented exit code."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Note the URLs on the command line, which no error may show."""
        ctx.meta[_URLS] = [
            url for one in args for url in re.findall(r"(?s)(?<![\w+.-])[\w+.-]+://.+", one)
        ]
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command; print an error as one message."""
        if isinstance(getattr(sys.stdout, "buffer", None), io.RawIOBase):
            # PYTHONUNBUFFERED is set: a write to a pipe may be partial, which click ignores.
            encoding, errors = sys.stdout.encoding, sys.stdout.errors
            sys.stdout = open(  # noqa: SIM115 - for as long as the process runs
                1, "w", encoding=encoding, errors=errors, closefd=False
            )
        try:
            return super().invoke(ctx)
        except click.ClickException as exc:  # click quotes the arguments that it refuses
            vars(exc)["message"] = _without_passwords(exc.message, ctx)
            raise
        except DEngineError as exc:
            text = _without_passwords(as_typed(exc), ctx)
            lines = map(inputs.printable, f"error: {text}".split("\n"))
            click.echo("\n".join(lines), err=True)
            ctx.exit(_exit_codes.for_error(exc))
        except KeyboardInterrupt:
            click.echo("interrupted", err=True)
            ctx.exit(_exit_codes.INTERRUPTED)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Return a built-in command, or else a plugin's."""
        found = super().get_command(ctx, cmd_name)
        # In earlier releases a plugin brought `cluster`; its log has no `local_servers`.
        may_be_added = found is None or cmd_name == "cluster"
        if may_be_added and entry_points(group="dengine_sm", name=cmd_name):
            with contextlib.suppress(*([PluginError] if found else [])):
                found = find(CliCommand, cmd_name).factory()
        return found

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the built-in commands, then those of plugins; a broken plugin with its error."""
        super().format_commands(ctx, formatter)
        rows = [(one.name, str(one.error or one.plug.summary)) for one in installed(CliCommand)]
        if rows:
            with formatter.section("Commands of plugins"):
                formatter.write_dl(rows)


def _without_passwords(text: str, ctx: click.Context) -> str:
    # The typed URLs come first, because no pattern finds the end of a password with a space.
    for url in ctx.meta[_URLS]:
        if "@" in url or masked_urls(url) != url:
            for form in (url, repr(url)[1:-1]):
                text = text.replace(form, f"{inputs.scheme(url)}://...")
    return re.sub(r"\S+://\S+|\bpassword=\S+", lambda found: masked_urls(found[0]), text)


def run_async(work: Coroutine[Any, Any, T]) -> T:
    """Run a command's coroutine in an event loop, uvloop's when it is installed."""
    loop_factory: Any = None
    with contextlib.suppress(ModuleNotFoundError):
        from uvloop import new_event_loop as loop_factory
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return runner.run(work)


def example(*lines: str) -> str:
    """Return a help epilog that shows how a command is used."""
    # \b is click's mark for "do not rewrap".
    return "\b\nExample:\n" + "".join(f"  {line}\n" for line in lines)


@click.group(
    cls=CommandGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog=example("dengine-sm run", "dengine-sm put greeting hello")
    + "\n\b\nExit codes:\n"
    + "".join(f"{code:>5}  {meaning}\n" for code, meaning in _exit_codes.MEANINGS.items()),
)
@click.version_option(package_name="dengine-sm", prog_name="dengine-sm")
def main() -> None:
    """Run a replicated state machine, and talk to a running one.

    If the node requires authentication, set DENGINE_SM_TOKEN to a token.
    """


def command(
    *examples: str, group: click.Group = main, **settings: Any
) -> Callable[[Callable[..., Any]], click.Command]:
    """Add a command to a group; its help ends with the examples."""
    return group.command(epilog=example(*examples), **settings)


@contextlib.contextmanager
def needs_extra(extra: str) -> Iterator[None]:
    """Turn a failing import of what an extra brings into an error that says so.

    Raises:
        ConfigError: a module that is not ours is missing.
    """
    try:
        yield
    except ModuleNotFoundError as exc:
        if exc.name is None or exc.name.startswith("dengine_sm"):
            raise
        raise ConfigError(
            f"this command needs the module {exc.name!r}, which is not installed; install it with: "
            + install_command(extra=extra)
        ) from exc
