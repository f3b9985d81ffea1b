"""Two releases of a shop; the second moves the street of each customer to a table of its own."""

from dataclasses import dataclass

from dengine_sm import Machine, connect
from dengine_sm.application._deploy.plan import plan_of
from dengine_sm.application._model.binding import Limits
from dengine_sm.application._model.schema_change import Target
from dengine_sm.application._model.scope import BareScope
from dengine_sm.application._runtime.dry_run import Rehearsal
from support.applications import program
from support.cli import cli_json

HEAD = """
from dataclasses import dataclass
from dengine_sm import *
"""
_CALLS = """
    @command
    def do(self, code: str) -> None:
        exec(code, globals() | {"self": self})

    @query
    def ask(self, code: str) -> str:
        return repr(eval(code, globals() | {"self": self}))
"""
OLD = f"""{HEAD}
@dataclass
class Customer:
    name: str
    street: str

class Shop(Machine):
    customers: Table[int, Customer]
    visits: int = 0
{_CALLS}"""
MOVE = "self.addresses[key] = old.street"
SPLIT = f"""
    @migration("customers.street", fills="addresses")
    def split(self, key: int, old: Old) -> None:
        RUNS.append(key)
        if old.street == "bad":
            raise ValueError("no such street")
        {MOVE}
"""
NEW = f"""{HEAD}
RUNS = []

@dataclass
class Customer:
    name: str

@dataclass
class Old:
    street: str

class Shop(Machine):
    customers: Table[int, Customer]
    addresses: Table[int, str]
    visits: int = 0
{SPLIT}{_CALLS}"""
FILL = "for street in ('1 Elm', '2 Oak'): self.customers.add(Customer('n', street))"
ADD_BAD = "self.customers.add(Customer('n', 'bad'))"
STREETS, ADDRESSES = "[one.street for one in self.customers.values()]", "[*self.addresses.values()]"
BOTH = "['1 Elm', '2 Oak']"
DROP = "name: str", "name: str; __dropped__ = ('street',)"


def edited(text, *edits):
    """Return a program, after replacing the first text of each pair by the second."""
    for old, new in edits:
        assert old in text
        text = text.replace(old, new)
    return program(text)


def shop(body, records=""):
    """Return a program with another `Shop`, whose `do` and `ask` run any code."""
    return program(
        HEAD,
        records,
        f"class Calls(Part):{_CALLS}",
        f"class Shop(Calls, Machine):\n        {body}",
    )


def served(code, where, do="", ask="0", **options):
    """Deploy a program, run a statement as a command, and return the `repr` of an expression."""
    with connect(code.Shop, where, **options) as db, db.serve():
        db.execute(code.Shop.do, do)
        return db.query(code.Shop.ask, ask)


def rows_of(code, do):
    """Return the rows of a new state in memory, after running a statement as a command."""
    machine = code.Shop()
    machine.do(do)
    return machine.__scope__.commit()


@dataclass
class Deployed:
    """A state in memory after a deploy, and the warnings of its plan."""

    machine: Machine
    warnings: list[str]

    @property
    def rows(self):
        return self.machine.__scope__.commit()

    def ask(self, code):
        return eval(self.machine.ask(code))


def deployed(code, rows):
    """Deploy a program or class on a copy of some rows, as a node does, but without a log."""
    cls = getattr(code, "Shop", code)
    changes = Rehearsal(cls, Limits()).changes(rows, Target(cls.version))
    machine = BareScope(cls(), rows | changes).machine
    return Deployed(machine, plan_of(cls, rows, Limits(), lambda *_: None).warnings)


def plan_words(release, where):
    return "plan", "--machine", f"{release.__name__}:Shop", "--target", where


def plan(release, where, *flags, code=0):
    return cli_json(*plan_words(release, where), *flags, code=code)[0]
