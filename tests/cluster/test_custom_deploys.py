"""Deploys of a custom machine through `connect`, on the servers of each shared log."""

import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from support.etcd import run_etcd
from support.ports import free_port
from support.postgres import postgres_dsn as postgres_dsn
from support.sums import Hundreds, Sum

from dengine_sm import DEngineError, connect

pytestmark = pytest.mark.slow


class Edited(Sum):
    def apply(self, command):
        return super().apply(command + b"0")


class Broken(Hundreds):
    def load(self, path):
        super().load(path)
        assert self.total < 14, "a bug of the new release"


@pytest.fixture(
    params=[
        "postgres",
        *(pytest.param(one, marks=pytest.mark.exhaustive) for one in ("etcd", "nats")),
    ]
)
def url(request, tmp_path):
    if request.param == "postgres":
        yield request.getfixturevalue("postgres_dsn")
    elif request.param == "etcd":
        with run_etcd(tmp_path / "etcd") as address:
            yield f"etcd://{address}"
    else:
        spawn, port = pytest.importorskip("dengine_sm_nats._local").spawn, free_port()
        (config := tmp_path / "nats.conf").write_text(
            f'listen: "127.0.0.1:{port}"\n'
            f'jetstream {{ store_dir: "{tmp_path}/nats", max_file_store: 32GB }}'
        )
        program = Path(sys.executable).with_name("nats-server")
        with spawn([program, "-c", config], tmp_path / "nats.log") as server:
            yield f"nats://127.0.0.1:{port}?replicas=1&require_sync=false"
            server.kill()


def test_neither_an_edit_nor_a_failed_upgrade_changes_the_state(url, tmp_path, monkeypatch):
    def serve(name, machine):
        monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / name))
        (host := stack.enter_context(closing(connect(machine, url, timeout_s=100)))).serve()
        return host

    with ExitStack() as stack:
        hosts = {name: serve(name, Sum) for name in "ab"}
        hosts["b"].execute(b"add 4")
        for name in "ba":
            hosts[name].close()
            hosts[name] = serve(name, Edited)
            assert hosts[name].query(b"total") == b"4"

        hosts["b"].close()
        hosts["a"].execute(b"add 1")
        with pytest.raises(DEngineError, match="a bug of the new release"):
            serve("c", Broken)

        assert hosts["a"].execute(b"add 1") == b"24"
        assert serve("b", Hundreds).execute(b"add 1") == b"124"
