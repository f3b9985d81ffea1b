"""Pages as a real browser shows them."""

from __future__ import annotations

import asyncio
import itertools
import json
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from support.polling import until


def _command(directory: Path) -> list[str]:
    chromium = shutil.which("chromium") or shutil.which("google-chrome")
    if chromium is None:
        pytest.skip("needs chromium or google-chrome")
    profile = f"--user-data-dir={directory / 'browser'}"
    return [chromium, "--headless", "--no-sandbox", "--disable-background-networking", profile]


async def page_in_browser(url: str, directory: Path) -> str:
    """Return the markup of a page after its script has run for five virtual seconds."""
    browser = await asyncio.create_subprocess_exec(
        *_command(directory),
        *("--virtual-time-budget=5000", "--dump-dom", url),
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    )
    return (await browser.communicate())[0].decode()


class Tab:
    """A page that stays open, controlled through the DevTools protocol."""

    def __init__(self, channel: socket.socket) -> None:
        self._channel, self._received, self._ids = channel, b"", itertools.count(1)
        self._session: dict[str, str] = {}
        target = self.send("Target.createTarget", url="about:blank")
        self._session = self.send("Target.attachToTarget", **target, flatten=True)

    def send(self, method: str, **params: Any) -> Any:
        """Call a method of the protocol, and return its result."""
        request = {"id": next(self._ids), "method": method, "params": params, **self._session}
        self._channel.sendall(json.dumps(request).encode() + b"\0")
        while (message := self._receive()).get("id") != request["id"]:
            pass
        assert "error" not in message, message
        return message["result"]

    def _receive(self) -> Any:
        while b"\0" not in self._received:
            data = self._channel.recv(1 << 16)
            assert data, "the browser has ended"
            self._received += data
        message, _, self._received = self._received.partition(b"\0")
        return json.loads(message)

    def open(self, url: str) -> None:
        """Load a page."""
        self.send("Page.navigate", url=url)

    def evaluate(self, expression: str) -> Any:
        """Return the value of a JavaScript expression; None if it throws."""
        answer = self.send("Runtime.evaluate", expression=expression, returnByValue=True)
        return None if "exceptionDetails" in answer else answer["result"].get("value")

    def text(self, selector: str = "body") -> str:
        """Return the visible text of an element."""
        return self.evaluate(f"document.querySelector({selector!r}).innerText") or ""

    def wait_for(self, *parts: str) -> str:
        """Return the visible text as soon as it has all the parts."""
        seen = ""

        def has_all() -> bool:
            nonlocal seen
            seen = self.text()
            return all(part in seen for part in parts)

        with suppress(AssertionError):
            until(has_all, timeout_s=60)
        assert [part for part in parts if part not in seen] == [], seen
        return seen


@contextmanager
def open_tab(directory: Path) -> Iterator[Tab]:
    """Start a browser, and yield its only tab."""
    ours, theirs = socket.socketpair()
    # Chromium reads the protocol from descriptor 3, and writes it to 4.
    redirect = ["sh", "-c", 'exec "$@" 3<&0 4>&0 </dev/null >/dev/null 2>&1', "sh"]
    with ours, theirs:
        command = [*redirect, *_command(directory), "--remote-debugging-pipe"]
        with subprocess.Popen(command, stdin=theirs) as browser:
            theirs.close()
            try:
                yield Tab(ours)
            finally:
                browser.terminate()
