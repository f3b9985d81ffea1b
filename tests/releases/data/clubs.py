"""Runs nodes with the last release or this tree. Each line of input gets an answer.

    ["start", node, config_file, edits]     with the edits of `SOURCE` that are named
    ["call", node, method, arguments, key]  a list among the arguments is a `Member`

Answers have records as lists, so they do not depend on the names of fields.
"""

import asyncio
import dataclasses
import json
import sys
from types import ModuleType

from dengine_sm import ManualClock, NodeBuilder, Rejected, load_config

SOURCE = """
from dataclasses import dataclass
from datetime import timedelta
from typing import Annotated, NamedTuple
import dengine_sm
from dengine_sm import Machine, Rejected, Table, after_commit, command, query, table, task
from dengine_sm.application import pending_tasks

class Key(NamedTuple):
    id: int

@dataclass
class Member:
    email: str
    bio: str
    # more fields

class Taken(Rejected):
    owner: Member

@task
def greet(member: Member) -> None:
    if member not in greeted:  # a task runs at least once
        greeted.append(member)

class Club(Machine):
    members: Table[Key, Member] = table(indexes=["bio"])
    fees: dict[int, int]

    @command
    def join(self, id: int, member: Member) -> Member:
        if Key(id) in self.members:
            raise Taken(owner=self.members[Key(id)])
        self.members[Key(id)], self.fees[id] = member, id
        return member

    @command
    def invite(self, id: int, member: Member) -> None:
        self.call_later(timedelta(seconds=5), Club.join, id, member)
        after_commit(greet, member)

    @query
    def show(self) -> list[tuple[int, Member, str]]:
        return [(key.id, one, repr(self.fees[key.id])) for key, one in self.members.items()]

    @query
    def by_text(self) -> list[int]:
        return [key.id for key in self.members.index("bio").range().keys()]

    @query
    def by_email(self) -> list[int]:
        return [key.id for key in self.members.index("email").range().keys()]

    @query
    def pending(self) -> int:
        return len([*self.timers, *pending_tasks(self)])

Newest = Club
"""

VERSION = """
class Newest(Club, version=2):
    fees: dict[int, str]

    @staticmethod
    def convert_fees(fee: int) -> str:
        return f"{fee} EUR"

    @command
    def join(self, id: int, member: Member) -> Member:
        self.members[Key(id)], self.fees[id] = member, f"{id} EUR"
        return member
"""

EDITS = {
    "version": {"Newest = Club": VERSION},
    "unique": {'["bio"])': '["bio"], unique=["email"])', "# more fields": "level: int = 7"},
    "rename": {
        '"bio"': '"about"',
        "bio: str": "about: Annotated[str, dengine_sm.StoredAs('bio')]",
        "owner: Member": "holder: Annotated[Member, dengine_sm.StoredAs('owner')]",
        "owner=": "holder=",
        "members: Table[Key, Member]": (
            "people: Annotated[Table[Key, Member], dengine_sm.StoredAs('members')]"
        ),
        "self.members": "self.people",
    },
}


class Nodes:
    def __init__(self):
        self.running, self.greeted, self.clock = {}, [], ManualClock()

    async def start(self, name, config_file, edits):
        source = SOURCE
        for edit in edits:
            for old, new in EDITS[edit].items():
                source = source.replace(old, new)
        module = sys.modules["club"] = ModuleType("club")
        module.greeted = self.greeted
        exec(source, vars(module))
        builder = NodeBuilder(load_config(config_file)).state_machine(module.Newest)
        await (node := builder.clock(self.clock).build()).start()
        self.running[name] = node, module

    async def version(self):
        return sys.modules["dengine_sm"].__version__

    async def stop(self, name):
        await self.running.pop(name)[0].stop()

    async def call(self, name, method, arguments, key):
        node, module = self.running[name]
        call = getattr(module.Newest, method)
        run = node.query if call.is_read_only else (node.once(key) if key else node).execute
        try:
            return await run(
                call, *(module.Member(*v) if type(v) is list else v for v in arguments)
            )
        except module.Taken as exc:
            return ["Taken", *(getattr(exc, field) for field in module.Taken.__annotations__)]
        except Rejected as exc:
            return type(exc).__name__

    async def snapshot(self, name):
        await self.call(name, "pending", [], "")  # catches up
        await self.running[name][0].take_snapshot()

    async def catch_up(self, name):
        """Run the timers and tasks; return the members that this process has greeted."""
        while await self.call(name, "pending", [], ""):
            self.clock.advance(1)  # also ends the claim of a stopped node on the tasks
            await self.running[name][0].tick()
            await asyncio.sleep(0.05)
        return self.greeted


async def main():
    nodes = Nodes()
    while line := await asyncio.to_thread(sys.stdin.readline):
        request, *arguments = json.loads(line)
        answer = await getattr(nodes, request)(*arguments)
        print(json.dumps(answer, default=dataclasses.astuple), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
