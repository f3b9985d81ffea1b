"""Two releases of the machine of `support.site`; the records of the newer one have more fields."""

from __future__ import annotations

from dengine_sm.application._model.operations import result_of
from support.site import prepared, source

TAKE = """
    @command
    def take(self, code: str, user: User) -> None:
        exec(code, globals() | {"self": self, "user": user})
"""

MORE = """
from copy import deepcopy
from dataclasses import replace
from dengine_sm import after_commit, task

greeted = []

@task
def greet(users: list[User]) -> None:
    greeted.extend(users)

def later(machine, code, user):
    machine.call_later(timedelta(minutes=1), Site.take, code, user)
"""

CREDIT = "credit: int = 0"

FILL = """
for n in 1, 2:
    self.users[n] = User(name=f'u{n}', age=30, credit=n * 100, visited=[Address(f'c{n}', n)])
    self.queue.append(deepcopy(self.users[n]))
"""

CREDITS = "{key: one.credit for key, one in self.users.items()}"

UNUSED = ("    named: dict[str, User]\n", ""), ("    owner: User | None\n", "")


def release(*edits, **fields):
    return source(*UNUSED, *edits, Site=TAKE, more=MORE, **fields)


async def releases(directory, *edits):
    old, new = release(*edits), release(*edits, User=CREDIT, Address="zip: int = 0")
    return await prepared(directory, (old, "pass"), (new, FILL))


async def send(node, caller, code, user="User(name='Ann')"):
    argument = eval(user, caller.take.function.__globals__)
    return result_of(caller.take, await node.propose(caller.take.to_bytes((code, argument), {})))
