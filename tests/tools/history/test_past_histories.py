"""Random histories on each backend and log: every retained position has the model's state."""

from __future__ import annotations

import json
import runpy
import sqlite3
import uuid
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random

import pytest
from support.cli import cli
from support.departures import prompt_departures  # noqa: F401 - a fixture
from support.effort import EFFORT
from support.etcd import run_etcd
from support.nodes import ENGINES
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.site import site, version_2
from support.variants import combinations

from dengine_sm import ConfigError, connect

LOCAL_CLUSTER = Path(__file__).parents[3] / "examples/three_nodes/local_cluster.py"
SEEDS = EFFORT
STEPS = 8
EDITS = [
    {},
    {"User": "stars: int = 0"},
    {"User": "stars: int = 0", "Site": "notes: Table[int, User] = table(indexes=['age'])"},
]
CODES = [*(site(**one) for one in EDITS), site(**EDITS[-1], more=version_2())]
SHOWN = "[(key, user.age) for key, user in self.users.items()]"

# The kit tests each store, `cli/test_cli_urls.py` reads the history of each log, and
# `tools/test_purge.py` purges each backend.
USUAL = ("file", "postgres"), ("sqlite", "embedded")
BACKENDS_AND_LOGS = combinations(ENGINES, ["postgres", "etcd", "nats", "embedded"], usual=USUAL)


@pytest.fixture
def log(request, tmp_path):
    """Yield `[log]` for a log's name."""
    with ExitStack() as stack:
        if (name := request.param) != "embedded":
            local = pytest.importorskip(f"dengine_sm_{name}._local")
        if name == "postgres":
            options = {
                "dsn": request.getfixturevalue("postgres_dsn"),
                "schema": f"log_{uuid.uuid4().hex}",
            }
        elif name == "etcd":
            options = {"endpoints": [stack.enter_context(run_etcd(tmp_path / "etcd"))]}
        elif name == "nats":
            port = runpy.run_path(str(LOCAL_CLUSTER))["free_ports"]()
            server = local.start_server(local.configure_server(tmp_path, 0, 1, port))
            stack.enter_context(server)
            stack.callback(server.kill)
            options = local.local_options(port, 1) | {"replicas": 1}
        else:
            options = {}
        lines = [f"{key} = {json.dumps(value)}" for key, value in options.items()]
        yield "\n".join(["[log]", f"engine = '{name}'", "[log.options]", *lines])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize(("backend", "log"), BACKENDS_AND_LOGS, indirect=["log"])
@pytest.mark.usefixtures("prompt_departures")
def test_every_retained_position_has_the_state_of_the_model(tmp_path, backend, log, seed):
    data, config = tmp_path / "data", tmp_path / "node.toml"
    config.write_text(
        f"[node]\ndata_dir = '{data}'\n[server]\nenabled = false\n[history]\nmax_age_s = '1h'\n"
        f"[state_machine]\nbackend = '{backend}'\n{log}"
    )
    random, model, states, code = Random(f"{backend} {log.split()[3]} {seed}"), {}, {0: {}}, 0

    def status():
        return json.loads(cli("status", "--json", "--target", data).stdout)

    while len(states) < STEPS:
        with connect(machine := CODES[code], config).serve() as live:
            for _ in range(random.randrange(2, 4)):
                key, age = random.randrange(5), random.randrange(99)
                if (chance := random.random()) < 0.7:
                    model[key], line = age, f"self.users[{key}] = User('', {age})"
                elif chance < 0.9:
                    model.pop(key, 0)
                    line = f"self.users.pop({key}, 0)"
                else:
                    model, line = {}, "self.users.clear()"
                live.execute(machine.do, line)
                states[status()["commit_index"]] = {**model}
                if random.random() < 0.3:
                    cli("snapshot", "--target", data)
        code = min(code + random.randrange(3), len(CODES) - 1)

    for position, expected in states.items():
        with connect(machine, config, readonly=True, at=position) as past:
            assert past.query(machine.show, SHOWN) == repr(sorted(expected.items()))
    for position, expected in random.sample([*states.items()], min(2 * EFFORT, len(states))):
        cli("export", file := tmp_path / "copy.sqlite", "--target", config, "--at", position)
        with closing(sqlite3.connect(file)) as copy:
            assert dict(copy.execute("SELECT key, age FROM users") if position else ()) == expected
        cli("restore", config, "--until", position, "--target", new := tmp_path / str(position))
        with connect(machine, new).serve() as restored:
            restored.execute(machine.do, "pass")
            assert restored.query(machine.show, SHOWN) == repr(sorted(expected.items()))

    with connect(machine, config).serve() as live:
        live.execute(machine.do, "pass")
        begins = json.loads(cli("purge", "--yes", "--json", "--target", data).stdout)["position"]
        assert status()["history"]["position"] == begins > max(states)
    with pytest.raises(ConfigError, match=f"reaches from log index {begins} "):
        connect(machine, config, readonly=True, at=max(states)).query(machine.show, "0")
    with connect(machine, config, readonly=True, at=begins) as past:
        assert past.query(machine.show, SHOWN) == repr(sorted(model.items()))
