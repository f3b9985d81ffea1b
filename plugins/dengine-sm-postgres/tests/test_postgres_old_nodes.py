"""A cluster of the last release upgrades node by node, and reads what the new nodes write."""

from __future__ import annotations

import json
import subprocess
from contextlib import contextmanager

import attrs
import pytest
from releases.processes import LAST_RELEASE, Release

from dengine_sm.config import config_to_toml

ANN, BOB, CAT, DAN, EVE = ([f"{name}@", text] for name, text in zip("ebdac", "53412", strict=True))


class Process:
    """Runs nodes of one release; see `tests/releases/data/clubs.py` of the core."""

    def __init__(self, process, database, directory):
        self._process, self._database, self._directory = process, database, directory

    def ask(self, *request):
        print(json.dumps(request), file=self._process.stdin, flush=True)
        return json.loads(self._process.stdout.readline())

    def start(self, name, *edits, run_tasks=False):
        config, file = self._database.config(self._directory, name), self._directory / "node.toml"
        config = attrs.evolve(config, node=attrs.evolve(config.node, run_tasks=run_tasks))
        file.write_text(config_to_toml(config))
        self.ask("start", name, str(file), edits)

    def restart(self, name, *edits, **options):
        self.ask("stop", name)
        self.start(name, *edits, **options)

    def call(self, name, method, *arguments, key=""):
        return self.ask("call", name, method, arguments, key)


@contextmanager
def running(release, database, directory):
    words, pipe = [*release.python, "-m", "clubs"], subprocess.PIPE
    with subprocess.Popen(words, stdin=pipe, stdout=pipe, text=True) as process:
        try:
            yield Process(process, database, directory)
        finally:
            process.kill()


@pytest.fixture
def old(database, tmp_path):
    release = Release.from_history(tmp_path / "release", LAST_RELEASE)
    with running(release, database, tmp_path) as process:
        assert process.ask("version") == "0.16.0", "it has imported this tree"
        yield process


@pytest.fixture
def new(database, tmp_path):
    with running(Release(), database, tmp_path) as process:
        yield process


@pytest.mark.slow
def test_old_nodes_understand_what_new_ones_write(old, new):
    """One history, because starting the releases costs more than all of its steps."""

    def on_both(method, *arguments, key=""):
        answer = old.call("a", method, *arguments, key=key)
        assert answer == new.call("b", method, *arguments, key=key)
        return answer

    old.start("a", run_tasks=True), old.start("b")
    old.call("b", "join", 1, ANN, key="before")
    old.ask("stop", "b"), new.start("b", "rename")

    # Rows, results and rejections, each stored under an idempotency key by either release
    assert on_both("join", 1, ANN, key="before") == ANN
    assert new.call("b", "join", 2, BOB, key="new") == on_both("join", 2, BOB, key="new") == BOB
    assert new.call("b", "join", 2, CAT, key="new no") == ["Taken", BOB]
    assert on_both("join", 2, CAT, key="new no") == ["Taken", BOB]
    assert on_both("join", 1, CAT, key="old no") == ["Taken", ANN]
    assert on_both("join", 3, CAT, key="new") == "IdempotencyKeyReused"
    assert on_both("show") == [[1, ANN, "1"], [2, BOB, "2"]]

    # A timer and a task of a new node run on an old one, and the reverse
    new.call("b", "invite", 3, CAT), new.ask("stop", "b")
    assert old.ask("catch_up", "a") == [CAT]
    old.restart("a"), old.call("a", "invite", 4, DAN), old.ask("stop", "a")
    new.start("b", "rename", run_tasks=True)
    assert new.ask("catch_up", "b") == [DAN]

    # The new node is the last to get a field and an index, so it builds that
    old.start("a", "unique"), new.restart("b", "unique", "rename")
    assert on_both("by_email") == [4, 2, 3, 1]
    assert on_both("join", 5, [ANN[0], "again"]) == "UniqueViolation"
    assert old.call("a", "join", 5, [*EVE, 8]) == [*EVE, 8]
    assert (on_both("by_email"), on_both("by_text")) == ([4, 2, 5, 3, 1], [4, 5, 2, 3, 1])

    # Likewise a version; and an old node without files begins with the new one's snapshot
    old.restart("a", "unique", "version"), new.restart("b", "unique", "version", "rename")
    new.ask("snapshot", "b"), old.start("c", "unique", "version")
    members = [[*one, 7] for one in (ANN, BOB, CAT, DAN)] + [[*EVE, 8]]
    expected = [[id, one, f"'{id} EUR'"] for id, one in enumerate(members, 1)]
    assert expected == on_both("show") == old.call("c", "show")

    for name in "ac":
        old.ask("stop", name), new.start(name, "unique", "version", "rename")
        assert expected == new.call(name, "show")
        assert new.call(name, "join", 6, ANN) == "UniqueViolation"
