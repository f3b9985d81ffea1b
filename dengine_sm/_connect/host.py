"""Hosts the node of a directory, or stands by while another process does.

The directory's lock decides. Each standby stays connected to the host's `peers` socket, and tries
to take the lock when that connection ends. On that socket, every line is a `CodeFingerprint` as
JSON. The host sends its own, and a standby that challenges the host answers with its own. The host
passes the answer on to all standbys, and steps down.

Only the lock keeps two nodes apart. The messages decide who tries first, so a lost one costs time
and never data: if older code wins the lock, the newer process meets it and asks again.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import os
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path

import attrs

from dengine_sm._base.loop_guard import cancel_all
from dengine_sm._base.retries import sleep
from dengine_sm._connect.command_socket import MOST_BYTES, CommandServer
from dengine_sm._connect.fingerprint import CLASS, REASONS, CodeFingerprint
from dengine_sm._connect.membership import Membership
from dengine_sm._connect.target import Directory
from dengine_sm.application import Machine
from dengine_sm.config import ServerSection, StateMachineSection
from dengine_sm.errors import ConfigError, DataLossError, StorageLockedError
from dengine_sm.files import storage_errors
from dengine_sm.node import Node, NodeBuilder
from dengine_sm.node._builder import ON
from dengine_sm.node._directory import DataDirectory, stored_by
from dengine_sm.node._internal import core_of, machine_of
from dengine_sm.rpc import _unix
from dengine_sm.rpc._listener import Listener
from dengine_sm.server import Access, NodeServer
from dengine_sm.server._server import configured_server

_RETRY_S = 0.05
_PRECEDENCE_S = 0.5
"""The head start of processes with newer code."""
_AFTER_FAILURE_S = _LOOK_S = 1.0
_RETURN_S = 3.0

logger = logging.getLogger("dengine_sm.connect")


class _OwnerAccess(Access):
    """For the private socket: a process that reaches it could also open the files."""

    def needs_login(self) -> bool:
        return False


class Hosting:
    """One process's part in keeping a directory's node running.

    Args:
        machine: what the node runs.
        directory: where.
        code: of this process.
        may_host: False if this process cannot open the storage.
    """

    def __init__(
        self, machine: type[Machine], directory: Directory, code: CodeFingerprint, *, may_host: bool
    ) -> None:
        self._machine, self.directory, self._code = machine, directory, code
        self._may_host = may_host
        self.node: Node | None = None
        """While this process is the host."""
        self.has_other_host = False
        """Whether another process is the host, and its code is not older."""
        self.is_starting = False
        self.has_plugin_open = False
        """Whether a storage library has files open, which it cannot open again after a fork."""
        self.failure: Exception | None = None
        """Why this process could not start the node."""
        self.obstacle = "the node is starting"
        """Why there is no host to call."""
        self.changed = asyncio.Event()
        """Set, and replaced, when there is a host or a failure."""
        self.has_looked = asyncio.Event()
        """Set once this process hosts, has failed to, or has found that another one does."""
        self.membership = Membership(machine, directory.socket.parent)
        self.declarations = self.membership.declarations
        self._1602308_until_s = 0.0
        """Until when a displaced host of that release may not have come back as a standby."""
        self._had_data = False
        """A directory that has vanished since must not be begun anew."""
        self._gives_way = ""
        self._insists = False
        """A call of this process needs its own code, although that is not deployed."""
        self._host_code = code
        """Of the host that was met last."""
        self._is_superseded = False
        self._peers: set[asyncio.StreamWriter] = set()
        self._leave = asyncio.Event()
        self._closing = asyncio.Event()

    async def run(self) -> None:
        """Host or stand by, until `close`."""
        try:
            await self._compete()
        finally:
            self.membership.leave()

    async def _compete(self) -> None:
        while not self._closing.is_set():
            pause_s = _RETRY_S
            try:
                # Standing by comes first: the kernel ends the connection even if the host is
                # killed, so the lock is polled only while a host starts or stops.
                if await self._stand_by() or await self._host():
                    # Newer code gets a head start, and so does any process that has not failed.
                    # The head start is finite, because the successor may die before it hosts.
                    pause_s = _PRECEDENCE_S if self._is_superseded or self.failure else 0
                    if self._gives_way and self._has_other_code():
                        pause_s += _PRECEDENCE_S
            except StorageLockedError as exc:
                self.obstacle = str(exc)
            except Exception as exc:
                if str(exc) != str(self.failure):
                    logger.error("%s: cannot host the node: %s", self.directory.path, exc)
                self.failure, pause_s = exc, _AFTER_FAILURE_S
                self._notify()
            self.has_looked.set()
            await sleep(pause_s, self._closing)

    def close(self) -> None:
        """Make `run` stop the node and return."""
        # `run` may be in a pause, hosting or standing by: each line ends one of these waits.
        self._closing.set()
        self._leave.set()
        self._hang_up()

    # What the node's deployer and this process's calls ask for

    def want_deploy(self) -> bool:
        """Tell whether a process with this code has sent a command, or none has other code."""
        return self.membership.is_commanded() or not self._has_other_code()

    def _has_other_code(self) -> bool:
        # Processes of release 1602308 keep no file, and their code is not known.
        has_1602308 = time.monotonic() < self._1602308_until_s or len(self._peers) > max(
            0, self.membership.count() - 1
        )
        return has_1602308 or self.membership.has_other_code()

    def give_way(self, reason: str) -> None:
        """Count as the oldest code, and hand the node over; see `Processes.give_way`."""
        if self.is_starting and (self._insists or reason == self._gives_way):
            return  # otherwise nobody might ever host
        self._gives_way, self._insists = reason, False
        self._code = attrs.evolve(self._code, gives_way=REASONS.index(reason))
        if reason and self._has_other_code():
            self._is_superseded = True
            self._leave.set()

    def give_up(self, error: Exception) -> None:
        """Stop hosting, as if the start had failed."""
        self.failure = error
        self._leave.set()

    def note_command(self) -> None:
        """Note that this process does more than read, which lets it take over from older code."""
        self.membership.note_command()
        if not self._code.has_commanded:
            self._claim(attrs.evolve(self._code, has_commanded=True))

    def insist(self, *, only_if_newer: bool = False) -> bool:
        """Ask for the node, because a call needs this code; return whether there is a change."""
        if not self.has_other_host or (self._code.has_commanded and not self.is_pending):
            return False
        if only_if_newer and self._code.version <= self._host_code.version:
            return False
        code = attrs.evolve(self._code, has_commanded=True)
        if self.is_pending:
            self._gives_way, self._insists, code = "", True, attrs.evolve(code, gives_way=0)
        return self._claim(code)

    def _claim(self, code: CodeFingerprint) -> bool:
        self._code = code
        if not self.has_other_host or not (self.is_edited or code.supersedes(self._host_code)):
            return False
        self.has_other_host = self._is_superseded = False
        self._hang_up()  # meets the host anew
        return True

    @property
    def is_pending(self) -> bool:
        """Whether this process has given way, because its code awaits a deploy."""
        return self._gives_way == "pending"

    @property
    def is_edited(self) -> bool:
        """Whether another process hosts, with other code."""
        return self.has_other_host and self._code.is_edit_of(self._host_code)

    @property
    def is_newer(self) -> bool:
        """Whether another process hosts, with older code."""
        return self.is_edited and attrs.evolve(self._code, gives_way=0).is_newer_than(
            self._host_code
        )

    def _notify(self) -> None:
        # A new event, not `clear`: a call that took the old one must still find it set.
        self.has_looked.set()
        self.changed.set()
        self.changed = asyncio.Event()

    def _hang_up(self) -> None:
        for peer in self._peers:
            peer.close()

    # Another process is the host

    async def _stand_by(self) -> bool:
        """Return when the host has gone; False if there was none."""
        try:
            connection = _unix.connect(str(self.directory.peers_socket))
        except (FileNotFoundError, NotADirectoryError, ConnectionError, BlockingIOError):
            return False
        except OSError:
            with storage_errors(self.directory.peers_socket, "connect"):
                raise
        reader, writer = await asyncio.open_connection(sock=connection, limit=MOST_BYTES)
        self._peers.add(writer)
        self.has_looked.set()  # before the greeting: the host may be stopped, or busy
        try:
            # A `close` during the connect could not hang up on this writer yet.
            if not self._closing.is_set() and (host := await _receive(reader)):
                self._meet(host, writer)
                # The successor's code decides whether this process gives it a head start.
                while successor := await _receive(reader):
                    self._is_superseded = successor.supersedes(self._code)
        finally:
            self.has_other_host = False
            self._peers.discard(writer)
            writer.close()
        self.obstacle = "the host has stopped, and no process has taken over"
        return True

    def _meet(self, host: CodeFingerprint, writer: asyncio.StreamWriter) -> None:
        if host.data_name != self._code.data_name:
            raise ConfigError(
                f"{self.directory.path}: holds {host.data_name}, not {self._code.data_name}"
            )
        self.membership.enter()
        self.directory.keep_history()
        self._host_code, self._had_data = host, True
        self._1602308_until_s = 0.0 if CLASS in host.modules else math.inf
        self._is_superseded = host.supersedes(self._code)
        if not self._code.supersedes(host):
            self.has_other_host, self.failure = True, None
            self._notify()
            return
        # `has_other_host` stays False: calls wait, so that the older code does not run them.
        self.obstacle = "the host runs older code, and has not stepped down"
        if self._may_host and self.failure is None:  # code that cannot start interrupts only once
            _send(writer, self._code)

    # This process is the host

    async def _host(self) -> bool:
        """Return when the node has stopped; False if this process must not start it."""
        if not self._may_host:
            self.obstacle = (
                "no process hosts the node, and this one cannot: it was forked while its parent "
                "had the storage open. Close the connection before forking"
            )
            return False
        async with AsyncExitStack() as stack:
            node = await self._start(stack)
            if not self._leave.is_set():
                self.node, self.failure, self._is_superseded = node, None, False
                logger.info("%s: process %d hosts the node", self.directory.path, os.getpid())
                self._notify()
            waits = self._leave.wait(), node.wait_stopped(), self._until_sockets_go()
            ends = [asyncio.create_task(one) for one in waits]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            # Before the node stops: new calls wait for the next host instead of failing here.
            self.node, self.obstacle = None, "the node has stopped, and no process has taken over"
            await cancel_all(ends)  # the node logs its failure
        # Only now: a second successor may have asked while the node stopped.
        if not self._closing.is_set():
            self._leave.clear()
        return True

    async def _until_sockets_go(self) -> None:
        """Return when no other process can reach this host; a new start makes new sockets."""
        own = self._sockets()
        while True:
            await asyncio.sleep(_LOOK_S)
            if not own or self._sockets() != own:
                break
        logger.warning("%s: its sockets were replaced; the node starts again", self.directory.path)

    def _socket_paths(self) -> tuple[Path, Path, Path]:
        return self.directory.socket, self.directory.command_socket, self.directory.peers_socket

    def _sockets(self) -> list[tuple[int, int]]:
        try:
            found = [path.stat() for path in self._socket_paths()]
        except OSError:
            return []
        return [(one.st_ino, one.st_ctime_ns) for one in found]  # numbers are used again

    async def _start(self, stack: AsyncExitStack) -> Node:
        node, servers = self._build(), list[NodeServer]()
        core_of(node).share(self)
        core_of(node).history = self.directory.kept_history
        # The stack unwinds in reverse: stop accepting standbys, remove the sockets while the lock
        # still makes them ours, stop the node, hang up.
        stack.callback(self._hang_up)  # last: the standbys find the lock free
        lanes = set[asyncio.Transport]()
        stack.callback(_close_all, lanes)
        stack.push_async_callback(self._stop, node, servers)
        # Before the start: another thread may fork while the storage opens.
        self.is_starting, self.has_plugin_open = True, ON in node.status().backend
        try:
            await node.start()
        finally:
            self.is_starting = False
        self._had_data = True
        self._1602308_until_s = min(self._1602308_until_s, time.monotonic() + _RETURN_S)
        if self._leave.is_set():  # it gives way, and must answer no call
            return node
        # The node holds the lock now, so any socket file is that of a dead host.
        sockets = self._socket_paths()
        with storage_errors(sockets[0].parent, "create a socket"):
            sockets[0].parent.mkdir(mode=0o700, exist_ok=True)
            sockets[0].parent.chmod(0o700)
            self.membership.enter()
            self.directory.keep_history()
            self.membership.count()
            for socket in sockets:
                socket.unlink(missing_ok=True)
                stack.callback(_remove_while_running, node, socket.unlink)
            for server in self._servers_of(node):
                await server.start()
                servers.append(server)
            if not node.config.server.enabled:
                node.announce("")  # other hosts cannot reach the private socket
            # Peers last: a standby that is greeted sends calls at once.
            protocols: list[Callable[[], asyncio.Protocol]] = [
                partial(CommandServer, node, lanes),
                self._new_peer,
            ]
            for socket, protocol in zip(sockets[1:], protocols, strict=True):
                listener = Listener(protocol, None, 0)
                stack.callback(listener.close)
                listener.listen_unix(str(socket))
        return node

    def _build(self) -> Node:
        config = self.directory.config
        if self._had_data and DataDirectory(self.directory.path).is_empty():
            raise DataLossError(
                f"{self.directory.path}: was deleted or emptied while this process had it open; "
                "put the data back, or start the process again to begin with none",
                path=self.directory.path,
            )
        if not self.directory.is_configured:
            storage = stored_by(self.directory.path).partition(ON)[2]
            config = attrs.evolve(config, state_machine=StateMachineSection(storage=storage))
        return NodeBuilder(config).state_machine(self._machine).build()

    def _servers_of(self, node: Node) -> list[NodeServer]:
        private = NodeServer(
            node,
            listen=f"unix:{self.directory.socket}",
            max_request_bytes=MOST_BYTES,
            max_answer_bytes=MOST_BYTES,
            access=_OwnerAccess(ServerSection(), node),
        )
        return [private, configured_server(node)] if node.config.server.enabled else [private]

    async def _stop(self, node: Node, servers: list[NodeServer]) -> None:
        # Together: the port is free before the lock is, and watches end only with the node.
        await asyncio.gather(*(server.stop(grace_s=0.5) for server in servers), node.stop())
        self.has_plugin_open = False

    def _new_peer(self) -> asyncio.Protocol:
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(MOST_BYTES), self._greet)

    async def _greet(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._peers.add(writer)
        try:
            if self.node is None:  # accepted just before the node stopped, maybe after `_hang_up`
                return
            host = machine_of(self.node)
            _send(
                writer, attrs.evolve(self._code, is_deployed=bool(host and host.state.is_deployed))
            )
            while successor := await _receive(reader):
                logger.info("%s: a process with newer code takes over", self.directory.path)
                # Before stepping down: standbys must know of the successor when the lock is free.
                for peer in self._peers:
                    _send(peer, successor)
                self._is_superseded = True
                self._leave.set()
        finally:
            self._peers.discard(writer)
            writer.close()


def _close_all(transports: set[asyncio.Transport]) -> None:
    for transport in [*transports]:
        transport.close()


def _remove_while_running(node: Node, remove: Callable[[], None]) -> None:
    """Leave the file after a failure has released the lock: it may be that of the next host."""
    if node.status().running:
        with suppress(OSError):
            remove()


def _send(writer: asyncio.StreamWriter, code: CodeFingerprint) -> None:
    writer.write(json.dumps(attrs.asdict(code)).encode() + b"\n")


async def _receive(reader: asyncio.StreamReader) -> CodeFingerprint | None:
    """Return the next message; None at the end of the connection."""
    with suppress(OSError, ValueError):
        fields = json.loads(await reader.readline())
        return CodeFingerprint(
            **{name: fields[name] for name in attrs.fields_dict(CodeFingerprint) if name in fields}
        )
    return None
