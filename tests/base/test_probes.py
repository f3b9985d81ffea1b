"""A running process answers one command line of `dengine-sm`, and only in the same surroundings."""

import os
import secrets
import subprocess
import sys
import threading

import pytest

from dengine_sm._base.system import probes
from dengine_sm.plugin_support import answering_probes

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's abstract sockets")

SCRIPT = [sys.executable, "-Pc", "from dengine_sm.cli._script import main; main()"]


@pytest.fixture
def words():
    return ["check", secrets.token_hex(8)]


def script(words, **options):
    return subprocess.run([*SCRIPT, *words], capture_output=True, text=True, **options)


def test_each_probe_gets_a_new_answer_until_the_block_ends(words):
    answers = iter([("ready\n", 0), ("late\n", 1)])
    threads = threading.active_count()

    with answering_probes(words, answers.__next__):
        assert [probes.ask(words), probes.ask(words)] == [("ready\n", 0), ("late\n", 1)]
        assert probes.ask([*words, "--json"]) is None

    assert probes.ask(words) is None
    assert threading.active_count() <= threads


def test_a_variable_stands_for_its_value(words, monkeypatch):
    monkeypatch.setenv("PLACE", "${NAME}")
    monkeypatch.setenv("NAME", words[1])

    with answering_probes(words, lambda: ("", 0)):
        assert probes.ask(["check", "$PLACE"]) == ("", 0)

        monkeypatch.setenv("NAME", "another")
        assert probes.ask(["check", "$PLACE"]) is None


def test_an_error_leaves_one_probe_to_the_command(words):
    divisors = iter([0, 1])

    with answering_probes(words, lambda: ("", 1 // next(divisors))):
        assert [probes.ask(words), probes.ask(words)] == [None, ("", 1)]


def test_a_probe_does_not_wait_for_a_process_that_hangs(words, monkeypatch):
    monkeypatch.setattr(probes, "_WAIT_S", 0.05)
    may_answer = threading.Event()

    with answering_probes(words, lambda: ("", may_answer.wait())):
        answer = probes.ask(words)
        may_answer.set()

    assert answer is None


def test_the_first_of_two_processes_answers(words):
    with answering_probes(words, lambda: ("first", 0)), answering_probes(words, lambda: ("", 1)):
        assert probes.ask(words) == ("first", 0)


@pytest.mark.parametrize("stranger", ["MainThread", "dengine-sm probes"])
def test_neither_side_trusts_another_user(stranger, words, monkeypatch):
    own = os.geteuid()
    monkeypatch.setattr(os, "geteuid", lambda: own + (threading.current_thread().name == stranger))

    with answering_probes(words, lambda: ("", 0)):
        assert probes.ask(words) is None


@pytest.mark.slow
def test_the_script_runs_the_command_itself_in_other_surroundings(words, tmp_path):
    words = ["no-such-command", *words]

    with answering_probes(words, lambda: ("süß\n", 7)):
        same = script(words)
        elsewhere = script(words, cwd=tmp_path)
        configured = script(words, env=os.environ | {"DENGINE_SM__LOG__CREATE": "false"})

    assert (same.stdout, same.stderr, same.returncode) == ("süß\n", "", 7)
    for done in (elsewhere, configured):
        assert (done.returncode, "No such command" in done.stderr) == (2, True)
