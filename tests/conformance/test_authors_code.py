"""Code that reads the author's functions sees no probes, and libraries are not the author's."""

from __future__ import annotations

import importlib
import inspect
import sys
from contextlib import closing
from pathlib import Path
from threading import Thread

import pytest

from dengine_sm.conformance._faults.nondeterminism import NondeterminismDetector
from dengine_sm.conformance._harness.fork_server import ForkServer
from dengine_sm.conformance._subject.authors_code import AuthorsCode
from dengine_sm.conformance._subject.probes import Probes

READER = """
import marshal

def copied(function):
    return marshal.loads(marshal.dumps(function.__code__))

def compiled(number):
    def inner():
        return number
    return inner

AT_IMPORT = copied(compiled)

class Machine:
    def codes(self):
        def local():
            return 0
        functions = compiled, local, lambda x: x or 1, lambda x: x and self
        return [AT_IMPORT, *map(copied, functions)]

    def count(self):
        return self.handle.__code__.co_argcount

    def handle(self):
        return "never"

def bytecode(_):
    yield [one.co_code for one in Machine().codes()]
"""
PLUGIN = """
import a_library, its_rules

class Machine:
    def apply(self):
        return a_library.data(), its_rules.rule()
"""
RULES = "import a_library\ndef rule(): return a_library.now()"
LIBRARY = "import time\ndef now(): return time.time()\ndef data(): open(__file__).close()"


@pytest.fixture
def imported(tmp_path, monkeypatch):
    def import_first(**sources):
        for name, source in sources.items():
            (tmp_path / f"{name}.py").write_text(source)
        monkeypatch.syspath_prepend(tmp_path)
        return importlib.import_module(next(iter(sources)))

    yield import_first
    for file in tmp_path.glob("*.py"):
        del sys.modules[file.stem]


@pytest.mark.slow
def test_only_a_function_whose_bytecode_is_read_loses_its_probes(imported):
    machine = imported(reads_code=READER).Machine()
    probes, expected = Probes([type(machine)]), machine.codes()

    with probes.inserted():
        observed = machine.codes()
        machine.count()
        inspect.signature(machine.handle)

    assert expected == observed
    assert [text for *_, text in probes.never_ran()] == ['return "never"']


@pytest.mark.slow
def test_another_process_sees_no_probes_either_even_at_import(imported):
    module = imported(reads_code=READER)
    probes = Probes([module.Machine])

    with closing(ForkServer(probes.elsewhere(None))) as server:
        assert [*module.bytecode(None)] == [*server.start(module.bytecode)]


@pytest.mark.parametrize("own_record", ["", "a_plugin.py,,\nits_rules.py,,\n"])
def test_a_library_in_a_target_folder_is_not_the_authors(tmp_path, imported, own_record):
    for name, record in {"a_library": "a_library.py,,\n", "a_plugin": own_record}.items():
        (tmp_path / f"{name}-1.0.dist-info").mkdir()
        (tmp_path / f"{name}-1.0.dist-info/RECORD").write_text(record)
    cls = imported(a_plugin=PLUGIN, its_rules=RULES, a_library=LIBRARY).Machine

    files = AuthorsCode([cls]).files
    with (detector := NondeterminismDetector(tmp_path / "state")):
        # In a thread, this test is not on the stack, where it would count as the author's code.
        (thread := Thread(target=cls().apply)).start()
        thread.join()

    assert {Path(one.path).stem for one in files} == {"a_plugin", "its_rules"}
    assert detector.found == {"time.time()": f"{tmp_path}/its_rules.py:2 in rule"}
