"""The conformance kit, on one nats-server."""

from __future__ import annotations

import pytest
from dengine_sm_nats._store import NatsStore
from dengine_sm_nats.options import NatsLogOptions
from support.recovery import patient_beside_other_tests  # noqa: F401 - a fixture

from dengine_sm.conformance import LogStoreTests


@pytest.mark.slow
class TestNatsStore(LogStoreTests):
    @pytest.fixture
    def create_store(self, server):
        return lambda name: NatsStore(NatsLogOptions(**server.options(stream=name)))

    @pytest.fixture
    def create_routed_store(self, server):
        def create(name, route):
            servers = [f"nats://127.0.0.1:{route('127.0.0.1', server.port + 10)}"]
            return NatsStore(NatsLogOptions(**server.options(stream=name, servers=servers)))

        return create

    @pytest.fixture
    def restart_servers(self, server):
        def restart():
            server.kill(0)
            server.start(0)

        return restart
