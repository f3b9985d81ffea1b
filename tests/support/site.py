"""A `Machine` that tests edit, and that runs the code which they send."""

from __future__ import annotations

import shutil
from hashlib import sha256

from support.applications import node_of, program

SITE = """
import pydantic
from typing import TypedDict

class Plan(Enum):
    FREE = 1
    #Plan

@dataclasses.dataclass
class Address:
    city: str = ""
    #Address

@dataclasses.dataclass
class User:
    name: str
    age: int = 0
    plan: Plan = Plan.FREE
    home: Address | None = None
    visited: list[Address] = dataclasses.field(default_factory=list)
    #User

class Seat(NamedTuple):
    row: int
    #Seat

class Site(Machine):
    users: Table[int, User] = table()
    named: dict[str, User]
    queue: list[User]
    owner: User | None
    seats: Table[Seat, int]
    #Site

    @command
    def do(self, code: str) -> None:
        exec(code, globals() | {"self": self})

    @query
    def show(self, code: str) -> str:
        return repr(eval(code, globals() | {"self": self}))
"""
USERS_ONLY = SITE[SITE.index("    named:") : SITE.index("    #Site")], ""
"""The edit that leaves one field. Each field adds to the time that a node takes to start."""


def source(*edits, more="", **additions):
    """Return the program with some texts replaced, and lines added to classes by their names."""
    text = SITE
    for old, new in [*edits, *((f"#{name}\n", f"{line}\n") for name, line in additions.items())]:
        assert old in text
        text = text.replace(old, new)
    return text + more


def site(*edits, **options):
    return program(source(*edits, **options)).Site


def small_site(*edits, **options):
    return site(USERS_ONLY, *edits, **options)


def version_2(convert="old", field="users: Table[int, User]"):
    name = field.partition(":")[0]
    return (
        f"\nclass Site(Site, version=2):\n    {field}\n"
        f"    convert_{name} = staticmethod(lambda old: {convert})\n"
    )


async def run(machine, directory, do=None, show="0"):
    """Start a node, run a command if one is given, and return the result of a query."""
    async with node_of(machine, directory) as node:
        if do is not None:
            await node.execute(machine.do, do)
        return await node.query(machine.show, show)


async def prepared(directory, *steps):
    """Return the `Site` of each step's source, with data on which it has run the step's command.

    The steps run once; tests that ask for the same ones get a copy from beside their directory.
    """
    original = directory.with_name(f"site-{sha256(repr(steps).encode()).hexdigest()[:16]}")
    machines = [program(text).Site for text, _ in steps]
    if not original.exists():
        for machine, (_, do) in zip(machines, steps, strict=True):
            await run(machine, directory, do)
        directory.rename(original)
    shutil.copytree(original, directory, dirs_exist_ok=True)
    return machines
