"""Two releases of a shop; the second moves the street of each customer to a table of its own."""

from dengine_sm import connect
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

class Shop(Machine, strict=True, needs_serve=True):
    customers: Table[int, Customer]
    visits: int = 0
{_CALLS}"""
MOVE = "self.addresses[key] = old.street"
SPLIT = f"""
    @migration("customers.street")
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

class Shop(Machine, strict=True, needs_serve=True):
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
        f"class Shop(Calls, Machine, strict=True, needs_serve=True):\n        {body}",
    )


def served(code, where, do="", ask="0", **options):
    """Deploy a program, run a statement as a command, and return the `repr` of an expression."""
    with connect(code.Shop, where, **options) as db, db.serve():
        db.execute(code.Shop.do, do)
        return db.query(code.Shop.ask, ask)


def plan_words(release, where):
    return "plan", "--machine", f"{release.__name__}:Shop", "--target", where


def plan(release, where, *flags, code=0):
    return cli_json(*plan_words(release, where), *flags, code=code)[0]
