"""Names whose lookup lasts until a test ends it."""

import itertools
import socket
import threading

_NUMBERS = itertools.count()


class SlowName:
    """A new name for some addresses. Only this process knows it, and no name server is asked."""

    def __init__(self, monkeypatch, addresses=("127.0.0.1",)):
        self.name = f"slow-{next(_NUMBERS)}.test"
        self.addresses = [*addresses]
        """Without any, the lookup fails."""
        self.lookups = 0
        self.may_answer = threading.Event()

        self._resolve = socket.getaddrinfo
        monkeypatch.setattr(socket, "getaddrinfo", self._look_up)

    def _look_up(self, host, *rest, **options):
        if host != self.name:
            return self._resolve(host, *rest, **options)

        self.lookups += 1
        self.may_answer.wait(60)
        if not self.addresses:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [info for one in self.addresses for info in self._resolve(one, *rest, **options)]
