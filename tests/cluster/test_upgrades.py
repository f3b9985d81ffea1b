"""Hosts of a custom state machine are upgraded while they write."""

import os
import random
import subprocess
import sys
from collections import Counter
from functools import partial

import pytest
from releases.processes import LAST_RELEASE, Release
from support.effort import EFFORT
from support.peers import CLI
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.programs import programs  # noqa: F401 - a fixture
from support.variants import combinations, usually

pytestmark = pytest.mark.slow

SHORT_PAUSE_S = 0.01
"""With this pause between a thread's commands, a kill is likely to interrupt one."""
PAUSE_S = 0.05 if EFFORT == 1 else SHORT_PAUSE_S

APP = """
import itertools, json, threading, time
from pathlib import Path
from dengine_sm import ApplyResult, BaseStateMachine, LogId, Outcome, Rejected, SimpleStateMachine
from dengine_sm.errors import NotRunningError
from dengine_sm.snapshots import checksum_of

class Rules:
    snapshot_format, readable_formats, same_commands_as = "app/{version}", ["app/1"], {same}
    has_reproducible_snapshots = True

    def __init__(self):
        self.rows = []

    def apply(self, command):
        if command.split()[0] not in {verbs}:
            raise Rejected("unknown command")
        self.rows.append([*command.decode().split(), {stamp}])
        return b"%d" % len(self.rows)

    def query(self, query):
        return json.dumps(self.rows).encode()

    def save(self, path):
        path.write_bytes(self.query(b""))

    def load(self, path):
        self.rows = json.loads(path.read_bytes())
{definition}
is_over, writers, numbers = threading.Event(), [], itertools.count()

def write(db, verb, pause_s):
    db.serve()
    while not is_over.wait(pause_s):
        name, outcome = f"{{os.getpid()}}-{{next(numbers)}}", "done"
        try:
            db.execute(f"{{verb}} {{name}}".encode())
        except Exception as exc:
            outcome = type(exc).__name__ if getattr(exc, "outcome_known", True) else "unknown"
            time.sleep(0.1)
        with Path(os.environ["ROOT"], "outcomes").open("a") as file:
            file.write(f"{{name}} {{outcome}}\\n")

def begin(db, verb, pause_s):
    for _ in range(2):
        writers.append(threading.Thread(target=write, args=[db, verb, pause_s]))
        writers[-1].start()
    return os.getpid()

def end():
    is_over.set()
    for one in writers:
        one.join()
"""

DEFINITIONS = {
    "four methods": """
class App(Rules, SimpleStateMachine):
    pass
""",
    "twenty methods": """
class App(Rules, BaseStateMachine):
    __init__, handle_query = BaseStateMachine.__init__, Rules.query
    last = None
    entry = property(lambda self: self._entry)

    def start(self):
        self.rows, self.last = [], LogId(0, 0)

    def stop(self):
        self.last = None

    def last_applied(self):
        if self.last is None:
            raise NotRunningError("the machine is stopped")
        return self.last

    async def apply_chunk(self, chunk):
        results = []
        for entry in chunk:
            self._entry = entry
            try:
                value = self.apply(entry.data) if entry.data else None
                results.append(ApplyResult(entry.index, Outcome.APPLIED, value))
            except Rejected:
                results.append(ApplyResult(entry.index, Outcome.REJECTED))
        self.last = LogId(chunk[-1].term, chunk[-1].index)
        return results

    def get(self, key):
        return None

    def len(self):
        return len(self.rows)

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        self.save(new_snapshot_dir / "rows")
        return checksum_of(new_snapshot_dir)

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        self.load(snapshot_path / "rows")
        self.last = metadata.last_included
""",
}


def app(
    version, kind="four methods", *, verbs=(b"app/1", b"app/2"), same=(), stamp="self.entry.format"
):
    definition = DEFINITIONS[kind]
    return APP.format(version=version, definition=definition, verbs=verbs, same=same, stamp=stamp)


class Host:
    """A process that sends commands with one verb, from two threads."""

    def __init__(self, programs, name, source, verb, python=(sys.executable,), pause_s=PAUSE_S):  # noqa: F811
        self.program, self._programs = programs.start(name, source, python=python), programs
        self._prefix = f"{self.program(f'begin(db, {verb!r}, {pause_s})')}-"

    def wait_for(self, outcome="done", more=3):
        def count():
            all_ = outcomes(self._programs).items()
            return sum(name.startswith(self._prefix) and one == outcome for name, one in all_)

        before = count()
        until(lambda: count() >= before + more, interval_s=0.05)
        return self

    def rows(self):
        return self.program("json.loads(db.query(b''))")

    def stop(self):
        self.program("end()")
        self.program.stop()


def outcomes(programs):  # noqa: F811
    (path := programs.directory / "outcomes").touch()
    return dict(line.split() for line in path.read_text().rpartition("\n")[0].splitlines())


def final_rows(programs, hosts):  # noqa: F811
    """Check that the hosts agree with each other and with the callers; return their state."""
    for host in hosts:
        host.wait_for().program("end()")
    rows, *others = [host.rows() for host in hosts]
    counts = Counter(name for _, name, _ in rows)
    assert others == [rows] * len(others)
    assert all("\ndengine_sm_diverged 0" in host.program("db.metrics()") for host in hosts)
    assert max(counts.values()) == 1
    known = {name: one for name, one in outcomes(programs).items() if one != "unknown"}
    assert {name: one for name, one in known.items() if counts[name] != (one == "done")} == {}
    return rows


LOGS = ["postgres", "etcd", "nats", "peers"]


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return Release.from_history(tmp_path_factory.mktemp("release"), LAST_RELEASE).python


# On `peers`, test_peers_rollouts.py upgrades the library and rolls it back.
@pytest.mark.parametrize(
    "programs", usually(["directory", *LOGS], "directory", "postgres"), indirect=True
)
def test_no_call_fails_in_a_rolling_upgrade_of_the_library_and_its_rollback(programs, released):  # noqa: F811
    source = app(1, "four methods")
    hosts = {name: Host(programs, name, source, "app/1", released).wait_for() for name in "ab"}

    for python in [sys.executable], released:
        for name in hosts:
            hosts[name].wait_for().stop()
            hosts[name] = Host(programs, name, source, "app/1", python).wait_for()

    assert final_rows(programs, hosts.values())
    assert {*outcomes(programs).values()} == {"done"}


@pytest.mark.parametrize("kind", usually(["four methods", "twenty methods"], "twenty methods"))
@pytest.mark.parametrize("seed", range(EFFORT))
@pytest.mark.parametrize("programs", usually(LOGS, "peers"), indirect=True)
def test_an_upgrade_without_the_old_rules_under_kills(programs, released, seed, kind):  # noqa: F811
    rng = random.Random(f"{programs.location.partition(':')[0]} {seed}")
    pythons = dict(zip("abc", rng.sample([released, *[[sys.executable]] * 2], 3), strict=True))
    busy_host = partial(Host, programs, pause_s=SHORT_PAUSE_S)
    old = {one: busy_host(one, app(1, kind), "app/1", pythons[one]) for one in "abc"}
    for host in old.values():
        host.wait_for()

    old["a"].program.kill()
    refused = programs.start("a", app(2, kind))
    assert "It would stop these hosts" in refused("db.serve()")
    refused.stop()

    old["b"].wait_for()
    (old["b"].program.kill if rng.random() < 0.5 else old["b"].stop)()
    old["c"].wait_for().stop()

    # This host is killed before, during or after its change of the version.
    victim = busy_host(rng.choice("abc"), app(2, kind), "app/2")
    victim.program(f"time.sleep({rng.uniform(0, 2)})")
    victim.program.kill()
    new = [busy_host(name, app(2, kind), "app/2") for name in "abc"]

    rows = final_rows(programs, new)
    assert {(sent, run) for sent, _, run in rows} == {("app/1", "app/1"), ("app/2", "app/2")}


@pytest.mark.parametrize("kind", ["four methods", "twenty methods"])
@pytest.mark.parametrize("programs", ["directory"], indirect=True)
def test_a_new_worker_refuses_the_old_ones_of_both_releases(programs, released, kind):  # noqa: F811
    earlier = Host(programs, "a", app(1, kind), "app/1", released).wait_for()
    old = Host(programs, "b", app(1, kind), "app/1").wait_for()
    earlier.wait_for()

    new = Host(programs, "c", app(2, kind), "app/2").wait_for()
    earlier.wait_for("UpgradeRequiredError")
    old.wait_for("UpgradeRequiredError")

    assert all(sent == run for sent, _, run in final_rows(programs, [new]))


@pytest.mark.parametrize("kind", usually(["four methods", "twenty methods"], "twenty methods"))
@pytest.mark.parametrize("programs", ["directory", "postgres"], indirect=True)
def test_the_last_release_serves_beside_this_one_after_an_upgrade(programs, released, kind):  # noqa: F811
    Host(programs, "a", app(1, kind), "app/1", released).wait_for().stop()
    current = Host(programs, "b", app(2, kind), "app/2").wait_for()
    earlier = Host(programs, "a", app(2, kind), "app/2", released).wait_for()

    current.wait_for().stop()
    earlier.wait_for()
    current = Host(programs, "b", app(2, kind), "app/2")

    assert final_rows(programs, [earlier, current])
    assert {*outcomes(programs).values()} == {"done"}


@pytest.mark.parametrize(
    "programs",
    usually(["directory", *LOGS], "directory"),
    indirect=True,
)
def test_no_call_fails_in_an_upgrade_that_keeps_the_old_rules(programs):  # noqa: F811
    first, second = app(1, verbs=[b"add"]), app(2, verbs=[b"add"], same=["app/1"])
    hosts = {name: Host(programs, name, first, "add").wait_for() for name in "ab"}

    for name in "aba":
        hosts[name].wait_for().stop()
        hosts[name] = Host(programs, name, second, "add").wait_for()
    assert hosts["b"].program("db.switch_version()") == "app/2"

    formats = [format for *_, format in final_rows(programs, hosts.values())]
    assert (formats, {*formats}) == (sorted(formats), {"app/1", "app/2"})
    assert {*outcomes(programs).values()} == {"done"}


def switch(programs, name):  # noqa: F811
    """Run `dengine-sm switch` on a host."""
    variables = {"DENGINE_SM_CACHE_DIR": str(programs.directory / f"cache-{name}")}
    command = [*CLI, "switch", "app/2", "--target", programs.location]
    return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True)


def have_one_past(hosts):
    """Tell whether the hosts agree on the commands that all of them have applied."""
    rows_of_each = [host.rows() for host in hosts]
    length = min(map(len, rows_of_each))
    return all(rows[:length] == rows_of_each[0][:length] for rows in rows_of_each)


@pytest.mark.parametrize(
    ("programs", "old_library"),
    combinations(LOGS, ["this", "last"], usual=[("peers", "this"), ("postgres", "last")]),
    indirect=["programs"],
)
def test_the_hosts_of_a_careless_release_end_with_one_state(programs, released, old_library):  # noqa: F811
    """The new code does not test `entry.format`, and no answer shows that."""
    python = released if old_library == "last" else [sys.executable]
    careless = app(2, verbs=[b"add"], same=["app/1"], stamp='"app/2"')
    hosts = {name: Host(programs, name, app(1, verbs=[b"add"]), "add", python) for name in "abc"}

    def upgrade(name):
        hosts[name].wait_for().stop()
        hosts[name] = Host(programs, name, careless, "add").wait_for()

    upgrade("a")
    upgrade("b")
    too_early = switch(programs, "a")
    assert too_early.returncode == 5, too_early.stderr
    assert "would stop these hosts" in too_early.stderr

    old_rows = hosts["c"].rows()
    upgrade("c")
    assert not have_one_past(hosts.values())

    switched = switch(programs, "a")
    assert (switched.returncode, switched.stdout) == (0, "app/2\n"), switched.stderr
    until(lambda: have_one_past(hosts.values()), "the common state", interval_s=0.2)

    assert final_rows(programs, hosts.values())[: len(old_rows)] == old_rows
    assert {*outcomes(programs).values()} == {"done"}
