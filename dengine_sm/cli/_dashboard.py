"""`dashboard`: shows the status page of a directory or a shared log on loopback."""

from __future__ import annotations

import asyncio
import http.client
import itertools
import json
import os
import re
import secrets
import shlex
import signal
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import click

from dengine_sm._base.concurrency.threads import in_thread
from dengine_sm._base.text import inputs
from dengine_sm._base.text.password_masking import masked_urls
from dengine_sm._connect.target import socket_of
from dengine_sm._rpc import Server, _unix
from dengine_sm._rpc._web import Answer, url_query
from dengine_sm.cli._app import command, run_async
from dengine_sm.cli._node_or_offline import node_for, running_node, without_temporary_node
from dengine_sm.cli._output import print_result
from dengine_sm.cli._target import Target, Use, json_option, plugin_options, target_option
from dengine_sm.config import is_loopback
from dengine_sm.errors import ConfigError, DEngineError, ServerError
from dengine_sm.plugins._locations.parsing import Kind

_VIEWS = re.compile(r"status|machine/(calls|tasks|fields(/[^/]*)?)")
"""The paths that the status page reads, and the only ones that the dashboard forwards.

Other paths of the node's private socket can run commands.
"""
_ANSWER_S = 4.0
"""How long the dashboard waits for the node's answer.

The page waits a second longer, so it can tell a silent node from a silent dashboard.
"""
_JSON = {"content-type": "application/json", "cache-control": "no-store"}
_PLAIN = {"content-type": "text/plain; charset=utf-8"}


@command("dengine-sm dashboard --target data/", "dengine-sm dashboard --target '$DATABASE_URL'")
@target_option(
    "A data directory that programs open with `connect`, the URL of a log, or a .toml file.",
    has_variable=True,
    is_required=True,
)
@click.option(
    "--listen",
    metavar="HOST:PORT",
    default="127.0.0.1:0",
    show_default=True,
    help="A loopback address; port 0 takes any free one.",
)
@plugin_options("The class or backend to run if --target is a URL that no local process has open.")
@json_option
def dashboard(target: Target, listen: str, machine: str | None, as_json: bool) -> None:
    """Serve the status page, until Ctrl-C.

    Prints the address to open in a browser. The address has a secret token: anyone on this
    computer who knows it can read the data.

    Each start has a new token. The page follows the service through failovers and restarts, and
    never runs the service's node, a deploy or a command. For a URL that no process on this host has
    open, it starts a temporary node and shows only the cluster. Latency, disk space and a failed
    deploy are known only on each node's host.

    The page shows the last 50 commands since the node started, and truncates values after 500
    characters. It warns if the disk has less than 200 MiB plus two snapshots free, or the backup
    lags by more than 10 s. On a server with users, browsing the state needs the role root.
    """
    if not is_loopback(listen):
        raise ConfigError(
            f"--listen: expected a loopback address such as 127.0.0.1:8000, observed {listen!r}; "
            "to see the page on another computer, forward the port with `ssh -L`"
        )

    own_page = "a server shows the page at its own address"
    data = target.require(Kind.DIRECTORY, Kind.LOG, advice={Kind.SERVERS: own_page}).data()
    if data.kind is Kind.LOG:
        # The page suggests commands with this target. Show the name of a variable as it was typed,
        # but not a URL, which may contain a password.
        typed = click.get_current_context().params["target"]
        pages = _Pages("URL" if inputs.scheme(typed) else typed, None)
    else:
        target.plugin.refuse("expected the URL of a log as --target")
        if not data.path.is_dir():  # an empty directory may get its data later
            data.require_data()
        pages = _Pages(os.path.abspath(data.path), socket_of(data.path))

    if (address := running_node(target)) and not address.startswith("unix:"):
        raise ConfigError(f"{target.location}: a server runs there; open its page at {address}")

    run_async(_serve(pages, listen, target if data.kind is Kind.LOG else None, machine, as_json))


class _Pages:
    """Serves the status page, and forwards its requests to the private socket of a node.

    Args:
        target: the value of `--target` in the commands that the page suggests.
        socket: the node's private socket; None while no node of a shared log is reached.
    """

    def __init__(self, target: str, socket: Path | None) -> None:
        self.socket = socket
        self.obstacle = ""
        self.about = {"target": shlex.quote(target), "is_directory": bool(socket), "visitor": False}
        """Facts about this dashboard, which the page receives in the status's field `dashboard`."""
        # The token is in the URL's path and not in a cookie, because browsers send a cookie to
        # every port of a computer.
        self.token = secrets.token_urlsafe(24)
        self._missed = asyncio.Event()
        """Set by a status request that finds no working node; `follow` then connects again.

        The page's polling thus sets the pace of reconnecting.
        """

    async def __call__(
        self, method: str, path: str, headers: Mapping[str, str], body: bytes
    ) -> Answer:
        """Answer a request."""
        from dengine_sm.server._monitoring import status_page

        token, slash, view = path[1:].partition("/")
        if not (slash and secrets.compare_digest(ascii(token), ascii(self.token))):
            return 403, _PLAIN, b"open the whole address that `dengine-sm dashboard` has printed\n"
        if method not in ("GET", "HEAD"):
            return 405, _PLAIN | {"allow": "GET, HEAD"}, b"the dashboard is read-only\n"
        if not view:
            return status_page()
        if not _VIEWS.fullmatch(view):
            return 404, _PLAIN, b"no such page\n"
        code, answer = await in_thread(self._get, f"/{view}?{url_query.get()}")
        if view == "status":
            has_failed = self.about["visitor"] and answer.get("failure")
            if has_failed or answer.get("lost") in ("closed", "log"):
                self._missed.set()
            answer = without_temporary_node({"shared_log": None, **answer, "dashboard": self.about})
        return code, _JSON, json.dumps(answer).encode()

    def _get(self, path: str) -> tuple[int, dict[str, Any]]:
        """Send a GET request to the node's socket, and return the status and the JSON body.

        Each request connects anew, so that it reaches whichever process runs the node now.
        """
        if (socket := self.socket) is None:
            return 503, {"lost": "log", "message": self.obstacle}

        try:
            with closing(http.client.HTTPConnection("localhost")) as connection:
                connection.sock = _unix.connect(str(socket))
                connection.sock.settimeout(_ANSWER_S)
                connection.request("GET", path)
                response = connection.getresponse()
                return response.status, json.load(response)
        # A killed primary worker leaves its socket, which refuses connections.
        except (FileNotFoundError, ConnectionRefusedError):
            return 503, {"lost": "closed", "message": "no process hosts the node"}
        except (OSError, ValueError, http.client.HTTPException) as exc:
            return 503, {"lost": "silent", "message": str(exc)}

    async def follow(self, log: Target, machine: str | None, announce: Callable[[], None]) -> None:
        """Keep the page connected to a running or temporary node on a shared log.

        Call `announce` once the first node is reached. If the first attempt fails, raise its error.
        """
        for attempt in itertools.count():
            try:
                async with node_for(log, Use.FOLLOW, runs_code=False) as reached:
                    self.socket = Path(reached.address.removeprefix("unix:"))
                    self.about["visitor"] = reached.is_temporary
                    self.about["needs_code"] = self.about["visitor"] and machine is None
                    if not attempt:
                        announce()
                    await self._until_node_is_missed()
                    self.socket = None
                    self.obstacle = "the dashboard is connecting again"
            except DEngineError as exc:
                if self.socket is None and not attempt:
                    raise
                obstacle = masked_urls(str(exc))
                self.socket = None
                self.obstacle = obstacle
                await self._until_node_is_missed()

    async def _until_node_is_missed(self) -> None:
        self._missed.clear()
        await self._missed.wait()


async def _serve(
    pages: _Pages, listen: str, log: Target | None, machine: str | None, as_json: bool
) -> None:
    from dengine_sm.server._foreign_sites import refuse_foreign

    def announce() -> None:
        address = f"http://{server.address}/{pages.token}/"
        print_result(as_json, {"url": address}, [[address]])

    server = Server({}, address=listen, web=refuse_foreign(pages, listen, ()))
    try:
        await server.start()
    except (OSError, ValueError, OverflowError) as exc:
        raise ServerError(f"cannot listen on {listen!r}: {exc}", address=listen) from exc

    # SIGHUP cancels the work like the other signals, so that a temporary node still deletes its
    # copy of the data when the terminal closes.
    work = asyncio.create_task(
        pages.follow(log, machine, announce) if log else asyncio.Event().wait()
    )
    for stop_signal in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        if signal.getsignal(stop_signal) != signal.SIG_IGN:  # `nohup` has set it to be ignored
            asyncio.get_running_loop().add_signal_handler(stop_signal, work.cancel)

    if log is None:
        announce()

    with suppress(asyncio.CancelledError):
        try:
            await work
        finally:
            await server.stop(grace_s=0)
