"""Machines and commands that release 0.4.0 ran, or kept from losing a field."""

import pytest
from support.applications import node_of, program
from support.newer_fields import CREDITS, releases, send
from support.ported_classes import ported
from support.site import run
from support.twenty_methods import Plain

from dengine_sm import (
    CommandFailed,
    DEngineError,
    NodeBuilder,
    NodeConfig,
    StateMachine,
    UnsupportedError,
)
from dengine_sm.application._model.operations import result_of
from dengine_sm.config import NodeSection
from dengine_sm.contract import LogId
from dengine_sm.errors import ContractViolationError

SNAPSHOTS = "generate_snapshot_data", "apply_snapshot_from_file"
SHOP = """
import pydantic

COUNTRIES = {{"de": "Germany"}}

def checked(code):
    if code not in COUNTRIES:
        raise TypeError(code)
    return COUNTRIES[code]

class Size(Enum):
    SMALL = 1

class Seat(NamedTuple):
    row: int

{record}

@dataclasses.dataclass(frozen=True)
class Parcel:
    to: tuple[Address, ...]

class Shop(Machine):
    @command
    def add(self, parcels: list[Parcel]) -> str:
        return parcels[0].to[0].country
"""
CLASS = """
@{decorator}
class Address:
    country: str
    more: {more}

    def {hook}(self):
        object.__setattr__(self, "country", {convert})
"""
MODEL = """
class Address(pydantic.BaseModel, frozen={frozen}):
    country: str
    more: {more}

    @pydantic.model_validator(mode="after")
    def convert(self):
        self.__dict__["country"] = {convert}
        return self
"""
POST_INIT = {
    "dataclasses.dataclass": "__post_init__",
    "pydantic.dataclasses.dataclass": "__post_init__",
    "attrs.define": "__attrs_post_init__",
}
KINDS = [*POST_INIT, "model"]


def builder_in(directory):
    return NodeBuilder(NodeConfig(NodeSection(data_dir=directory / "node")))


@pytest.mark.parametrize("is_instance", [False, True])
async def test_a_machine_without_get_runs_and_its_reads_raise(tmp_path, caplog, is_instance):
    async def reset(self):
        self.last = LogId.ZERO

    cls = ported(Plain, StateMachine, "get", reset=reset)
    machine = cls(tmp_path / "own") if is_instance else cls

    async with builder_in(tmp_path).state_machine(machine).build() as node:
        assert (await node.propose(b"a")).index == 1
        with pytest.raises(UnsupportedError, match="has no get"):
            await node.read(b"a")

    assert "which does nothing, for: is_running, get" in caplog.text


def test_an_instance_without_reset_is_refused(tmp_path):
    machine = ported(Plain, StateMachine)(tmp_path / "own")

    with pytest.raises(ContractViolationError, match="reset: missing"):
        builder_in(tmp_path).state_machine(machine).build()


async def test_an_instance_without_snapshots_is_refused(tmp_path):
    machine = ported(Plain, StateMachine, *SNAPSHOTS)(tmp_path / "own")

    with pytest.raises(ContractViolationError, match="apply_snapshot_from_file: missing"):
        async with builder_in(tmp_path).state_machine(machine).build():
            pass


async def add(directory, kind, *, frozen, more, value, convert="COUNTRIES[self.country]"):
    """Send an address as a client does, and return the command's result."""
    decorator, hook = f"{kind}(frozen={frozen})", POST_INIT.get(kind)
    record = (CLASS if hook else MODEL).format(
        decorator=decorator, hook=hook, frozen=frozen, more=more, convert=convert
    )
    module = program(SHOP.format(record=record))
    parcels = eval(f"[Parcel((Address(country='de', more={value}),))]", vars(module))
    async with node_of(module.Shop, directory) as node:
        answer = await node.propose(module.Shop.add.to_bytes((parcels,), {}))
    return result_of(module.Shop.add, answer)


@pytest.mark.parametrize("convert", ["COUNTRIES[self.country]", "checked(self.country)"])
@pytest.mark.parametrize("kind", KINDS)
async def test_an_immutable_record_whose_validator_crashes_is_refused(tmp_path, kind, convert):
    more = "tuple[Seat, Size, frozenset[date], Decimal | None]"
    value = "(Seat(1), Size.SMALL, frozenset([date.min]), None)"

    with pytest.raises(TypeError, match=r"a validator of Address raised .* accept its own result"):
        await add(tmp_path, kind, frozen=True, more=more, value=value, convert=convert)


@pytest.mark.parametrize(
    ("frozen", "more", "value"), [(False, "int", "1"), (True, "tuple[list[int]]", "([1],)")]
)
@pytest.mark.parametrize("kind", ["dataclasses.dataclass", "attrs.define", "model"])
async def test_a_record_that_may_have_changed_stays_refused(tmp_path, kind, frozen, more, value):
    with pytest.raises((TypeError, DEngineError), match="run again"):
        await add(tmp_path, kind, frozen=frozen, more=more, value=value)


EDITED = "replace(%s, name='NEW', age=31, visited=[])"


def with_field(line):
    return "    queue:", f"    {line}\n    queue:"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "edits"),
    [
        (f"self.users[3] = {EDITED % 'self.users.pop(1)'}", []),
        (f"self.users[2] = {EDITED % 'self.users.pop(1)'}", []),
        (f"self.owner = {EDITED % 'self.queue.pop()'}", [with_field("owner: User | None")]),
        (
            f"self.named['a'] = {EDITED % 'self.users[1]'}; self.users.clear()",
            [with_field("named: dict[str, User]")],
        ),
        (f"later(self, 'pass', {EDITED % 'self.users.pop(1)'})", []),
        ("del self.users[1]; self.users[3] = user", []),
    ],
)
async def test_a_copy_that_differs_in_every_field_is_refused(tmp_path, code, edits):
    old, _ = await releases(tmp_path, *edits)

    async with node_of(old, tmp_path) as node:
        with pytest.raises(CommandFailed, match=r"User\.credit, and would lose its value"):
            await send(node, old, code)


async def test_an_older_caller_that_replaces_a_record_is_refused(tmp_path):
    old, new = await releases(tmp_path)

    async with node_of(new, tmp_path) as node:
        with pytest.raises(CommandFailed, match=r"User\.credit, and would lose its value"):
            await send(node, old, "del self.users[1]; self.users[3] = user")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "credits"),
    [
        ("del self.users[1]", {2: 200}),
        ("self.users[3] = self.users.pop(1); self.users[4] = User('eve')", {2: 200, 3: 100, 4: 0}),
        ("later(self, 'pass', self.users.pop(1))", {2: 200}),
        ("del self.users[1]; self.users[2].age = 31", {2: 200}),
    ],
)
async def test_a_removal_or_a_move_alone_runs(tmp_path, code, credits):
    old, new = await releases(tmp_path)

    async with node_of(old, tmp_path) as node:
        await send(node, old, code)

    assert repr(credits) == await run(new, tmp_path, show=CREDITS)
