"""A machine's text on a terminal and in a pipe, and the commands of a custom machine."""

import os
import pty
import subprocess
import sys
from contextlib import suppress

import pytest
from support.cli import cli
from support.sums import Sum

from dengine_sm import NodeBuilder, NodeConfig, connect
from dengine_sm.config import NodeSection
from dengine_sm.kv import Put, encode_command

HOSTILE = "\x1b[31mrød\r\x9b\x07\tnext\nline".encode() + b"\xff"
SHOWN = "\\x1b[31mrød\\r\\x9b\\x07\tnext\r\nline\\xff"
NOISY = """
import logging, sys
from dengine_sm.cli import _output, _put_get, main

def get(**_):
    print("\\x1b]0;printed")
    with _output.progress_bar("reading"):
        logging.warning("\\x1b[31mlogged")
    raise ValueError("\\x1b]0;raised")

_put_get.get.callback = get
main(["get", "key"])
"""


def on_terminal(*words):
    screen, terminal = pty.openpty()
    shown, variables = b"", os.environ | {"PYTHONUTF8": "1", "TERM": "xterm"}
    with subprocess.Popen(
        [sys.executable, *words], stdout=terminal, stderr=terminal, env=variables
    ):
        os.close(terminal)
        with open(screen, "rb", 0) as stream, suppress(OSError):  # Linux ends it with EIO
            while piece := stream.read(4096):
                shown += piece
    return shown.decode()


@pytest.fixture
def custom(tmp_path):
    with connect(Sum, tmp_path).serve() as machine:
        machine.execute(b"add 1")
        yield "--target", str(tmp_path)


@pytest.fixture
async def store(tmp_path):
    async with NodeBuilder(NodeConfig(NodeSection(data_dir=tmp_path))).build() as node:
        await node.propose(encode_command(Put(b"key", HOSTILE)))
    return "--target", str(tmp_path)


@pytest.mark.slow
def test_a_terminal_gets_escapes_and_a_pipe_the_bytes(store):
    assert on_terminal("-m", "dengine_sm.cli", "get", "key", *store).endswith(f"{SHOWN}\r\n")
    assert cli("get", "key", *store).stdout_bytes == HOSTILE + b"\n"


@pytest.mark.slow
def test_prints_warnings_and_tracebacks_are_escaped_but_not_the_progress_bar():
    shown = on_terminal("-c", NOISY)

    for text in "]0;printed", "[31mlogged", "]0;raised":
        assert f"\\x1b{text}" in shown
    assert "\x1b[?25h" in shown


@pytest.mark.slow
def test_the_kit_shows_no_codes_of_forced_colors(monkeypatch):
    monkeypatch.setenv("FORCE_COLOR", "1")

    shown = on_terminal("-m", "dengine_sm.cli", "conformance", "memory", "--", "--collect-only")

    assert "collected" in shown
    assert "\\x1b" not in shown


def test_call_sends_the_command_of_a_custom_machine(custom):
    assert cli("call", "add 2", *custom).stdout_bytes == b"3"
    assert cli("call", "-", *custom, input=b"echo " + HOSTILE).stdout_bytes == HOSTILE
    assert cli("call", "nothing", *custom).stdout_bytes == b""
    rejection = cli("call", "reject a\x1b\nb", *custom, code=5).stderr
    assert rejection == "error: the command was rejected: a\\x1b\n  b\n"
    for words in (), ("add", "2"):
        assert "as one word, in quotes" in cli("call", *words, *custom, code=5).stderr
    assert cli("query", "total", *custom).stdout == "3"


def test_call_opens_the_directory_of_a_stopped_custom_machine(tmp_path):
    with connect(Sum, tmp_path).serve() as machine:
        machine.execute(b"add 1")

    assert cli("call", "add 2", "--target", tmp_path, "--machine", "support.sums:Sum").stdout == "3"


def test_call_refuses_a_version_that_is_not_deployed(tmp_path):
    with connect(Sum, tmp_path).serve() as machine:
        machine.execute(b"add 1")
    later = "--target", tmp_path, "--machine", "support.sums:Hundreds"

    assert "deploy that version first" in cli("call", "add 2", *later, code=3).stderr
    with connect(Sum, tmp_path).serve() as machine:
        assert machine.query(b"total") == b"1"


def test_call_sends_nothing_to_a_key_value_store(store):
    assert "is no Machine" in cli("call", "add 2", *store, code=5).stderr


def test_a_progress_bar_can_be_forced_into_a_pipe(store):
    result = cli("get", "key", *store, env={"FORCE_COLOR": "1", "TERM": "xterm"})

    assert "\x1b[?25h" in result.stderr
