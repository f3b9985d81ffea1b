"""A connection between workers that breaks leaves no error for asyncio to log."""

import asyncio
import gc
import socket
from functools import partial

import pytest
from support.polling import until_async

from dengine_sm._connect.election.fingerprint import CodeFingerprint
from dengine_sm._connect.election.peers import Peers

pytestmark = pytest.mark.free_threaded


async def test_a_standby_worker_that_has_left_before_its_greeting_is_not_logged():
    loop = asyncio.get_running_loop()
    reports = []
    loop.set_exception_handler(lambda _, report: reports.append(report["message"]))
    peers = Peers()
    greeted = []

    def greeting():
        greeted.append(True)
        return CodeFingerprint("Shop", 1, 0, {}, "")

    # The order in which Python finalizes garbage varies, and only some orders log the error.
    for count in range(1, 51):
        primary, standby = socket.socketpair()
        standby.close()
        await loop.connect_accepted_socket(partial(peers.accept, greeting, lambda: None), primary)
        await until_async(lambda count=count: len(greeted) == count and not peers.connected)
    gc.collect()

    assert reports == []
