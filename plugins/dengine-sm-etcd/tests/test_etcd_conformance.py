"""The conformance kit, on one member, or on three in a longer run."""

from __future__ import annotations

import pytest
from etcd_machinery import members
from support.effort import EFFORT
from support.recovery import patient_beside_other_tests  # noqa: F401 - a fixture

from dengine_sm.conformance import LogStoreTests


@pytest.fixture(scope="module")
def etcd(tmp_path_factory):
    """One member usually suffices, since test_peers_conformance.py has this store on three."""
    with members(tmp_path_factory.mktemp("etcd"), 1 if EFFORT == 1 else 3) as etcd:
        yield etcd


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
