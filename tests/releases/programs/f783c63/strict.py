"""Doubts with and without `strict=True`, selections, and the assignment of containers."""

import dataclasses
from collections.abc import Mapping, Sequence

from scripts import logged, raises

from dengine_sm import CommandFailed, Machine, Table, command, connect, cron, query, table


@dataclasses.dataclass
class Job:
    owner: str
    due: int | None
    notes: list[str] = dataclasses.field(default_factory=list)


class Lenient(Machine):
    jobs: Table[int, Job] = table(indexes=["owner", "due"])
    queue: list[int] = []  # noqa: RUF012 - a field's default
    owners: dict[str, int] = {}  # noqa: RUF012 - a field's default

    @command
    def fill(self, dues: Sequence[int | None], owners: Mapping[str, int]):
        self.jobs |= {n: Job("ba"[n % 2], due) for n, due in enumerate(dues, 1)}
        self.queue = self.jobs.range().keys()
        self.owners = dict(owners)

    @command
    def take(self) -> list[int]:
        batch, self.queue = self.queue, []
        return batch

    @command
    def share(self):
        self.jobs[8] = self.jobs[9] = Job("c", 99)

    @command
    def spoil(self):
        self.jobs[2].owner = 1.5

    @query
    def early(self, include_none: bool | None = None) -> list[int]:
        told = {} if include_none is None else {"include_none": include_none}
        return self.jobs.index("due").range(None, 25, **told).keys()

    @query
    def twice(self) -> list[list[int]]:
        keys = self.jobs.range(1, 3).keys()
        return [[key for key in keys], [key for key in keys]]  # noqa: C416 - plain loops

    @query
    def of(self, owner: str) -> dict[int, Job]:
        found = self.jobs.index("owner").find(owner)
        assert 1 in found and 2 not in found and (1, self.jobs[1]) in found
        assert len(found) == 3 and found[3].due == 30 and found.get(2) is None
        assert [key for key, _ in found[1:]] == [3, 5] == [key for key, _ in reversed(found)][1::-1]
        assert found.items()[0] == (1, self.jobs[1]) and found.keys() & {3, 4} == {3}
        assert found.keys() == [1, 3, 5] and found.keys() == {5, 3, 1}
        raises(KeyError, found.__getitem__, 2)
        return found


class Strict(Lenient, strict=True):
    pass


class Heir(Strict):
    pass


for cls in (Lenient, Heir):
    with connect(cls, f"{cls.__name__}/") as jobs, logged("dengine_sm", "WARNING") as warnings:
        jobs.execute(cls.fill, (10, None, 30, 20, 50), {"a": 1})
        assert jobs.execute(cls.take) == [1, 2, 3, 4, 5] and jobs.execute(cls.take) == []
        assert jobs.query(cls.of, "a") == {n: Job("a", n * 10) for n in (1, 3, 5)}
        assert (jobs.query(cls.early, False), jobs.query(cls.early, True)) == ([1, 4], [2, 1, 4])
        assert "jobs[2]: Job.owner" in str(raises(CommandFailed, jobs.execute, cls.spoil))
        warnings.clear()
        if cls is Lenient:
            assert jobs.query(cls.early) == jobs.query(cls.early) == [2, 1, 4]
            assert jobs.query(cls.twice) == [[1, 2], []]
            jobs.execute(cls.share)
            assert sum("strict.py" in one.getMessage() for one in warnings) == 3, warnings
        else:
            assert jobs.query(cls.twice) == [[1, 2], [1, 2]]
            raises(CommandFailed, jobs.query, cls.early)
            raises(CommandFailed, jobs.execute, cls.share)

raises(TypeError, Heir().share)


def define_cache(strict):
    class Cached(Machine, strict=strict):
        cache = {}  # noqa: RUF012 - the mistake


def define_cron(strict):
    class Often(Machine, strict=strict):
        @cron("0 9 * * * *")
        @command
        def tick(self): ...


for define in (define_cache, define_cron):
    define(strict=False)
    raises(TypeError, define, strict=True)
