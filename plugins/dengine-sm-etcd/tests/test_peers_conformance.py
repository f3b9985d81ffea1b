"""The conformance kit on three peers, and so over mutual TLS."""

import asyncio

import attrs
import pytest
from dengine_sm_etcd._peers.addresses import port_of
from dengine_sm_etcd._peers.store import PeersStore
from support.peers import local_peers
from support.recovery import patient_beside_other_tests  # noqa: F401 - a fixture

from dengine_sm.conformance import LogStoreTests
from dengine_sm.plugin_support import log_options


@pytest.fixture(scope="module")
def peers(tmp_path_factory):
    with local_peers(tmp_path_factory.mktemp("peers")) as hosts:
        yield hosts.found()


@pytest.mark.slow
class TestPeersStore(LogStoreTests):
    @pytest.fixture
    def create_store(self, peers, clause, monkeypatch):
        if clause.startswith("STORE"):  # so that short logs fill pages, and are trimmed
            monkeypatch.setattr("dengine_sm_etcd._store._PAGE", 4)
        options = log_options("peers", peers.url())
        return lambda name: PeersStore(attrs.evolve(options, name=name))

    @pytest.fixture
    def restart_servers(self, peers):
        async def restart():
            peers.kill(*peers.listed)
            peers.start(*peers.listed)
            await asyncio.to_thread(peers.until_voting)

        return restart

    @pytest.fixture
    def create_routed_store(self, create_store, peers):
        def create(name, route):
            store = create_store(name)
            ports = [route("127.0.0.1", port_of(peers.host(one))) for one in peers.listed]
            store._client_addresses = lambda: [f"127.0.0.1:{port}" for port in ports]
            return store

        return create
