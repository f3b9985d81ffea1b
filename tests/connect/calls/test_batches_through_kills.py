"""One `execute_many` outlasts kills of the primary worker, and a restart of the log's server.

For a longer run: `DENGINE_SM_EFFORT=20 pytest tests/connect/calls/test_batches_through_kills.py`.
"""

from contextlib import ExitStack

import pytest
from connect.calls.endless_batches import BATCH, SOURCES
from support.effort import EFFORT
from support.logs import LogServer
from support.polling import until
from support.programs import Programs
from support.variants import spread

KILLS = 2 if EFFORT == 1 else 3 * EFFORT


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "place"),
    [
        *spread(SOURCES, ["directory", "postgres"]),
        *(
            pytest.param(kind, log, marks=pytest.mark.exhaustive)
            for kind in SOURCES
            for log in ("etcd", "nats")
        ),
    ],
)
def test_a_batch_keeps_its_order_and_gets_every_result(tmp_path, kind, place):
    def start(script):
        return programs.start(script, SOURCES[kind] + BATCH, "timeout_s=100", host="a")

    def new_worker():
        worker = spares.pop() if spares else start("service")
        assert "Serving" in worker("db.serve()")
        return worker

    def wait_for_progress():
        before = workers[0]("count(db)")
        until(lambda: workers[0]("count(db)") > before + 50 or sender("batches[0].done()"))

    with ExitStack() as stack:
        server = None if place == "directory" else stack.enter_context(LogServer(place, tmp_path))
        programs = stack.enter_context(Programs(tmp_path, server.url if server else tmp_path / "d"))
        # The batch takes all of the CPU, so the first replacements load their modules before it.
        spares = [start("service") for _ in range(2 + min(KILLS, 3))]
        assert all(one("True") for one in spares)
        workers, sender = [new_worker(), new_worker()], start("script")
        assert sender("begin(db)") is None
        for kill in range(KILLS):
            wait_for_progress()
            if server and not kill:
                with server.down():
                    pass
                wait_for_progress()
            primary = until(lambda: next((one for one in workers if one("is_primary(db)")), None))
            primary.kill()
            workers.remove(primary)
            workers.append(new_worker())
        wait_for_progress()

        assert sender("end()") == [workers[0]("count(db)"), []]
