"""The program of a helper process, which is the only place that imports obstore.

obstore has one Tokio runtime in a process. A fork does not copy its threads, so every request of
the child hangs, even on a new store. A new process is safe, and can be killed to end a request.

The parent sends a request over the socket that is the standard input. The helper answers with any
number of `more` messages, and then `done` or `error`. It starts without importing dengine_sm.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import struct
import sys
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

_SIZES = struct.Struct("!II")


def send(peer: socket.socket, words: list[Any], data: bytes = b"") -> None:
    """Send a message: a JSON list, and bytes."""
    head = json.dumps(words).encode()
    peer.sendall(_SIZES.pack(len(head), len(data)) + head)
    if data:
        peer.sendall(data)


def receive(peer: socket.socket) -> tuple[list[Any], bytes]:
    """Return the next message; raise `ConnectionError` if the other process has ended."""
    head, data = _SIZES.unpack(_exactly(peer, _SIZES.size))
    return json.loads(_exactly(peer, head)), _exactly(peer, data)


def _exactly(peer: socket.socket, size: int) -> bytes:
    parts = []
    while size:
        if not (part := peer.recv(min(size, 1 << 20))):
            raise ConnectionError("the other process has ended")
        parts.append(part)
        size -= len(part)
    return b"".join(parts)


def _open(scheme: str, bucket: str, prefix: str) -> Any:
    from obstore.store import AzureStore, GCSStore, S3Store

    # The parent limits the time, and the node retries; these retries only hide a single hiccup.
    client: Any = {"connect_timeout": timedelta(seconds=3), "timeout": timedelta(hours=2)}
    backoff = {"init_backoff": timedelta(seconds=0.05), "max_backoff": timedelta(seconds=0.2)}
    retry = {"max_retries": 1, "retry_timeout": timedelta(seconds=2), "backoff": backoff}
    options: Any = {"prefix": prefix or None, "client_options": client, "retry_config": retry}
    if scheme != "s3":
        return (GCSStore if scheme == "gs" else AzureStore)(bucket, **options)
    if os.environ.get("AWS_ENDPOINT_URL", "").lower().startswith("http://"):
        client["allow_http"] = True
    if bundle := os.environ.get("AWS_CA_BUNDLE"):
        with open(bundle, "rb") as file:
            client["root_certificate"] = file.read()
    return S3Store(bucket, disable_bulk_delete=True, **options)


def _perform(store: Any, action: str, name: str, data: bytes) -> Iterator[bytes]:
    if action == "create":
        store.put(name, data, mode="create", use_multipart=False)
    elif action == "read":
        yield from map(bytes, store.get(name).stream(min_chunk_size=64 << 10))
    elif action == "list":
        for page in store.list(name or None, chunk_size=1000):
            yield "".join(f"{one['path']}\n" for one in page).encode()
    else:
        store.delete(name)


def _serve(parent: socket.socket) -> None:
    (parent_id, sys.path[:], *place), _ = receive(parent)
    store = None
    # A fork that skips Python's hooks keeps the socket open, so its end alone would not be enough.
    while os.getppid() == parent_id:
        if select.select([parent], [], [], 1)[0]:
            (action, name), data = receive(parent)
            try:
                store = store or _open(*place)
                for part in _perform(store, action, name, data):
                    send(parent, ["more"], part)
            except BaseException as exc:  # a panic in Rust is no `Exception`
                kind = type(exc).__name__ if store else "setup"
                send(parent, ["error", kind, str(exc)])
            else:
                send(parent, ["done"])


if __name__ == "__main__":
    # A service manager signals all processes at once, and the parent still has entries to ship.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    connection = socket.socket(fileno=0)
    connection.setblocking(True)
    _serve(connection)
