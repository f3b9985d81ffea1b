"""The program of a helper process, which is the only place that imports obstore.

obstore has one Tokio runtime in a process. A fork does not copy the runtime's threads, so every
request of a forked child hangs, even on a new store. A newly started process is safe, and can be
killed to end a request.

The program's arguments are the descriptors of sockets, and one thread serves each socket. The
parent sends a request over a socket. The thread answers with any number of `more` messages, and
then `done` or `error`. The helper starts without importing dengine_sm.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import struct
import sys
import threading
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import cache, partial
from typing import Any

_SIZES = struct.Struct("!II")
_CLIENT_OPTIONS = (
    *("allow_http", "allow_invalid_certificates", "default_content_type", "user_agent"),
    *("connect_timeout", "read_timeout", "timeout", "randomize_addresses"),
    *("http1_only", "http2_only", "pool_idle_timeout", "pool_max_idle_per_host"),
    *("http2_keep_alive_interval", "http2_keep_alive_timeout", "http2_keep_alive_while_idle"),
    *("proxy_url", "proxy_ca_certificate", "proxy_excludes"),
)
"""The client options that `_open` copies from environment variables.

obstore ignores those variables as soon as it is given any client option, and `_open` gives it some.
"""
_OPENING = threading.Lock()
_VARIABLE_PREFIXES = {"s3": "AWS_", "gs": "GOOGLE_", "az": "AZURE_"}


def send(peer: socket.socket, words: list[Any], data: bytes = b"") -> None:
    """Send a message: a JSON list, and bytes."""
    head = json.dumps(words).encode()
    peer.sendall(_SIZES.pack(len(head), len(data)) + head)
    if data:
        peer.sendall(data)


def receive(peer: socket.socket) -> tuple[list[Any], bytes]:
    """Return the next message; raise `ConnectionError` if the other process has ended."""
    head_size, data_size = _SIZES.unpack(_exactly(peer, _SIZES.size))
    return json.loads(_exactly(peer, head_size)), _exactly(peer, data_size)


def _exactly(peer: socket.socket, size: int) -> bytes:
    parts = []
    while size:
        if not (part := peer.recv(min(size, 1 << 20))):
            raise ConnectionError("the other process has ended")
        parts.append(part)
        size -= len(part)
    return b"".join(parts)


def _open(scheme: str, bucket: str, prefix: str, is_plain: bool) -> Any:
    """Return a store of obstore; with `is_plain`, it sends no checksums and no bulk deletes."""
    from obstore.store import AzureStore, GCSStore, S3Store

    # The parent limits the time, and the node retries; these retries only hide a single hiccup.
    client: Any = {"connect_timeout": timedelta(seconds=3), "timeout": timedelta(hours=2)}
    if scheme == "s3" and os.environ.get("AWS_ENDPOINT_URL", "").lower().startswith("http://"):
        client["allow_http"] = True
    for option in _CLIENT_OPTIONS:
        if value := os.environ.get(_VARIABLE_PREFIXES[scheme] + option.upper()):
            client[option] = value

    backoff = {"init_backoff": timedelta(seconds=0.05), "max_backoff": timedelta(seconds=0.2)}
    retry = {"max_retries": 1, "retry_timeout": timedelta(seconds=2), "backoff": backoff}
    options: Any = {"prefix": prefix or None, "client_options": client, "retry_config": retry}
    if scheme != "s3":
        return (GCSStore if scheme == "gs" else AzureStore)(bucket, **options)

    if bundle := os.environ.get("AWS_CA_BUNDLE"):
        with open(bundle, "rb") as file:
            client["root_certificate"] = file.read()
    if is_plain:
        options["disable_bulk_delete"] = True
    elif "AWS_CHECKSUM_ALGORITHM" not in os.environ:
        options["checksum_algorithm"] = "SHA256"
    return S3Store(bucket, **options)


def _perform(store: Any, action: str, name: str, data: bytes) -> Iterator[bytes]:
    if action == "create":
        put = partial(store.put, name, data, mode="create", use_multipart=False)
        try:
            put()
        except Exception as exc:
            # MinIO drops a connection after it has refused a write, so the next request fails to be
            # sent. obstore does not retry a create that may have arrived, so retry it once here.
            if "error sending request" not in str(exc):
                raise
            put()
    elif action == "read":
        yield from map(bytes, store.get(name).stream(min_chunk_size=64 << 10))
    elif action == "list":
        # Here `name` is a prefix, but obstore lists only whole folders. So filter the names, and
        # stop at the first sorted page whose last name comes after all names with the prefix.
        folder = name.rpartition("/")[0]
        offset = data.decode()
        for page in store.list(folder or None, offset=offset or None, chunk_size=1000):
            names = [metadata["path"] for metadata in page]
            yield "".join(f"{path}\n" for path in names if path.startswith(name)).encode()
            if names and names[-1][: len(name)] > name and names == sorted(names):
                return
    else:
        store.delete(data.decode().split("\n") if data else name)


def _serve(parent: socket.socket, store_of: Callable[[bool], Any], ended: threading.Event) -> None:
    try:
        parent.setblocking(True)
        while True:
            (action, name, is_plain), data = receive(parent)
            store = None
            try:
                with _OPENING:
                    store = store_of(is_plain)
                for part in _perform(store, action, name, data):
                    send(parent, ["more"], part)
            except BaseException as exc:  # a panic in Rust is no `Exception`
                send(parent, ["error", type(exc).__name__ if store else "setup", str(exc)])
            else:
                send(parent, ["done"])
    finally:
        ended.set()


def _main() -> None:
    # Ignore SIGTERM. A service manager signals all processes at once, and the parent still needs
    # this helper to upload its last entries.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)

    sockets = [socket.socket(fileno=int(argument)) for argument in sys.argv[1:]]
    sockets[0].setblocking(True)
    (parent_id, sys.path[:], *location), _ = receive(sockets[0])

    store_of = cache(partial(_open, *location))
    ended = threading.Event()
    for connection in sockets:
        threading.Thread(target=_serve, args=(connection, store_of, ended), daemon=True).start()

    # End when a socket closes or the parent dies. The sockets alone would not show its death: a
    # child that the parent has forked without Python's hooks keeps them open.
    while os.getppid() == parent_id and not ended.wait(1):
        pass
    os._exit(0)  # threads may be inside obstore


if __name__ == "__main__":
    _main()
