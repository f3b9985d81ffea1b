"""Random calls, copies, timers, tasks, retries and cursors across releases that add fields."""

from __future__ import annotations

import json
from random import Random

from dengine_sm import CommandFailed, ManualClock
from dengine_sm.application._model.operations import result_of
from support.applications import builder, program

NEWER = ["credit", "rank"]
"""Release n has the first n of these fields."""
BUILDING = "copy", "rebuild", "overwrite", "swap", "resend"
"""The calls that store a built record while they remove or read another."""
KINDS = [
    ("@dataclasses.dataclass\nclass User:", "dataclasses.replace(user)"),
    ("class User(pydantic.BaseModel):", "user.model_copy(deep=True)"),
    ("class User(NamedTuple):", "user._replace()"),
]
LEDGER = """
import json, pydantic
from dengine_sm import after_commit, task

{head}
    name: str
{fields}

@task
def audit(user: User) -> None: ...

def copy(user):
    return {copy}

def rebuilt(user):
    return User(name=user.name.swapcase(), **{{name: getattr(user, name) for name in {names}}})

class Ledger(Machine):
    users: Table[int, User] = table(indexes=["name"])
    runs: int = 0

    @command
    def write(self, how: str, key: int, to: int, user: User) -> int:
        users = self.users
        if how == "save":
            users[key] = user
        elif how == "save later":
            self.call_later(timedelta(seconds=1), Ledger.write, "save", key, to, user)
        elif how == "move":
            users[to] = users.pop(key)
        elif how == "copy":
            users[to] = copy(users.pop(key))
        elif how == "rebuild":
            users[to] = rebuilt(users.pop(key))
        elif how == "overwrite":
            users[to] = rebuilt(users[key])
        elif how == "swap":
            users[key], users[to] = copy(users[to]), copy(users[key])
        elif how == "resend":
            del users[key]
            users[to] = user
        elif how == "timer":
            self.call_later(timedelta(seconds=1), Ledger.write, "save", to, to, users[key])
        elif how == "task":
            after_commit(audit, users[key])
        self.runs += 1
        return self.runs

    @query
    def page(self, size: int, after: str) -> str:
        page = self.users.range().page(size, after)
        names = ["name", *{names}]
        rows = [[key, {{name: getattr(one, name) for name in names}}] for key, one in page.items]
        return json.dumps([rows, page.cursor])
"""


class CallHistory:
    """Compares the rows with a model in which no call changes a field that it does not know."""

    def __init__(self, seed, directory):
        self.rng, self.directory, self.clock = Random(seed), directory, ManualClock()
        head, copy = KINDS[seed % len(KINDS)]
        self.releases = [
            program(
                LEDGER.format(
                    head=head,
                    copy=copy,
                    names=NEWER[:count],
                    fields="\n".join(f"    {name}: int = 0" for name in NEWER[:count]),
                )
            )
            for count in range(len(NEWER) + 1)
        ]
        self.users, self.timers, self.cursor, self.retry = {}, [], None, None
        self.kept = self.refused = self.count = self.deployed = 0

    async def serve(self, release, following, calls):
        """Run a node with some release, and call it from that release and from older ones."""
        module, self.deployed = self.releases[release], max(release, self.deployed)
        async with builder(module.Ledger, self.directory).clock(self.clock).build() as node:
            if self.retry:
                assert await self._send(node, *self.retry[0]) == self.retry[1]
            if self.cursor:
                rows, _ = json.loads(await node.query(module.Ledger.page, 9, self.cursor[0]))
                assert rows == [one for one in self._rows(release) if one[0] > self.cursor[1]]
            await self._run_timers(node, release)
            for _ in range(calls):
                await self._call(node, release)
                rows, _ = json.loads(await node.query(module.Ledger.page, 9, ""))
                assert rows == self._rows(release), (rows, self.users)
            await self._run_timers(node, release)
            # The retry is left for the following release; so is a timer, unless it would wait.
            key = self.rng.randrange(4)
            how = "save later" if following >= release else "nothing"
            call = 0, how, key, 0, {"name": "later"}, f"key {self.count}"
            self.retry = call, await self._send(node, *call)
            self.timers += [(key, {"name": "later"})] if following >= release else []
            rows, cursor = json.loads(await node.query(module.Ledger.page, 1, ""))
            self.cursor = cursor and (cursor, rows[0][0])

    def _rows(self, release):
        names = ["name", *NEWER[:release]]
        return [[key, {k: row[k] for k in names}] for key, row in sorted(self.users.items())]

    async def _send(self, node, caller, how, key, to, values, *once):
        module = self.releases[caller]
        data = module.Ledger.write.to_bytes((how, key, to, module.User(**values)), {}, *once)
        return result_of(module.Ledger.write, await node.propose(data))

    async def _run_timers(self, node, release):
        self.clock.advance(2)
        await self._send(node, release, "nothing", 0, 0, {"name": ""})
        while self.timers:
            self._save(*self.timers.pop(0))

    def _save(self, key, values):
        old = self.users.get(key, dict.fromkeys(NEWER, 0))
        self.kept += any(old[name] for name in NEWER if name not in values)
        self.users[key] = old | values

    async def _call(self, node, release):
        rng, self.count = self.rng, self.count + 1
        caller, key, to = rng.choice([release, rng.randint(0, release)]), *rng.sample(range(4), 2)
        to = rng.choice([key, to, to])
        hows = ["save", "save", "save later"]
        if key in self.users:
            hows += ["move", "copy", "rebuild", "resend", "timer", "task"]
        if key in self.users and to in self.users:
            hows += ["overwrite", "swap"]
        how = rng.choice(hows)

        # Equal values are frequent, because a count of values could hide a loss among them.
        values = {"name": f"n{self.count}"}
        values |= {name: rng.choice([0, 1, self.count]) for name in NEWER[:caller]}
        print(f"release {release}, caller {caller}:", how, key, to, values, self.users)
        try:
            await self._send(node, caller, how, key, to, values)
        except CommandFailed as exc:
            assert "would lose its value" in str(exc)
            assert self._is_in_doubt(how, key, to, NEWER[caller:])
            self.refused += 1
        else:
            self._apply(how, key, to, values)

    def _is_in_doubt(self, how, key, to, unknown):
        """Tell whether a call builds a record, and touches a value that some code does not know."""
        rows = [self.users[one] for one in (key, to) if one in self.users]
        has_newer_value = any(row[name] for row in rows for name in unknown)
        is_one_row = how in ("overwrite", "swap") and key == to
        return how in BUILDING and has_newer_value and not is_one_row

    def _apply(self, how, key, to, values):
        """Change the model as code with all fields would. A copy has all values of its original."""
        users = self.users
        if how == "save":
            self._save(key, values)
        elif how in ("move", "copy"):
            users[to] = users.pop(key)
        elif how in ("rebuild", "overwrite"):
            row = users.pop(key) if how == "rebuild" else users[key]
            users[to] = row | {"name": row["name"].swapcase()}
        elif how == "swap":
            users[key], users[to] = users[to], users[key]
        elif how == "resend":
            removed = users.pop(key)
            assert not any(removed[name] for name in NEWER if name not in values)
            self._save(to, values)
        elif how == "save later":
            self.timers.append((key, values))
        elif how == "timer":
            carried = ["name", *NEWER[: self.deployed]]
            self.timers.append((to, {name: users[key][name] for name in carried}))
