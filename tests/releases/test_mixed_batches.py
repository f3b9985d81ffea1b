"""One `execute_many` fails over between servers of this tree and of the last release."""

import sys

import pytest
from connect.calls.endless_batches import BATCH, SOURCES
from releases.processes import LAST_RELEASE, unpacked
from support.polling import until
from support.ports import free_port
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.programs import programs  # noqa: F401 - a fixture

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("programs", ["postgres"], indirect=True)]
EXHAUSTIVE = pytest.mark.exhaustive


class Cluster:
    """Servers on one shared log, and a client that sends them an endless batch."""

    def __init__(self, programs, tmp_path):  # noqa: F811
        self._programs = programs
        self._tmp_path = tmp_path
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]

    def server(self, number, source, release):
        config = self._tmp_path / f"server-{number}.toml"
        config.write_text(
            f'[log]\nurl = "{self._programs.location}"\n'
            f'[server]\nlisten = "{self.addresses[number]}"\n'
        )
        server = self._start(source, release, str(config), f"server-{number}")
        assert "Serving" in server("db.serve()")
        return server

    def begin(self, source, release):
        self.client = self._start(source, release, ",".join(self.addresses), "client")
        assert self.client("begin(db)") is None

    def wait_for_progress(self, server):
        before = server("count(db)")
        until(lambda: server("count(db)") > before + 100 or self.client("batches[0].done()"))

    def _start(self, source, release, where, host):
        python = [sys.executable]
        if release == "old":
            python = unpacked(self._tmp_path, LAST_RELEASE).python
        source = f"os.environ['DATA'] = {where!r}\n{source}{BATCH}"
        return self._programs.start("service", source, "timeout_s=30", host=host, python=python)


@pytest.fixture
def cluster(programs, tmp_path):  # noqa: F811
    return Cluster(programs, tmp_path)


@pytest.mark.parametrize("kind", ["custom", pytest.param("Machine", marks=EXHAUSTIVE)])
@pytest.mark.parametrize("client_release", ["new", pytest.param("old", marks=EXHAUSTIVE)])
def test_a_batch_outlasts_kills_of_its_servers(cluster, kind, client_release):
    *doomed, last = [
        cluster.server(number, SOURCES[kind], release)
        for number, release in enumerate(["new", "old", "new"])
    ]
    cluster.begin(SOURCES[kind], client_release)

    for server in doomed:
        cluster.wait_for_progress(last)
        server.kill()
        cluster.wait_for_progress(last)

    assert cluster.client("end()") == [last("count(db)"), []]
