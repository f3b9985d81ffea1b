"""A name server for the hosts of `namespaces.py`, whose answers can be slow."""

from __future__ import annotations

import socket
import struct
import subprocess
import tempfile
import threading
import time
from socketserver import BaseRequestHandler, ThreadingUDPServer

from namespaces import SERVERS

SLOW_S = 4.5
"""Longer than a node's attempt to connect, but within the 5 s after which libc asks again."""
_HEADER_BYTES = 12
_IPV4 = 1
_FOUND = 0x8580
_UNKNOWN_NAME = 0x8583
_ASKED_NAME = 0xC000 | _HEADER_BYTES
"""Points to the name in the question."""


class Resolver:
    """Answers all lookups of the program and its hosts. Create the `Network` first.

    `ISOLATED` gives the program its own mounts, so nothing else sees its /etc/resolv.conf.
    """

    def __init__(self):
        self.addresses = {}
        """By name."""
        self.delay_s = 0.0
        """Of the answers to hosts; the program itself gets its answers at once."""
        self.may_answer = threading.Event()
        """While it is clear, all answers wait."""
        self.may_answer.set()
        self.asked = set()
        """The names of all queries so far."""

        resolver = self

        class Handler(BaseRequestHandler):
            def handle(self):
                query, server = self.request
                answer = resolver._answer(query)

                resolver.may_answer.wait()
                if self.client_address[0] != SERVERS:
                    time.sleep(resolver.delay_s)
                server.sendto(answer, self.client_address)

        server = ThreadingUDPServer((SERVERS, 53), Handler)
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()

        with tempfile.NamedTemporaryFile("w") as settings:
            print("nameserver", SERVERS, file=settings, flush=True)
            subprocess.run(["mount", "--bind", settings.name, "/etc/resolv.conf"], check=True)

    def _answer(self, query):
        """Return the response to a query, in the format of RFC 1035, section 4.1."""
        labels = []
        at = _HEADER_BYTES
        while length := query[at]:
            labels.append(query[at + 1 : at + 1 + length].decode().lower())
            at += 1 + length
        (kind,) = struct.unpack_from("!H", query, at + 1)
        question = query[_HEADER_BYTES : at + 5]

        name = ".".join(labels)
        self.asked.add(name)
        address = self.addresses.get(name)
        record = b""
        if address and kind == _IPV4:
            record = struct.pack("!HHHIH", _ASKED_NAME, _IPV4, 1, 0, 4) + socket.inet_aton(address)

        flags = _FOUND if address else _UNKNOWN_NAME
        return query[:2] + struct.pack("!5H", flags, 1, bool(record), 0, 0) + question + record
