"""Deploys of a custom machine through `connect`, on the servers of each shared log."""

from contextlib import ExitStack, closing

import pytest
from support.logs import LOGS, LogServer
from support.sums import Hundreds, Sum
from support.variants import usually

from dengine_sm import DEngineError, connect

pytestmark = pytest.mark.slow


class Edited(Sum):
    def apply(self, command):
        return super().apply(command + b"0")


class Broken(Hundreds):
    def load(self, path):
        super().load(path)
        assert self.total < 14, "a bug of the new release"


@pytest.fixture(params=usually(LOGS, "postgres"))
def url(request, tmp_path):
    with LogServer(request.param, tmp_path) as server:
        yield server.url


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
        with pytest.raises(DEngineError, match="would stop these hosts"):
            serve("c", Hundreds)

        hosts["a"].close()
        with pytest.raises(DEngineError, match="a bug of the new release"):
            serve("d", Broken)

        hosts["a"] = serve("a", Edited)
        assert hosts["a"].execute(b"add 1") == b"24"
        hosts["a"].close()
        assert serve("b", Hundreds).execute(b"add 1") == b"124"
