"""As the first process of a container, a command obeys SIGTERM as it does elsewhere."""

import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest
from support.polling import until
from support.ports import free_port

pytestmark = pytest.mark.slow

CONTAINER = "unshare", "--pid", "--fork", "--kill-child", "--mount-proc"
SCRIPT = [str(Path(sys.executable).with_name("dengine-sm"))]
MODULE = [sys.executable, "-m", "dengine_sm.cli"]
NOTES = """
import os, pathlib, time
from dengine_sm import SimpleStateMachine

def stall(step):
    if os.environ["STALL"] == step:
        pathlib.Path("stalled").touch()
        time.sleep(999)

stall("import")

class Notes(SimpleStateMachine):
    text = b""
    def apply(self, command):
        self.text += command
    def query(self, query): return self.text
    def save(self, path): path.write_bytes(self.text)
    def load(self, path):
        self.text = path.read_bytes()
        if self.text:
            stall("load")
"""
MACHINE = "--machine", "notes:Notes", "--target", "data/"
RUN = "run", *MACHINE, "--listen", "127.0.0.1:0"


@pytest.fixture(autouse=True)
def notes(tmp_path, monkeypatch):
    if subprocess.run([*CONTAINER, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this user cannot create a PID namespace")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("STALL", "")
    Path("notes.py").write_text(NOTES)


@contextmanager
def container_of(*command):
    with subprocess.Popen([*CONTAINER, *command], stdout=subprocess.PIPE) as container:
        try:
            yield container
        finally:
            container.kill()


def exit_code_at_sigterm(container):
    [first_process] = psutil.Process(container.pid).children()
    first_process.terminate()
    return container.wait(60)


def write_a_note():
    program = "import dengine_sm, notes\n"
    program += "with dengine_sm.connect(notes.Notes, 'data/').serve() as db: db.execute(b'x')"
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize(
    ("step", "command"),
    [
        ("import", [*SCRIPT, *RUN]),
        ("load", [*MODULE, *RUN]),
        ("load", [*SCRIPT, "recover", *MACHINE, "--from", "log"]),
        ("import", [*SCRIPT, "conformance", "notes:Notes"]),
    ],
    ids=["run-import", "run-load", "recover", "conformance"],
)
def test_sigterm_ends_a_command_that_has_no_handler_yet(monkeypatch, step, command):
    if step == "load":
        write_a_note()
    monkeypatch.setenv("STALL", step)

    with container_of(*command) as container:
        until(Path("stalled").exists)

        assert exit_code_at_sigterm(container) == 143
        assert b"ready" not in container.stdout.read()


def test_a_node_that_serves_still_stops_cleanly():
    address = f"127.0.0.1:{free_port()}"

    with container_of(*SCRIPT, "run", *MACHINE, "--listen", address) as container:
        assert container.stdout.readline().startswith(b"ready")
        subprocess.run([*SCRIPT, "call", "x", "--target", address], check=True)

        assert exit_code_at_sigterm(container) == 0

    assert [file.read_bytes() for file in Path("data").glob("snapshots/*/state")] == [b"x"]
