"""Printing the dump of an application, and fetching a dump from a running node."""

from __future__ import annotations

import http.client
import json
import sys
from collections.abc import Iterator
from contextlib import closing
from typing import TYPE_CHECKING
from urllib.parse import quote

from dengine_sm._rpc import _unix
from dengine_sm.cli._output import progress_bar
from dengine_sm.errors import ClientError

if TYPE_CHECKING:
    from dengine_sm.client import Client


def print_lines(lines: Iterator[bytes]) -> bool:
    """Print the lines of a dump, and return whether the dump has any field.

    The first line has the number of lines of each field, which the progress bar uses.
    """
    out = sys.stdout.buffer
    head = next(lines)
    out.write(head)
    fields = json.loads(head)["fields"]
    total = sum(fields.values())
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
    target = servers.targets[servers.current]
    context = servers.ssl_context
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
    """Yield the complete, non-empty lines of a dump; raise ValueError at a line with an error.

    It does not use `readline`, which would mistake a broken connection for the end of the dump.
    """
    pending = bytearray()
    while piece := response.read1(1 << 16):
        pending += piece
        if b"\n" in piece:
            *lines, pending = pending.split(b"\n")
            for line in filter(None, lines):
                if line.startswith(b'{"error"'):
                    raise ValueError(json.loads(line)["message"])
                yield bytes(line) + b"\n"
