"""What docs/applications/deploy.md promises, as a model; and random histories to check."""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import Iterable, Iterator
from contextlib import suppress
from operator import attrgetter
from pathlib import Path
from random import Random
from typing import Any

import attrs

from dengine_sm import UnreadableResult
from dengine_sm.cli import _exit_codes
from support.applications import program
from support.cli import cli_async
from support.effort import EFFORT
from support.shops import EDITS, SCORES, Code

REFUSALS = {"SchemaError", "ConversionFailed"}
COMMITTED, UNKNOWN = "committed", "unknown"
Row = dict[str, Any]


def seeds(count: int) -> range:
    return range(count * EFFORT)


@attrs.define
class Call:
    caller: Code
    how: str
    key: list[int]
    values: Row
    outcome: str = UNKNOWN
    """Or COMMITTED, or the name of an exception."""


@attrs.define
class Model:
    """The state as plain data, by stored names. A key has no zeros at its end."""

    stored: Code
    """Has the types in force, and the defaults that their deploys stored."""
    fields: Row
    users: dict[tuple[int, ...], Row] = attrs.Factory(dict)
    homes: list[Row] = attrs.Factory(list)
    unique: set[tuple[str, ...]] = attrs.Factory(set)
    leaving: set[tuple[str, ...]] = attrs.Factory(set)
    """Unique indexes that no live process declares, and that may still be in force."""
    earlier: list[dict[str, int]] = attrs.Factory(list)
    """The types that a rollback may return to."""
    ended: list[dict[str, int]] = attrs.Factory(list)
    """Those before a drop."""
    in_force: list[Code] = attrs.Factory(list)
    """The code that has been in force. A rollback to it repeats no drop."""

    def _copy(self) -> Model:
        return attrs.evolve(self, users={**self.users}, homes=[*self.homes])

    def admits(self, code: Code) -> bool:
        """Tell whether the types of some code fit the stored ones."""
        is_earlier, changes = code.types in self.earlier, self.changes(code)
        if self.is_older(code):
            return is_earlier and not changes and code.version == self.stored.version
        is_ended = changes and code.types in self.ended and not is_earlier
        return code.version >= self.stored.version and not is_ended

    def refusals(self, code: Code) -> set[str]:
        """Return the errors that a start may raise; none if it must work."""
        if not self.admits(code):
            return {"SchemaError"}
        is_upgrade = code.version > self.stored.version
        errors = {"SchemaError"} if self.deployed(code)._has_duplicates(code.unique) else set()
        if is_upgrade and any(row["score"] == code.poison for row in self.users.values()):
            errors.add("ConversionFailed")
        return errors

    def is_older(self, code: Code) -> bool:
        """Tell whether some code lacks something stored."""
        stored, drops = self.stored.types.items(), self._drops(code)
        return any(code.types.get(key, -1) < n for key, n in stored if key not in drops)

    def changes(self, code: Code) -> bool:
        grows = any(self.stored.types.get(key, -1) < n for key, n in code.types.items())
        return grows or bool(self._drops(code))

    def _drops(self, code: Code) -> set[str]:
        same = attrgetter("version", "types", "dropped", "indexes")
        if same(code) in map(same, self.in_force):
            return set()
        return self.stored.fields.keys() & code.dropped

    def ends_way_back(self, code: Code) -> bool:
        return bool(self._drops(code)) or code.version > self.stored.version

    def deployed(self, code: Code, others: Iterable[Code] = ()) -> Model:
        """Return the state after a deploy, during which processes with other code are live."""
        new, before = self._copy(), self.stored.fields
        new.unique, new.leaving = code.unique, set()
        if not self.ends_way_back(code):
            new.unique |= self.unique & {index for one in others for index in one.unique}
        if code.inherits_indexes:  # also those that only the code in force has declared
            new.leaving = self.unique | self.leaving
        if self.is_older(code):
            return new
        new.earlier, new.in_force = [*self.earlier, self.stored.types], [*self.in_force, code]
        if self.ends_way_back(code):
            new.ended = new.ended + new.earlier if code.version == self.stored.version else []
            new.earlier = []
        fields = {
            key: attrs.evolve(one, default=before.get(key, one).default)
            for key, one in code.fields.items()
        }
        new.stored = attrs.evolve(code, fields=fields)
        new.fields = _filled(new.stored, self.fields, "Shop")
        new.homes = [_filled(new.stored, one, "Home") for one in self.homes]
        for key, row in self.users.items():
            new.users[key] = _filled(new.stored, row, "User", "Home")
        return new

    def left_to(self, live: list[Code]) -> Model:
        """Return the state after all processes with other code have gone."""
        unique = self.unique & {index for one in live for index in one.unique}
        return attrs.evolve(self, unique=unique, leaving=self.leaving | (self.unique - unique))

    def _has_duplicates(self, indexes: Iterable[tuple[str, ...]]) -> bool:
        for index in indexes:
            found = [tuple(row[key] for key in index) for row in self.users.values()]
            found = [one for one in found if None not in one]
            if len(found) > len({*found}):
                return True
        return False

    def after(self, call: Call, code: Code) -> tuple[Model, set[str]]:
        """Return the state after some code has run a call, and the outcomes that this may have."""
        new, key = self._copy(), _trimmed(call.key[: code.key_size])
        read, drops, errors, possible = [], self._drops(code), set[str](), set[str]()

        def written(old: Row | None, *places: str) -> Row:
            known = {k: one for k, one in code.fields.items() if one.place in places}
            values = {k: v for k, v in call.values.items() if k in known and v in known[k].values}
            if old is None or call.how in ("put", "list"):  # the record is built anew
                values = {k: one.default for k, one in known.items()} | values
            row = _filled(self.stored, (old or {}) | values, *places)
            added = values.keys() - row.keys()
            if any(values[k] != known[k].default for k in added) or not _can_read(self.stored, row):
                errors.add("Rejected")  # it writes an addition that is not in force
            if call.how == "list" and old:  # an item has no identity that would keep its values
                lacked = old.keys() - known.keys() - drops
                if any(old[k] != self.stored.fields[k].default for k in lacked):
                    (errors if row != old else possible).add("CommandFailed")
                possible.update(["CommandFailed"] if old.keys() & drops else [])
            if (added and call.how == "set") or (old is None and row.keys() & drops):
                possible.add("Rejected")
            return row

        match call.how, self.users.get(key):
            case "set", _:
                new.fields = written(self.fields, "Shop")
            case "list", _:
                item = slice(key[0], key[0] + 1)
                new.homes[item] = [written(next(iter(self.homes[item]), None), "Home")]
            case "reverse", _:
                read, new.homes = self.homes, self.homes[::-1]
            case "delete" | "move", old if old:
                read = [new.users.pop(key)]
                if call.how == "move":
                    new.users[(key[0] + 1) % 5, *key[1:]] = old
            case "put" | "edit", old:
                read = [old] if old and call.how == "edit" else []
                new.users[key] = written(old, "User", "Home") | {"score": call.values["score"]}

        if not all(_can_read(code, row) for row in read):
            return self, {"CommandFailed"}
        if any(len(one) > self.stored.key_size for one in new.users):
            errors.add("Rejected")
        if new._has_duplicates(self.unique):
            errors.add("UniqueViolation")
        if new._has_duplicates(self.leaving):
            possible.add("UniqueViolation")
        return new, (errors or {COMMITTED}) | possible

    def failures(self, call: Call, live: list[Code]) -> set[str]:
        """Return the errors that a call may get now, whichever code runs it."""
        outcomes = [self.after(call, code)[1] for code in live]
        return self.refusals(call.caller).union(*outcomes) - {COMMITTED}

    def shown(self, code: Code, indexes: list[tuple[str, ...]]) -> dict[str, Any]:
        """Return what the query `show` must."""

        def seen(row: Row) -> Any:
            known = {key: row[key] for key in row if key in code.fields or key == "score"}
            return known if _can_read(code, row) else "unreadable"

        def equals(index: tuple[str, ...]) -> list[Any]:
            found = [(key, [row[k] for k in index]) for key, row in zip(keys, rows, strict=True)]
            return [[key, [k for k, other in found if other == one]] for key, one in found]

        size = code.key_size
        keys = [[*key, 0, 0][:size] for key in sorted(self.users) if len(key) <= size]
        rows = [self.users[_trimmed(key)] for key in keys]
        has_all = len(keys) == len(self.users)
        reads_all = has_all and all(_can_read(code, row) for row in rows)
        return {
            "fields": {
                key: value if value in code.fields[key].values else "unreadable"
                for key, value in self.fields.items()
                if key in code.fields
            },
            "homes": [*map(seen, self.homes)],
            "count": len(self.users),
            "keys": keys if has_all else "unreadable",
            "rows": [*map(seen, rows)],
            "indexes": [equals(one) if reads_all else "unreadable" for one in indexes],
        }


def _filled(code: Code, row: Row, *places: str) -> Row:
    filled = {k: row.get(k, one.default) for k, one in code.fields.items() if one.place in places}
    return filled | ({"score": row["score"]} if "score" in row else {})


def _can_read(code: Code, row: Row) -> bool:
    return all(row[key] in one.values for key, one in code.fields.items() if key in row)


def _trimmed(key: list[int]) -> tuple[int, ...]:
    return _trimmed(key[:-1]) if len(key) > 1 and not key[-1] else tuple(key)


class Worker:
    """Calls a `Node` or an `AsyncConnection` that has some code."""

    def __init__(self, code: Code, module: Any, service: Any) -> None:
        self.code, self.module, self.service = code, module, service

    async def ask(self, name: str, *arguments: Any) -> Any:
        return await self.service.query(getattr(self.module.Shop, name), *arguments)

    async def write(self, *arguments: Any) -> str:
        return await outcome_of(self.service.execute(self.module.Shop.write, *arguments))


async def outcome_of(work: Any) -> str:
    try:
        with suppress(UnreadableResult):
            await work
    except Exception as exc:
        print(f"{type(exc).__name__}: {exc}")
        names = [one.__name__ for one in type(exc).__mro__]
        kinds = [*REFUSALS, "UniqueViolation", "Rejected", "CommandFailed"]
        return next((one for one in kinds if one in names), repr(exc))
    return COMMITTED


class History:
    """Makes up code and calls, and compares what comes of them with the model.

    It prints each step, which pytest shows after a failure.
    """

    def __init__(self, seed: object, first: Code, *, is_cluster: bool = False) -> None:
        self.is_cluster = is_cluster
        self.rng, self.codes = Random(str(seed)), [first]
        self.model = Model(first, _filled(first, {}, "Shop"))
        self.deployed = [first]
        """In order."""
        self._modules: dict[int, Any] = {}
        self._calls: list[Call] = []
        self._settled_calls = self._settled_commits = 0

    def module(self, code: Code) -> Any:
        if code.number not in self._modules:
            self._modules[code.number] = program(code.source())
        return self._modules[code.number]

    def next_code(self) -> Code:
        """Return an edit, a rollback, a re-deploy, or code from some branch."""
        rng, newest = self.rng, self.codes[self.model.stored.number]
        code = rng.choice([None] * 5 + [*self.deployed[-2:-1] * 3, newest, rng.choice(self.codes)])
        base = self.deployed[-1] if rng.random() < 0.15 else newest
        return code or self.edit(base, rng.choices(EDITS, k=rng.randint(1, 3)))

    def edit(self, base: Code, edits: list[str]) -> Code:
        self.codes.append(code := base.edited(self.rng, len(self.codes), edits))
        print(f"\n{edits} of code {base.number}: {code}")
        return code

    async def plan(self, code: Code, source: Path) -> dict[str, Any]:
        """Return what `dengine-sm plan` says."""
        words = ["plan", "--json", "--machine", f"{self.module(code).__name__}:Shop"]
        words += ["--target", str(source)]
        for _ in range(50):  # workers may be handing the node over
            result = await cli_async(*words, code=None)
            if result.exit_code not in (_exit_codes.STORAGE, _exit_codes.REQUEST):
                break
            print("plan:", result.stderr)
            await asyncio.sleep(0.1)
        assert result.stdout, (result.stderr, result.exception)
        print(f"\nplan of code {code.number}:", plan := json.loads(result.stdout))
        return plan | {"exit_code": result.exit_code}

    async def predict(self, code: Code, source: Path) -> set[str]:
        """Return the errors that a start may raise, on which `plan` and the model agree."""
        plan, refusals = await self.plan(code, source), self.model.refusals(code)
        assert (not refusals, int(bool(refusals))) == (plan["can_deploy"], plan["exit_code"])
        assert refusals or plan["can_roll_back"] != self.model.ends_way_back(code)
        return refusals

    def write(self, worker: Any, count: int, beside: asyncio.Future[Any] | None = None) -> Any:
        """Return `send` of random calls; they are drawn now, so that timing changes none."""
        return self.send(worker, [self._call(worker.code) for _ in range(count)], beside)

    async def send(
        self, worker: Any, calls: list[Call], beside: asyncio.Future[Any] | None = None
    ) -> str:
        """Make calls in turn, until the worker is refused or killed; return the last outcome.

        Beside other work, the calls are spread out and end with it.
        """
        for call in calls:
            self._calls.append(call)
            arguments = len(self._calls) - 1, call.how, call.key, json.dumps(call.values)
            call.outcome = await worker.write(*arguments)
            print(f"code {worker.code.number}:", *arguments, call.outcome)
            if call.outcome in (*REFUSALS, UNKNOWN) or (beside and beside.done()):
                break
            if beside:
                await asyncio.wait([beside], timeout=0.02)
        return call.outcome

    def _call(self, code: Code) -> Call:
        rng = self.rng
        how = rng.choice(["put", "edit"] * 4 + ["delete", "move", "set", "list", "list", "reverse"])
        key = [rng.randrange(5), *(int(rng.random() < 0.1) for _ in range(1, code.key_size))]
        values = {k: rng.choice(one.values) for k, one in code.fields.items() if rng.random() < 0.8}
        if self.model.unique and self.model.users and rng.random() < 0.3:  # try a duplicate
            row = rng.choice([*self.model.users.values()])
            how, values = "put", row if _can_read(code, row) else values
        return Call(code, how, key, values | {"score": rng.choice(SCORES)})

    async def settle(
        self,
        worker: Any,
        old: list[Code],
        new: Code,
        *,
        took_force: bool = True,
        died: bool = False,
        live: list[Code] | None = None,
    ) -> list[Model]:
        """Replay the calls since the last time, in the order of the machine's journal.

        Args:
            worker: reads the journal.
            old: the code of the processes that were running.
            new: that of one that has started.
            took_force: if so, there must be a moment for that which explains every outcome.
            died: whether the new process was killed, so that its indexes may have gone again.
            live: the code whose indexes stay, if that is not `old`.

        Returns:
            The states on the way.
        """
        journal = await worker.ask("calls", self._settled_commits)
        calls = dict([*enumerate(self._calls)][self._settled_calls :])
        self._settled_calls = len(self._calls)
        self._settled_commits += len(journal)
        print("journal:", journal)
        commits = [(calls.pop(number), self.codes[code]) for number, code in journal]
        assert {call.outcome for call, _ in commits} <= {COMMITTED, UNKNOWN}
        failed = [call for call in calls.values() if call.outcome != UNKNOWN]
        assert self.is_cluster or "Rejected" not in [call.outcome for call in failed]

        # A deploy takes force with the first command of its code, at the latest.
        firsts = [at for at, (call, _) in enumerate(commits) if call.caller == new not in old]
        assert took_force or not firsts
        problems, codes = [], [*old, new]
        for moment in range(min([*firsts, len(commits)]) + 1) if took_force else [math.inf]:
            try:
                states = [*self._replay(commits, old, new, moment, died, live)][not old :]
                for call in failed:
                    assert any(call.outcome in one.failures(call, codes) for one in states), call
            except AssertionError as exc:
                problems.append(exc)
                continue
            self.model = states[-1]
            self.deployed += [new] if took_force and new != self.deployed[-1] else []
            return states
        raise ExceptionGroup("the model does not explain the outcomes", problems)

    def _replay(
        self,
        commits: list[tuple[Call, Code]],
        old: list[Code],
        new: Code,
        moment: float,
        died: bool,
        live: list[Code] | None,
    ) -> Iterator[Model]:
        yield (model := self.model)
        for at in range(len(commits) + 1):
            if at == moment:
                assert not model.refusals(new), "the deploy should have failed"
                yield (model := model.deployed(new, old if live is None else live))
            for call, code in commits[at : at + 1]:
                if died and at >= moment and code != new:
                    yield (model := model.left_to(old))
                assert model.admits(code), f"code {code.number} should be refused"
                model, outcomes = model.after(call, code)
                assert COMMITTED in outcomes, (call, outcomes)
                yield model

    async def check(self, worker: Any, skipped: Iterable[tuple[str, ...]] = ()) -> None:
        """Compare all that the code can read which answers a worker, except for some indexes.

        It sees the state as it will be after its deploy.
        """
        keys, skipped = [[*key, 0, 0] for key in sorted(self.model.users)], [*skipped]
        shown = json.loads(await worker.ask("show", keys, [*map(list, skipped)]))
        code = self.codes[shown.pop("code")]
        indexes = [one for one in code.indexes if one not in skipped]
        assert self.model.admits(code)
        for part, expected in self.model.deployed(code).shown(code, indexes).items():
            assert expected == shown[part], f"{part}:\n{expected}\n{shown[part]}"
