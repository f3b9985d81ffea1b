"""A connection that the program drops without closing it."""

import subprocess
import sys

import pytest

pytestmark = [
    pytest.mark.slow,
    pytest.mark.full_exit,
    pytest.mark.free_threaded,
    pytest.mark.newest_python,
]

PROGRAM = """
import asyncio, gc, os, threading
from dengine_sm import Machine, command, connect, connect_async

class Shop(Machine):
    sold: int = 0

    @command
    def sell(self) -> int:
        self.sold += 1
        return self.sold

def serve(*names):
    for name in names:
        connect(Shop, name).serve()

def settle():
    gc.collect()
    for thread in threading.enumerate():
        if thread.name == "dengine_sm dropped":
            thread.join()
"""


def run(directory, code):
    """Return the output of a program, and the source lines that its warnings name."""
    path = directory / "program.py"
    path.write_text(PROGRAM + code)
    done = subprocess.run(
        [sys.executable, path], cwd=directory, capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stderr
    lines, named = path.read_text().splitlines(), []
    for warning in done.stderr.splitlines():
        assert "was dropped while it was open" in warning
        assert "call close()" in warning
        named.append(lines[int(warning.partition(f"{path}:")[2].split()[0]) - 1].strip())
    return done.stdout, sorted(named)


@pytest.mark.every_python
def test_warns_once_for_each_line_and_keeps_the_node(tmp_path):
    code = """
serve("a/", "b/", "c/")
for name in ("a/", "b/"):
    connect(Shop, name).execute(Shop.sell)
asyncio.run(connect_async(Shop, "c/").execute(Shop.sell))
settle()
with connect(Shop, "a/") as client:
    print(client.execute(Shop.sell))
"""
    lines = [
        'asyncio.run(connect_async(Shop, "c/").execute(Shop.sell))',
        "connect(Shop, name).execute(Shop.sell)",
    ]

    assert run(tmp_path, code) == ("2\n", lines)


def test_is_silent_where_nothing_stays_open(tmp_path):
    code = """
import warnings
from dengine_sm._connect import dropped

connect(Shop, "never/")
with connect(Shop, "closed/").serve() as closed:
    closed.execute(Shop.sell)
del closed
connect(Shop, "closed/", readonly=True).open()
serve("kept/", "script/")
kept = connect(Shop, "kept/")
kept.execute(Shop.sell)
warnings.simplefilter("ignore", DeprecationWarning)  # of a fork with threads
if not os.fork():
    del kept
    settle()
    os._exit(0)
os.wait()
settle()

def main():
    print(connect(Shop, "script/").execute(Shop.sell))

dropped._GRACE_S = 60  # however slowly this process exits
main()
gc.collect()
"""

    assert run(tmp_path, code) == ("1\n", [])


@pytest.mark.every_python
def test_warns_only_when_the_last_copy_is_dropped(tmp_path):
    code = """
import copy
serve("kept/", "other/", "dropped/", "lost/")
kept = copy.copy(connect(Shop, "kept/"))
kept.open()
settle()
original = connect(Shop, "other/")
original.open()
duplicate = copy.copy(original)
del original
settle()
duplicate.close()
copy.copy(connect(Shop, "dropped/")).open()
lost = [connect(Shop, "lost/")]
copy.copy(lost[0]).open()
lost.clear()
settle()
"""
    lines = ['copy.copy(connect(Shop, "dropped/")).open()', 'lost = [connect(Shop, "lost/")]']

    assert run(tmp_path, code) == ("", lines)


def test_is_silent_during_a_slow_exit(tmp_path):
    code = """
import atexit
from dengine_sm._connect import dropped

serve("script/")
shop = [connect(Shop, "script/")]
shop[0].open()
dropped._GRACE_S = 0
atexit.register(lambda: (shop.clear(), settle()))
"""

    assert run(tmp_path, code) == ("", [])


def test_warns_of_a_module_that_runs_again(tmp_path):
    code = """
import runpy

if __name__ == "__main__":
    for _ in range(5):
        runpy.run_path(__file__, {"Imported": Shop})
        runpy.run_path(__file__, {"Imported": None})
        gc.collect()
elif Imported:
    imported = connect(Imported, "imported/")
    imported.serve()
    awaited = connect_async(Imported, "awaited/")
    awaited.serve()
else:
    defined = connect(Shop, "defined/")
    defined.serve()
"""
    lines = [
        'awaited = connect_async(Imported, "awaited/")',
        'defined = connect(Shop, "defined/")',
        'imported = connect(Imported, "imported/")',
    ]

    assert run(tmp_path, code) == ("", lines)


def test_is_silent_about_connections_that_serve_on_purpose(tmp_path):
    code = """
workers = []
for number in range(6):
    connect(Shop, f"tenant-{number}/").serve()
    workers.append(connect(Shop, "workers/"))
    workers[-1].serve()
    with connect(Shop, "test/").serve():
        pass
    settle()
"""

    assert run(tmp_path, code) == ("", [])


def test_a_child_of_multiprocessing_keeps_no_closed_connection(tmp_path):
    code = """
import multiprocessing, weakref

def visit_often():
    openers = []
    for _ in range(3):
        with connect(Shop, "data/").serve() as shop:
            shop.execute(Shop.sell)
        openers.append(weakref.ref(shop._opener))
    del shop

    # The first collection drops the token, whose finalizer holds the opener.
    gc.collect()
    gc.collect()
    print([opener() for opener in openers], flush=True)

child = multiprocessing.get_context("fork").Process(target=visit_often)
child.start()
child.join()
"""

    assert run(tmp_path, code) == ("[None, None, None]\n", [])
