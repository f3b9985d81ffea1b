"""`sandbox(repeat=True)`: each command, timer and task runs twice, and counts once."""

from datetime import timedelta

from shop import OPTIONS

from dengine_sm import Machine, after_commit, command, connect, current_task, query, sandbox, task

RUNS, IDS = [], []


@task
def mail() -> None:
    IDS.append(current_task().id)


@task
async def call() -> None:
    IDS.append(current_task().id)


class Shop(Machine, **OPTIONS):
    count: int = 0

    @command
    def order(self, items: list[str]) -> int:
        RUNS.append(items.pop())
        after_commit(mail)
        after_commit(call)
        self.call_later(timedelta(hours=1), Shop.remind)
        self.count += 1
        return self.count

    @command
    def remind(self) -> None:
        RUNS.append("timer")
        self.count += 10

    @query
    def counted(self) -> int:
        return self.count


shop = connect(Shop, "data/")
for options, times in ({"repeat": True}, 2), ({}, 1):
    del RUNS[:], IDS[:]
    with sandbox(shop, **options) as clock:
        assert shop.execute(Shop.order, ["tea"]) == 1
        clock.advance(timedelta(hours=2))
        assert shop.query(Shop.counted) == 11
    assert ["tea"] * times + ["timer"] * times == RUNS, RUNS
    assert (len(IDS), len({*IDS})) == (2 * times, 2), IDS
