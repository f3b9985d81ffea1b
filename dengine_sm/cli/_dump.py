"""Gets the state for `dump`, `export` and `plan`, from a running node or from the history."""

from __future__ import annotations

import http.client
import json
import sys
from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from dengine_sm._history.replay import rows_at
from dengine_sm._history.source import LogRange
from dengine_sm.application import Application, Machine
from dengine_sm.application._internal import dump, schema_reader
from dengine_sm.cli._output import progress_bar
from dengine_sm.errors import ClientError, ConfigError, SnapshotError, UnsupportedError
from dengine_sm.rpc import _unix
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._rows import Rows

if TYPE_CHECKING:
    from dengine_sm.client import Client


def print_lines(lines: Iterator[bytes]) -> bool:
    """Print a dump, whose first line counts the others, and tell whether it has any field."""
    out, head = sys.stdout.buffer, next(lines)
    out.write(head)
    total = sum((fields := json.loads(head)["fields"]).values())
    with progress_bar("dumping", total, counts_bytes=False) as advance:
        for count, line in enumerate(lines, 1):
            out.write(line)
            if not count % 1000:
                advance(1000)
    out.flush()
    return bool(fields)


def lines_of_node(client: Client, prefix: str) -> Iterator[bytes]:
    """Yield a dump from the node that answered the client last."""
    servers = client.servers
    target, context = servers.targets[servers.current], servers.ssl_context
    connection = (
        http.client.HTTPSConnection(target, timeout=servers.timeout_s, context=context)
        if context
        else http.client.HTTPConnection(
            "localhost" if _unix.path_in(target) else target, timeout=servers.timeout_s
        )
    )
    path = f"/machine/dump?prefix={quote(prefix, errors='replace')}"
    try:
        with closing(connection):
            if socket_path := _unix.path_in(target):
                connection.sock = _unix.connect(socket_path)
                connection.sock.settimeout(servers.timeout_s)
            connection.request("GET", path, headers=dict(servers.metadata))
            with connection.getresponse() as response:
                if response.status != 200:
                    raise ClientError(f"{target}: {_refusal(response)}", code="FAILED_PRECONDITION")
                yield from _complete_lines(response)
    except (OSError, ValueError, http.client.HTTPException) as exc:
        raise ClientError(f"{target}: the dump is incomplete: {exc}", code="UNAVAILABLE") from exc


def _refusal(response: http.client.HTTPResponse) -> str:
    text = response.read().decode(errors="replace").strip()
    if response.getheader("content-type") == "application/json":
        return str(json.loads(text)["message"])
    return f"{text:.300}; with --machine MODULE:CLASS, dump reads a backup of the node instead"


def _complete_lines(response: http.client.HTTPResponse) -> Iterator[bytes]:
    """Yield the lines of a response; `readline` would take a broken connection for the end."""
    pending = bytearray()
    while piece := response.read1(1 << 16):
        pending += piece
        if b"\n" in piece:
            *lines, pending = pending.split(b"\n")
            for line in filter(None, lines):
                if line.startswith(b'{"error"'):
                    raise ValueError(json.loads(line)["message"])
                yield bytes(line) + b"\n"


def is_key_value(log_range: LogRange) -> bool:
    """Tell a key-value store from an application; raise `UnsupportedError` for other machines."""
    if not log_range.is_key_value and log_range.data_name is None:
        raise UnsupportedError(
            f"the data has the format {log_range.format!r}, expected keys and values, or a Machine"
        )
    return log_range.is_key_value


def lines_of(log_range: LogRange, machine: Any, scratch: Path, prefix: str) -> Generator[bytes]:
    """Yield the dump of an application at the end of a log range; its class may be None."""
    with rows_of(log_range, scratch, machine) as rows:
        if machine is None or schema_reader.version_in(rows) is None:
            yield from dump.without_code(rows, log_range.data_name, prefix)
        else:
            yield from dump.dump(
                Application(machine, scratch).state.scope_on(Overlay(rows)), prefix
            )


@contextmanager
def rows_of(log_range: LogRange, scratch: Path, machine: Any = None) -> Iterator[Rows]:
    """Replay a log range, and yield its rows. A class, if given, must be that of the data."""
    if machine is not None and not issubclass(machine, Machine):
        raise ConfigError(f"--machine: expected a Machine, observed {machine.__name__}")
    application = None if machine is None else Application(machine, scratch / "state")
    if application is not None and not application.reads(log_range.format):
        expected = application.snapshot_format
        raise SnapshotError(f"the data has the format {log_range.format!r}, expected {expected!r}")
    with ExitStack() as stack:
        with progress_bar("reading") as advance:
            rows = stack.enter_context(rows_at(log_range, scratch, advance, application))
        yield rows
