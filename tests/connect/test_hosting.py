"""When a process tries to host. The tests move the election's clock, and call its step."""

import math

from connect.directories import delete_at_once
from connect.hosts import hosting, pause_of, step
from support.polling import until
from support.site import site

from dengine_sm import DataLossError, connect

SITE = site()


def test_a_host_makes_new_sockets_within_a_second_of_their_deletion(tmp_path):
    with connect(SITE, tmp_path) as host:
        node = hosting(host).node
        assert step(host, 1) == step(host, 1) == 1
        delete_at_once(tmp_path / ".connect")

        assert step(host, 0.999) == 0.001
        assert hosting(host).node is node
        step(host, 0.001)

        until(lambda: hosting(host).node not in (None, node))
        with connect(SITE, tmp_path) as other:
            other.execute(SITE.do, "pass")
            assert hosting(other).node is None


def test_a_standby_takes_over_without_a_pause(tmp_path):
    with connect(SITE, tmp_path) as host, connect(SITE, tmp_path) as standby:
        until(lambda: hosting(standby).own.primary)  # until then, it polls the lock
        assert step(standby, 3600) == math.inf

        host.close()

        # A closing host hangs up before it frees the lock, so the standby may have to poll again.
        if until(lambda: hosting(standby).node or step(standby) == 0.05) is True:
            step(standby, 0.05)
        until(lambda: hosting(standby).node)


def test_older_code_gives_newer_code_a_head_start_that_ends(tmp_path):
    older, newer = site(), site(("exec(code", "pass; exec(code"))
    standby = connect(older, tmp_path)  # made first, so that it does not count as newer
    with connect(newer, tmp_path) as host:
        host.execute(newer.do, "pass")
        with standby:
            until(lambda: hosting(standby).own.primary)
            step(standby)

            host.close()

            assert pause_of(standby) == 0.5
            assert step(standby, 0.499) == 0.001
            assert hosting(standby).node is None
            step(standby, 0.001)
            until(lambda: hosting(standby).node)


def test_a_start_that_has_failed_is_repeated_after_a_second(tmp_path):
    data, away = tmp_path / "data", tmp_path / "away"
    with connect(SITE, data) as host:
        host.execute(SITE.do, "self.owner = User('ann')")
        data.rename(away)
        step(host, 1)
        assert isinstance(until(lambda: hosting(host).own.failure), DataLossError)
        away.rename(data)

        assert pause_of(host) == 1
        step(host, 1)

        until(lambda: hosting(host).node)
        assert host.query(SITE.show, "self.owner.name") == "'ann'"
