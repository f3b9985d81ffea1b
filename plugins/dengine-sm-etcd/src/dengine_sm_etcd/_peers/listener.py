"""The keeper's own port, which moves with the member when the host gets a new address."""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import closing
from typing import NoReturn

from dengine_sm.errors import ConfigError
from dengine_sm_etcd._peers import greeting
from dengine_sm_etcd._peers.addresses import Port, family_of, is_gone, joined, port_of
from dengine_sm_etcd._peers.health import logger
from dengine_sm_etcd._peers.host import next_ip, where_listening
from dengine_sm_etcd._peers.member import OwnMember
from dengine_sm_etcd._peers.options import PeersLogOptions

_LOOK_S = 1.0


class Listener:
    """Serves the keeper's greeting, which tells the other hosts about its state.

    The constructor raises `ConfigError` unless all three ports of the host are free.
    """

    def __init__(self, options: PeersLogOptions, member: OwnMember) -> None:
        self._options = options
        self._member = member
        self._socket = self._take_ports(member.ip)

    def _take_ports(self, ip: str) -> socket.socket:
        self._listen(ip, Port.CLIENT).close()
        self._listen(ip, Port.RAFT).close()
        return self._listen(ip, Port.GREETING)

    def _listen(self, ip: str, port: Port) -> socket.socket:
        number = port_of(self._options.me, port)
        try:
            return socket.create_server(
                (ip, number), family=family_of(ip), dualstack_ipv6=ip == "::"
            )
        except OSError as exc:
            raise ConfigError(
                f"cannot listen on {joined(ip, number)}: {os.strerror(exc.errno or 0)}. All logs "
                "of a cluster need the same data=, and another cluster needs other ports"
            ) from None

    async def serve(self) -> NoReturn:
        """Send the greeting to each client, until this task is cancelled."""
        member = self._member
        context = member.secret.server_context(member.names)
        while True:
            with closing(await greeting.serve(self._socket, context, member.greeting)):
                await self._until_moved()

    async def _until_moved(self) -> None:
        options = self._options
        obstacle = ""
        while True:
            await asyncio.sleep(_LOOK_S)
            old_ip = self._member.ip
            if options.bind or not is_gone(old_ip):
                obstacle = ""
                continue

            try:
                new_ip = await asyncio.to_thread(next_ip, options, old_ip)
                if new_ip != old_ip:
                    return await self._move_to(new_ip)
            except ConfigError as exc:
                if str(exc) != obstacle:
                    text = "%s: its address %s is gone, and its keeper waits for another: %s"
                    logger.warning(text, options.me, old_ip, exc)
                obstacle = str(exc)

    async def _move_to(self, ip: str) -> None:
        place = await asyncio.to_thread(where_listening, self._options, ip)
        self._socket = self._take_ports(ip)

        text = "%s: its address %s is gone, so %s"
        logger.warning(text, self._options.me, self._member.ip, place)
        self._member.move_to(ip)
