"""`verify --replay` with its exit codes and `--json` keys; the alarm of hosts that differ."""

import json
import os

from click.testing import CliRunner
from scripts import has, lines, logged
from support.polling import until
from urls import url_of
from word_counts import Edited, Words

from dengine_sm import connect
from dengine_sm.cli import main
from dengine_sm.config import HistorySection


def replay(where, name, *more, code):
    options = "--target", where, "--machine", f"word_counts:{name}", "--json", *map(str, more)
    done = CliRunner().invoke(main, ["verify", "--replay", *options])  # a process would take longer
    assert done.exit_code == code, done.output
    return has(json.loads(done.stdout), "path replayed compared without_answer difference problem")


def host(name, machine):
    os.environ["DENGINE_SM_CACHE_DIR"] = os.path.abspath(name)
    return connect(machine, url).serve()


with connect(Words, "data/", history=HistorySection(max_age_s="30d")).serve() as words:
    words.execute_many([b"tea", b"last", b"glass", b"quiet"])
same = replay("./data", "Words", code=0)
has(same, replayed=4, compared=3, without_answer=1, difference=None, problem=None)
at = has(replay("./data", "Edited", code=1)["difference"], "first last", host=None)["last"]
has(replay("./data", "Edited", "--since", at + 1, code=0), compared=1)
assert replay("./data", "Edited", "--since", at + 2, code=7)["problem"]
assert replay("./data", "Fragile", code=1)["problem"]

with (
    url_of("postgres") as url,
    logged("dengine_sm.node", "ERROR") as errors,
    host("a", Words) as a,
    host("b", Edited) as b,
):
    assert a.execute(b"tea") == b"1" and "\ndengine_sm_diverged 0" in a.metrics()
    assert a.execute(b"last") == b"1"
    until(lambda: all("\ndengine_sm_diverged 1" in one.metrics() for one in (a, b)))
    assert errors and has(a.status(), ready=True)["shared_log"]["divergence"]
    until(lambda: lines("status", "--target", url)[0]["shared_log"].get("divergence"))
    assert b.execute(b"tea") == b"2"  # both keep serving
