"""Streams the dump of an application.

A thread writes the dump to an unnamed temporary file, from which the response is read. So a slow
client holds no read view open, which would delay a stop of the node or a rebuild of its state.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncGenerator
from contextlib import suppress
from tempfile import TemporaryFile

from dengine_sm.application import Application
from dengine_sm.application._inspect import dump as dumping
from dengine_sm.errors import NotRunningError
from dengine_sm.files import storage_errors
from dengine_sm.node import Node
from dengine_sm.node._internal import read_machine

_PIECE_BYTES = 256 << 10
_POLL_S = 0.05


async def dump(node: Node, prefix: str) -> AsyncGenerator[bytes]:
    """Stream the fields whose names begin with `prefix` as JSON lines; a piece may end mid-line."""
    directory = node.config.node.data_dir
    has_ended = threading.Event()
    with storage_errors(directory, "write a dump"):
        spool = TemporaryFile(dir=directory)  # noqa: SIM115 - closed below

    # Only this many bytes of the file may be sent so far. They end with a whole line, so that an
    # error message can still follow on a line of its own.
    whole_bytes = 0

    def write(application: Application) -> None:
        nonlocal whole_bytes
        with storage_errors(directory, "write a dump"), application.state.reading() as scope:
            if spool.tell():  # the node repeats a read after a rebuild
                raise NotRunningError("the state was rebuilt during the dump; try again")

            for line in dumping.dump(scope, prefix):
                if has_ended.is_set() or not application.state.is_open:
                    raise NotRunningError("the node stopped during the dump")
                spool.write(line)
                if spool.tell() >= whole_bytes + _PIECE_BYTES:
                    spool.flush()
                    whole_bytes = spool.tell()

            spool.flush()
            whole_bytes = spool.tell()

    writing = asyncio.create_task(read_machine(node, write))
    sent = 0
    try:
        while True:
            if size := min(whole_bytes - sent, _PIECE_BYTES):
                piece = await asyncio.to_thread(os.pread, spool.fileno(), size, sent)
                sent += len(piece)
                yield piece
            elif writing.done():
                writing.result()
                return
            else:
                await asyncio.wait([writing], timeout=_POLL_S)
    finally:
        has_ended.set()
        if not writing.cancel() and not writing.cancelled():
            # Retrieve the error, which is of no interest if the client has left.
            writing.exception()
        with suppress(OSError):  # Closing flushes the buffer, which fails again on a full disk.
            spool.close()
