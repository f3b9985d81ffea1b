"""A further `connect` repeats no trial of an unchanged plugin, and refuses a broken one again."""

import importlib
import os
import sys
from functools import partial

import pytest
from support.toy_plugins import install

from dengine_sm import Machine, NodeConfig, PluginError, StorageError, command, connect
from dengine_sm.config import NodeSection, ServerSection, StateMachineSection
from dengine_sm.plugins._loader import trial_run
from dengine_sm.plugins._loader.load import backend_source, given_machine

ENGINE = """
import attrs
from support.nodes import JournalEngine
from dengine_sm.kv import KeyValueOptions

LOSES_ROWS = False

@attrs.frozen
class Options(KeyValueOptions):
    pin: str = attrs.field(default="", repr=False, eq=False)

class Toy(JournalEngine):
    def __init__(self, directory, options):
        super().__init__(directory)
        self.pin = options.pin

    def get(self, key):
        is_broken = LOSES_ROWS or self.pin == "broken"
        return None if is_broken else super().get(key)

class Forgetful(Toy):
    def get(self, key):
        return None

SERVER = {"is_up": True}

class OnServer(Toy):
    def open(self):
        if not SERVER["is_up"]:
            raise ConnectionRefusedError("the server is down")
        super().open()

    def destroy_state(self):
        self.path.unlink(missing_ok=True)
"""
TALLY = """
from dengine_sm import SimpleStateMachine

class Tally(SimpleStateMachine):
    total = 0

    def apply(self, command):
        self.total += int(command)

    def query(self, query):
        return b"%d" % self.total

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())

class Plain:
    snapshot_format = "Plain/1"
    apply, query, save, load = Tally.apply, Tally.query, Tally.save, Tally.load

    def __init__(self, rates=()):
        self.total = 0
"""


class Counter(Machine):
    total: int = 0

    @command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total


class OtherCounter(Counter):
    pass


@pytest.fixture
def site(tmp_path, monkeypatch):
    (site := tmp_path / "site").mkdir()
    (site / "toy_engine.py").write_text(ENGINE)
    (site / "toy_tally.py").write_text(TALLY)
    monkeypatch.syspath_prepend(str(site))
    install_engine(site, "toy", "Toy")

    yield site

    for module in [name for name in sys.modules if name.startswith("toy_")]:
        del sys.modules[module]


def install_engine(site, name, engine):
    arguments = f"toy_engine.{engine}, survives=Survives.KILL, options=toy_engine.Options"
    returned = f"key_value_backend({name!r}, {arguments})"
    install(site, name, imports="import toy_engine", returned=returned)
    importlib.invalidate_caches()


@pytest.fixture
def trials(monkeypatch):
    """The names of the machines that have had a trial run."""
    names = []
    run = trial_run._MachineRun._run

    def counted(self):
        names.append(self._subject.name)
        run(self)

    monkeypatch.setattr(trial_run._MachineRun, "_run", counted)
    return names


@pytest.fixture
def use(site, tmp_path_factory):
    """Run a command of a `Machine` on a backend, in a new directory."""

    def use(backend="toy", machine=Counter, **options):
        section = StateMachineSection(backend=backend, options=options)
        node = NodeSection(data_dir=tmp_path_factory.mktemp("data"))
        config = NodeConfig(node, section, server=ServerSection(enabled=False))
        with connect(machine, config).serve() as counter:
            assert counter.execute(machine.add, 2) == 2

    return use


@pytest.fixture
def use_custom(site, tmp_path_factory):
    def use():
        machine = importlib.import_module("toy_tally").Tally
        with connect(machine, tmp_path_factory.mktemp("data")).serve() as tally:
            tally.execute(b"2")
            assert tally.query(b"") == b"2"

    return use


def test_an_engine_is_tried_once_for_all_machines(use, trials):
    use()
    use()
    use(machine=OtherCounter)

    assert len(trials) == 1


def test_other_options_get_a_trial_even_if_only_a_secret_differs(use, trials):
    use(pin="first")
    use(pin="second")
    use(pin="first")
    assert len(trials) == 2

    with pytest.raises(PluginError, match="breaks the contract"):
        use(pin="broken")


def test_a_plugin_that_is_imported_again_is_tried_again_and_refused_every_time(site, use):
    use()

    (site / "toy_engine.py").write_text(ENGINE.replace("LOSES_ROWS = False", "LOSES_ROWS = True"))
    importlib.reload(sys.modules["toy_engine"])

    for _ in range(2):
        with pytest.raises(PluginError, match="breaks the contract"):
            use()


def test_an_edited_entry_point_is_tried_again(site, use):
    source = (site / "toy_toy.py").read_text()
    (site / "toy_edited.py").write_text(source.replace("toy_engine.Toy", "toy_engine.Forgetful"))
    importlib.invalidate_caches()
    use()

    entry_points = site / "toy_toy-1.0.dist-info" / "entry_points.txt"
    entry_points.write_text("[dengine_sm]\ntoy = toy_edited\n")

    with pytest.raises(PluginError, match="breaks the contract"):
        use()


def test_each_backend_of_one_module_has_a_trial_of_its_own(site, use):
    engine = "lambda directory: toy_engine.Toy(directory, toy_engine.Options(pin=pin))"
    backend = f"key_value_backend(pin, {engine}, survives=Survives.KILL)"
    returned = f"(lambda pin: {backend})(name) for name in ('sound', 'broken')"
    install(site, "sound", imports="import toy_engine", returned=returned)
    entry_points = site / "toy_sound-1.0.dist-info" / "entry_points.txt"
    entry_points.write_text("[dengine_sm]\nsound = toy_sound\nbroken = toy_sound\n")
    importlib.invalidate_caches()
    use("sound")

    with pytest.raises(PluginError, match="breaks the contract"):
        use("broken")


def test_a_rival_that_was_installed_meanwhile_is_refused(site, use):
    use()

    install(site, "toy", module="toy_rival")
    os.utime(site, (0, 0))  # the file system's clock may not have moved

    with pytest.raises(PluginError, match="uninstall one"):
        use()


def test_a_state_on_a_server_is_checked_every_time(site, use, trials):
    install_engine(site, "remote", "OnServer")
    use("remote")
    use("remote")
    assert len(trials) == 2

    sys.modules["toy_engine"].SERVER["is_up"] = False
    with pytest.raises(StorageError, match="is not available: ConnectionRefusedError"):
        use("remote")


def test_a_thorough_check_is_never_skipped(site, trials):
    backend_source("toy")
    backend_source("toy", is_thorough=True)

    assert len(trials) == 2


def test_a_check_without_room_for_a_trial_does_not_count(site, trials, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(trial_run, "_has_room", lambda root: False)
        backend_source("toy")
    backend_source("toy")

    assert len(trials) == 1


def test_a_forked_child_has_a_trial_of_its_own(site, trials, monkeypatch):
    backend_source("toy")
    child_pid = os.getpid() + 1
    monkeypatch.setattr(os, "getpid", lambda: child_pid)
    backend_source("toy")

    assert len(trials) == 2


def test_a_custom_machine_is_tried_once_for_each_class(use_custom, trials):
    use_custom()
    use_custom()
    assert len(trials) == 1

    importlib.reload(sys.modules["toy_tally"])
    use_custom()
    assert len(trials) == 2


def test_each_factory_of_one_class_has_a_trial_of_its_own(site, trials):
    tally = importlib.import_module("toy_tally").Tally
    factories = [lambda directory: tally(directory), lambda directory: tally(directory)]

    for factory in factories * 2:
        given_machine(factory, StateMachineSection())

    assert len(trials) == 2


def test_a_patched_signature_is_refused_after_the_original_has_fitted(site, monkeypatch):
    backend_source("toy")

    monkeypatch.setattr("dengine_sm.kv.KeyValueStateMachine.last_applied", lambda self, more: None)
    with pytest.raises(PluginError, match=r"last_applied: expected \(\), observed \(more\)"):
        backend_source("toy")


def test_the_arguments_of_a_partial_count_as_they_were_at_the_trial(site, trials):
    plain = importlib.import_module("toy_tally").Plain
    rates = [1]
    given_machine(partial(plain, rates=rates), StateMachineSection())
    given_machine(partial(plain, rates=[1]), StateMachineSection())
    assert len(trials) == 1

    rates.append(2)
    given_machine(partial(plain, rates=rates), StateMachineSection())
    assert len(trials) == 2
