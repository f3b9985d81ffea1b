"""The conformance kit, on three members."""

from __future__ import annotations

import pytest

from dengine_sm.conformance import LogStoreTests


@pytest.mark.slow
class TestEtcdStore(LogStoreTests):
    repeats = "nodes"  # NATS has this check, and tests/cluster/test_faults.py has this log

    @pytest.fixture
    def create_store(self, etcd, clause, monkeypatch):
        if clause.startswith("STORE"):  # so that short logs fill pages, and are trimmed
            monkeypatch.setattr("dengine_sm_etcd._store._PAGE", 4)
        return lambda name: etcd.store(prefix=name)

    @pytest.fixture
    def restart_servers(self, etcd):
        return etcd.restart

    @pytest.fixture
    def create_routed_store(self, etcd):
        def create(name, route):
            endpoints = [f"127.0.0.1:{route('127.0.0.1', port)}" for port in etcd.ports]
            return etcd.store(prefix=name, endpoints=endpoints)

        return create
