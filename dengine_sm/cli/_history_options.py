"""Options for the commands that read the history, and where they find it."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import attrs
import click

from dengine_sm._backup.detect import is_continuous
from dengine_sm._base.points_in_time import Moment, moment
from dengine_sm.cli._loading import load_node_config
from dengine_sm.cli._output import progress_bar
from dengine_sm.cli._target import Ask, node_options, target_url
from dengine_sm.cli._types import InputFile, LogUrl
from dengine_sm.config import NodeConfig
from dengine_sm.files import storage_errors

if TYPE_CHECKING:
    from dengine_sm._history.source import LogRange
    from dengine_sm.client import Client


def moment_option(name: str, help_text: str) -> Callable[[Any], Any]:
    """Add an option whose value is a `Moment`."""
    forms = "A position, or a time such as '2030-01-31 14:05' or '10m ago'."
    return click.option(name, type=moment, metavar="MOMENT", help=f"{help_text} {forms}")


@attrs.frozen
class Past:
    """The place of a history: the log of `config`; or else `path`; or else the node to `ask`."""

    path: Path | LogUrl | None
    ask: Ask | None = None
    config: NodeConfig | None = None
    branch: int | None = None
    """The branch of a continuous backup; None for the current one."""

    @property
    def continuous(self) -> str | Path | None:
        """The path or the URL, if it names a continuous backup."""
        where = self.path.text if isinstance(self.path, LogUrl) else self.path
        return where if where and is_continuous(where) else None

    @contextmanager
    def log_range(
        self, since: Moment | None, until: Moment | None
    ) -> Iterator[tuple[LogRange, Path]]:
        """Yield `past.range_of`, and a temporary directory; say on stderr what `until` means."""
        from dengine_sm._backup.reader import in_target
        from dengine_sm._history import shared_log, wire
        from dengine_sm._history import source as past

        with ExitStack() as stack:
            scratch = Path(stack.enter_context(TemporaryDirectory(prefix="dengine-sm-")))
            source: past.Source
            if where := self.continuous:
                source = stack.enter_context(in_target(where, scratch, self.branch))
                with progress_bar("downloading") as source.report:
                    log_range = past.range_of(source, since, until)
                if note := source.other_branches():
                    click.echo(f"note: {note}", err=True)
            elif (config := self._configured()) is not None:
                source = stack.enter_context(shared_log.configured_source(config, scratch))
                log_range = past.range_of(source, since, until)
            elif isinstance(self.path, Path):
                log_range = past.range_of(past.source_at(self.path, scratch), since, until)
            else:
                assert self.ask is not None
                file = stack.enter_context(open(scratch / "sent", "w+b"))
                with storage_errors(scratch, "write"):
                    self.ask(lambda client: _receive(client, since, until, file.write))
                    file.seek(0)
                    log_range = wire.range_in(file, scratch)
            if until is not None:
                asked = f"{until} is " if until.index is None else "at "
                click.echo(asked + log_range.last.shown(until.zone), err=True)
            if log_range.warning:
                click.echo(f"warning: {log_range.warning}", err=True)
            yield log_range, scratch

    def _configured(self) -> NodeConfig | None:
        if isinstance(self.path, LogUrl):
            return load_node_config(None, self.path, None)
        if self.path and self.path.suffix.lower() == ".toml":
            return load_node_config(self.path, None, None)
        return self.config


async def _receive(
    client: Client, since: Moment | None, until: Moment | None, write: Callable[[bytes], int]
) -> None:
    from dengine_sm.api.node_pb2 import ReadHistoryRequest
    from dengine_sm.client._client import stream_pieces

    first, last = (one and {"index": one.index, "time_ms": one.time_ms} for one in (since, until))
    with progress_bar("receiving") as advance:
        async for piece in stream_pieces(client, ReadHistoryRequest(since=first, until=last)):  # type: ignore[arg-type]  # takes dicts
            advance(write(piece))


def past_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add `--from` and `node_options`; the command gets the argument `past`."""

    @click.option(
        "--from",
        "path",
        type=InputFile(exists=True, takes_url=True),
        metavar="PATH|URL",
        help="Read a data directory, in use or not, a backup, continuous or not, or the log that a "
        "URL or a node's .toml file names, in place of a running node.",
    )
    @node_options
    @functools.wraps(command)
    def wrapped(*args: Any, path: Path | LogUrl | None, ask: Ask, **kwargs: Any) -> None:
        target = click.get_current_context().params["target"]
        path = path or target_url()
        if path is None and os.path.exists(Path(target, "log", "SYNCED")):
            path = Path(target)  # it may be stopped
        command(*args, past=Past(path, ask), **kwargs)

    return wrapped
