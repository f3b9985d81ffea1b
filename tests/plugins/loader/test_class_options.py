"""The options of a class that the program gives: its parameter's default, and later releases."""

import asyncio
from dataclasses import dataclass, field
from functools import partial

import pytest
from support.wallets import Wallet, crash

from dengine_sm import ConfigError, NodeBuilder, NodeConfig, SimpleStateMachine
from dengine_sm.config import NodeSection, StateMachineSection
from dengine_sm.plugins._loader.load import class_source


@dataclass(frozen=True)
class Pool:
    size: int = 1


@dataclass(frozen=True)
class Options:
    rate: int = 1
    note: str = ""
    pool: Pool = field(default_factory=Pool)


@dataclass(frozen=True)
class FewerOptions:
    note: str = ""


@dataclass(frozen=True)
class RequiredOptions:
    pool: Pool
    rate: int = 1


USUAL = Options()
TENFOLD = Options(rate=10)


class Plain(SimpleStateMachine):
    snapshot_format = "points/1"
    total = 0
    _rate = 1

    def apply(self, command):
        self.total += self._rate

    def query(self, query):
        return b"%d" % self.total

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())


class Points(Plain):
    def __init__(self, options: Options):
        self._rate = options.rate


class Usual(Points):
    def __init__(self, options: Options = USUAL):
        super().__init__(options)


class Tenfold(Points):
    def __init__(self, options: Options = TENFOLD):
        super().__init__(options)


class Fewer(Plain):
    def __init__(self, options: FewerOptions):
        pass


class PassingOn(Usual):
    def __init__(self, **keywords):
        super().__init__(**keywords)


class Unpacked(Plain):
    def __init__(self, *, rate=1):
        self._rate = rate


class Pooled(Wallet):
    def __init__(self, directory, pool: Pool):
        super().__init__(directory)


class Whole(Wallet):
    def __init__(self, directory, options: RequiredOptions):
        super().__init__(directory)


@pytest.fixture
def total_after(tmp_path):
    """Starts a class with options, sends it orders, and returns its total."""

    async def run(machine, orders=0, *, is_killed=False, **options):
        section = StateMachineSection(options=options)
        config = NodeConfig(NodeSection(data_dir=tmp_path), state_machine=section)
        node = NodeBuilder(config).state_machine(machine).build()
        await node.start()
        try:
            for _ in range(orders):
                await node.propose(b"order")
            return int(await node.query_bytes(b""))
        finally:
            await (crash(node) if is_killed else node.stop())

    return lambda *args, **keywords: asyncio.run(run(*args, **keywords))


@pytest.mark.parametrize("later", [Plain, Fewer])
def test_a_class_that_no_longer_has_an_option_drops_it(total_after, later):
    total_after(Points, 2, rate=10)

    assert total_after(later) == 20
    assert total_after(Points) == 20


@pytest.mark.parametrize("later", [Usual, PassingOn, Unpacked])
def test_a_class_that_may_still_have_an_option_is_refused(total_after, later):
    total_after(Points, 2, rate=10)

    with pytest.raises(ConfigError, match="the option rate of 'Points'"):
        total_after(later)


@pytest.mark.parametrize("machine", [Tenfold, partial(Points, options=TENFOLD)])
def test_the_options_of_the_program_are_noted_and_count_as_given(total_after, machine):
    total_after(machine, 2, is_killed=True)

    with pytest.raises(ConfigError, match="the option rate of"):
        total_after(Points)

    assert total_after(machine, note="another option") == 20
    assert total_after(Points, 1, rate=10, note="", is_killed=True) == 30
    assert total_after(machine) == 30


@pytest.mark.parametrize("rate", [1, 5])
def test_a_default_does_not_stand_in_for_a_configured_value(total_after, rate):
    total_after(Tenfold, 1, rate=rate)

    with pytest.raises(ConfigError, match=r"the option rate \(configured\) of"):
        total_after(Tenfold)

    assert total_after(Tenfold, rate=10) == total_after(Tenfold) == rate


def test_the_default_of_a_factory_does_not_count_as_given(total_after):
    total_after(Usual, 1, pool={"size": 2})

    with pytest.raises(ConfigError, match="the option pool of"):
        total_after(Usual)


def test_a_partial_keeps_its_required_options_and_shows_no_value():
    machine = partial(Whole, options=RequiredOptions(Pool(731)))

    source, options = class_source(machine, StateMachineSection(options={"rate": 2}))

    assert options == RequiredOptions(Pool(731), rate=2)
    assert source.name == source.options.backend == "Whole"
    assert source.options.changed == {"pool", "rate"}


def test_another_argument_of_a_partial_is_no_option():
    source, options = class_source(partial(Pooled, pool=Pool(2)), StateMachineSection())

    assert (options, source.options.changed) == (None, set())
