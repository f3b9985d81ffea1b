"""When a process tries to run the node. The tests move the election's clock, and call its step."""

import math

from connect.directories import delete_at_once
from connect.election_clock import pause_of, step, worker_state
from support.polling import until
from support.site import site

from dengine_sm import DataLossError, connect

SITE = site()


def test_a_primary_worker_makes_new_sockets_within_a_second_of_their_deletion(tmp_path):
    with connect(SITE, tmp_path).serve() as primary:
        node = worker_state(primary).node
        assert step(primary, 1) == step(primary, 1) == 1
        delete_at_once(tmp_path / ".connect")

        assert step(primary, 0.999) == 0.001
        assert worker_state(primary).node is node
        step(primary, 0.001)

        until(lambda: worker_state(primary).node not in (None, node))
        with connect(SITE, tmp_path).serve() as other:
            other.execute(SITE.do, "pass")
            assert worker_state(other).node is None


def test_a_standby_takes_over_without_a_pause(tmp_path):
    with connect(SITE, tmp_path).serve() as primary, connect(SITE, tmp_path).serve() as standby:
        until(lambda: worker_state(standby).own.primary)  # until then, it polls the lock
        assert step(standby, 3600) == math.inf

        primary.close()

        # A closing primary worker hangs up before it frees the lock, so the standby may have to
        # poll again.
        if until(lambda: worker_state(standby).node or step(standby) == 0.05) is True:
            step(standby, 0.05)
        until(lambda: worker_state(standby).node)


def test_older_code_gives_newer_code_a_head_start_that_ends(tmp_path):
    older, newer = site(), site(("exec(code", "pass; exec(code"))
    with connect(older, tmp_path).serve() as standby, connect(newer, tmp_path).serve() as primary:
        until(lambda: worker_state(standby).own.primary)
        step(standby)

        primary.close()

        assert pause_of(standby) == 0.5
        assert step(standby, 0.499) == 0.001
        assert worker_state(standby).node is None
        step(standby, 0.001)
        until(lambda: worker_state(standby).node)


def test_a_start_that_has_failed_is_repeated_after_a_second(tmp_path):
    data, away = tmp_path / "data", tmp_path / "away"
    with connect(SITE, data).serve() as primary:
        primary.execute(SITE.do, "self.owner = User('ann')")
        data.rename(away)
        step(primary, 1)
        assert isinstance(until(lambda: worker_state(primary).own.failure), DataLossError)
        away.rename(data)

        assert pause_of(primary) == 1
        step(primary, 1)

        until(lambda: worker_state(primary).node)
        assert primary.query(SITE.show, "self.owner.name") == "'ann'"
