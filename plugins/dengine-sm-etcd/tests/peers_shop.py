"""An application for the tests of real keepers, and direct ways to their hosts."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from dengine_sm_etcd._peers.cluster import Cluster
from dengine_sm_etcd._peers.directory import Directory
from dengine_sm_etcd._peers.secret import read_secret

from dengine_sm import Machine, command, connect
from dengine_sm.plugin_support import log_options


class Shop(Machine):
    sold: int = 0
    note: str = ""

    @command
    def sell(self, note: str = "") -> int:
        self.sold += 1
        self.note = note
        return self.sold


def sell(url, note=""):
    with connect(Shop, url, timeout_s=120) as shop, shop.serve():
        return shop.execute(Shop.sell, note)


def cluster_of(peers):
    return Cluster(log_options("peers", peers.url()), read_secret(peers.secret), 30)


def record_of(peers, number):
    return Directory(peers.data(number)).read(peers.host(number))


@contextmanager
def selling(url, pause_s=0.02):
    """Yield a connection that sells all the time; no sale may fail, be lost or be doubled."""
    stop = threading.Event()

    def keep_selling():
        sold = shop.execute(Shop.sell)
        while not stop.wait(pause_s):
            sold += 1
            assert shop.execute(Shop.sell) == sold
        return sold

    with connect(Shop, url, timeout_s=120) as shop, shop.serve(), ThreadPoolExecutor(1) as pool:
        seller = pool.submit(keep_selling)
        try:
            yield shop
        finally:
            stop.set()
    assert sell(url) == seller.result() + 1
