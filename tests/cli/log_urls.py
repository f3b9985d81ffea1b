"""The URL of each shared log on a real server, as a fixture.

For PostgreSQL, the test module supplies the fixture `url`.
"""

import runpy
from pathlib import Path

import pytest
from support.etcd import run_etcd
from support.variants import usually

from dengine_sm._tools import move

LOCAL_CLUSTER = Path(__file__).parents[2] / "examples/three_nodes/local_cluster.py"


@pytest.fixture
def no_wait(monkeypatch):
    """Spare a move the seconds for which nodes that have stopped count as live."""
    monkeypatch.setattr(move.OnServers, "nodes", lambda _: [])


LOGS = "postgres", "etcd", "nats"


def usually_on(log):
    return pytest.mark.parametrize("any_url", usually(LOGS, log), indirect=True)


@pytest.fixture(params=LOGS)
def any_url(request, tmp_path):
    if request.param == "postgres":
        yield request.getfixturevalue("url")
    elif request.param == "etcd":
        request.getfixturevalue("no_wait")
        with run_etcd(tmp_path / "etcd") as address:
            yield f"etcd://{address}/club"
    else:
        local = pytest.importorskip("dengine_sm_nats._local")
        port = runpy.run_path(str(LOCAL_CLUSTER))["free_ports"]()
        with local.start_server(local.configure_server(tmp_path, 0, 1, port)) as server:
            monitoring = f"http://127.0.0.1:{port + 20}"
            yield f"nats://127.0.0.1:{port + 10}/club?replicas=1&monitoring={monitoring}"
            server.kill()
