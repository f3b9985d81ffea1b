"""The conformance kit, on one PostgreSQL server."""

from __future__ import annotations

import signal

import pytest
from dengine_sm_postgres import PostgresLogOptions
from dengine_sm_postgres._store import PostgresStore
from support.recovery import patient_beside_other_tests  # noqa: F401 - a fixture

from dengine_sm.conformance import LogStoreTests


@pytest.mark.slow
class TestPostgresStore(LogStoreTests):
    repeats = "nodes"  # NATS has this check, and tests/cluster/test_faults.py has this log

    @pytest.fixture
    def create_store(self, database):
        return lambda name: PostgresStore(PostgresLogOptions(**database.options(schema=name)))

    @pytest.fixture
    def create_routed_store(self, database):
        def create(name, route):
            port = database.primary.port
            dsn = database.primary.dsn().replace(f":{port}/", f":{route('127.0.0.1', port)}/")
            return PostgresStore(PostgresLogOptions(dsn=dsn, schema=name))

        return create

    @pytest.fixture
    def restart_servers(self, database):
        def restart():
            database.primary.send(signal.SIGKILL)
            database.primary.start()

        return restart
