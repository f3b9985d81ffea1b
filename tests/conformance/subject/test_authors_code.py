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
ON_DEMAND = """
import importlib.util, sys
import kiosk

MODULES = {{"a_script": "kiosk.rules"}}

def lazy_import(name):
    spec = importlib.util.find_spec(name)
    spec.loader = importlib.util.LazyLoader(spec.loader)
    sys.modules[name] = module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module

later = lazy_import("kiosk.later")

class Machine:
    def apply(self, verb):
        {}

    def export(self):
        import a_library, is_missing, exits
"""
PRICES = "def price(): return 4711\ndef unused(): return 4712"


@pytest.fixture
def imported(tmp_path, monkeypatch):
    def import_first(**sources):
        for name, source in sources.items():
            (tmp_path / name).parent.mkdir(exist_ok=True)
            (tmp_path / f"{name}.py").write_text(source)
        monkeypatch.syspath_prepend(tmp_path)
        return importlib.import_module(next(iter(sources)).replace("/", "."))

    yield import_first
    packages = {file.stem for file in tmp_path.iterdir()}
    for name in [name for name in sys.modules if name.partition(".")[0] in packages]:
        del sys.modules[name]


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


@pytest.mark.parametrize(
    "line",
    [
        "import flat_rules; flat_rules.price()",
        "import kiosk.rules as other; other.price()",
        "from . import rules; rules.price()",
        "from .rules import price as other; other()",
        "__import__('flat_rules').price()",
        "importlib.import_module('.rules', __package__).price()",
        "importlib.import_module(MODULES[verb]).price()",
        "importlib.import_module(f'kiosk.{verb}').price()",
        "later.price()",
        "kiosk.price()",
    ],
)
def test_a_module_that_is_imported_on_demand_is_the_authors(tmp_path, imported, line):
    (tmp_path / "a_library-1.0.dist-info").mkdir()
    (tmp_path / "a_library-1.0.dist-info/RECORD").write_text("a_library.py,,\n")
    sources = {
        "kiosk/machine": ON_DEMAND.format(line),
        "kiosk/__init__": "def __getattr__(name): import flat_rules as m; return getattr(m, name)",
        **dict.fromkeys(["kiosk/rules", "kiosk/later", "flat_rules"], PRICES),
    }
    cls = imported(**sources, a_library="", a_script="", exits="raise SystemExit").Machine

    constants = AuthorsCode([cls]).constants()

    assert {4711, 4712} & {*constants} == {4711}
    assert not {"a_library", "a_script"} & sys.modules.keys()


def test_no_script_and_no_module_of_a_task_is_imported(imported):
    machine = """
from dengine_sm import task
def send(): import the_service
@task
def notify(): send()
def price(): import flat_rules
class Machine:
    def apply(self): price(), notify
    def main(self): import a_script
    def serve(self): from a_script import run
"""
    cls = imported(kiosk=machine, the_service="", flat_rules="", a_script="print()").Machine

    AuthorsCode([cls])

    assert {"the_service", "flat_rules", "a_script"} & sys.modules.keys() == {"flat_rules"}
