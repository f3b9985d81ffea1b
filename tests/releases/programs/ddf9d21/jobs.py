"""The `decimal` context of timers and tasks; a dropped call; the log line of a crashed command."""

import asyncio
import decimal
from datetime import timedelta

from scripts import logged

from dengine_sm import CommandFailed, Machine, after_commit, command, connect_async, query, task
from dengine_sm.application import pending_tasks


def third():
    return str(decimal.Decimal(1) / 3)


@task
async def careful() -> None:
    await jobs.execute(Jobs.note, third())


@task
def forgetful() -> None:
    jobs.execute(Jobs.note, "never")


class Jobs(Machine, strict=True, needs_serve=True):
    notes: list[str]

    @command
    def begin(self) -> None:
        self.call_later(timedelta(milliseconds=50), Jobs.note, "")
        after_commit(careful)
        after_commit(forgetful)

    @command
    def note(self, text: str) -> None:
        self.notes.append(text or third())

    @command
    def crash(self) -> int:
        return 1 // 0

    @query
    def seen(self) -> list[str]:
        return [*self.notes, *(one.state for one in pending_tasks(self))]


async def main():
    decimal.getcontext().prec = 4
    async with jobs.serve(), asyncio.timeout(120):
        await jobs.execute(Jobs.begin)
        while await jobs.query(Jobs.seen) != ["0.3333", "0.3333", "failed"]:
            await asyncio.sleep(0.05)
        with logged("dengine_sm", "ERROR") as errors:
            (error,) = await asyncio.gather(jobs.execute(Jobs.crash), return_exceptions=True)
        assert isinstance(error, CommandFailed)
        assert any("crash" in one.getMessage() for one in errors)


jobs = connect_async(Jobs, "data/")
asyncio.run(main())
