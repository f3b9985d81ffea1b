"""A version in `same_commands_as`, beside processes of the last release, and on data of 0.15.0."""

import pytest
from releases.processes import LAST_RELEASE, RELEASE_0_15, unpacked
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.programs import programs  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow

FIRST = """
from dengine_sm import SimpleStateMachine

class App(SimpleStateMachine):
    snapshot_format = "fees/1"
    fees = ""

    def fee(self):
        return "1"

    def apply(self, command):
        self.fees += self.fee()
        return self.fees.encode()

    def query(self, query):
        return self.fees.encode()

    def save(self, path):
        path.write_text(self.fees)

    def load(self, path):
        self.fees = path.read_text()
"""
SECOND = f"""{FIRST}
class App(App):
    snapshot_format = "fees/2"
    readable_formats = same_commands_as = ("fees/1",)

    def fee(self):
        return self.entry.format[-1]
"""
UNSAVING = """
    def save(self, path):
        if self.fees:
            raise OSError("no room")
        super().save(path)
"""
ALIKE = SECOND.replace("self.entry.format[-1]", '"1"')
PAY = "db.execute(b'pay').decode()"


@pytest.fixture
def released(tmp_path):
    return unpacked(tmp_path, LAST_RELEASE).python


@pytest.fixture
def of_0_15(tmp_path):
    return unpacked(tmp_path, RELEASE_0_15).python


@pytest.fixture
def serve(programs):  # noqa: F811
    def serve(name, source, **arguments):
        program = programs.start(name, source, **arguments)
        assert program("db.serve() and type(db.query(b'')).__name__") == "bytes"
        return program

    return serve


@pytest.mark.parametrize("programs", ["postgres"], indirect=True)
def test_an_old_host_undoes_a_canary_and_then_lets_it_switch(serve, released):
    old = serve("a", FIRST, python=released)
    canary = serve("b", SECOND)
    assert (old(PAY), canary(PAY)) == ("1", "11")
    canary.stop()

    undone = serve("b", FIRST, python=released)
    assert undone(PAY) == "111"
    undone.stop()

    new = serve("b", f"{SECOND}\nimport dengine_sm.node._switch as switch\nswitch._GRACE_S = 1")
    assert new(PAY) == "1111"
    old.stop()

    until(lambda: new(PAY).endswith("2"))
    assert serve("a", SECOND)(PAY).endswith("122")


@pytest.mark.parametrize("programs", ["directory"], indirect=True)
@pytest.mark.parametrize("members", ["", UNSAVING], ids=["with a snapshot", "without"])
def test_a_directory_that_was_upgraded_without_an_entry_keeps_its_state(serve, of_0_15, members):
    old = serve("a", FIRST, python=of_0_15)
    old(PAY)
    old.stop()
    upgraded = serve("a", SECOND + members, python=of_0_15)
    assert upgraded(PAY) == "12"
    upgraded.kill()

    assert serve("a", SECOND)(PAY) == "122"


@pytest.mark.parametrize("programs", ["postgres"], indirect=True)
def test_a_shared_log_that_was_upgraded_without_an_entry_keeps_its_state(serve, of_0_15):
    old = serve("a", FIRST, python=of_0_15)
    upgraded = serve("b", ALIKE, python=of_0_15)
    old(PAY)
    old.stop()  # its snapshot of the first version is now the newest
    upgraded(PAY)
    upgraded.kill()

    new = serve("a", ALIKE)
    assert new(PAY) == "111"
    assert new("db.switch_version()") == "fees/2"
    new.stop()

    assert serve("b", ALIKE)(PAY) == "1111"
