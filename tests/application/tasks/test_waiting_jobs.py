"""Tasks and timers that wait for other code are counted in the metrics."""

import re

import attrs
import pytest
from support.applications import config_of, program
from support.polling import until_result
from support.shared_nodes import Cluster

from dengine_sm import NodeBuilder
from dengine_sm.application._model.waiting_jobs import WaitingJobs
from dengine_sm.server._monitoring import Monitoring

OLD = """
from dengine_sm import after_commit, task
from dengine_sm.application import cancel_task, pending_tasks

class App(Machine):
    @command
    def do(self, code: str) -> None:
        exec(code)
"""
NEW = f"""{OLD}
    @command
    def remind(self) -> None: ...

@task
def send_withdrawn() -> None: ...
"""


def make_due(*numbers):
    """A timer that was postponed may have run by itself, as soon as its code was back."""
    return f"""
timers = self.__scope__.timers
for number in {numbers}:
    if number in timers:
        timers[number] = 0, 0, timers[number][2]
"""


async def counts(node, kind):
    text = await Monitoring(node).node_metrics()
    found = re.findall(rf'dengine_sm_{kind}{{state="(\w+)"}} ([1-9]\d*)', text)
    return {state: int(count) for state, count in found}


async def test_tasks_count_until_they_are_cancelled_or_their_code_is_back(tmp_path):
    new, config = program(NEW), config_of(tmp_path)
    idle = attrs.evolve(config, node=attrs.evolve(config.node, run_tasks=False))
    async with NodeBuilder(idle).state_machine(new.App).build() as node:
        await node.execute(new.App.do, "for _ in range(3): after_commit(send_withdrawn)")
    new.send_withdrawn._known.pop("send_withdrawn")

    async with NodeBuilder(config).state_machine(new.App).build() as node:
        expected = {"pending": 3, "waiting_for_code": 3}
        await until_result(lambda: counts(node, "tasks"), lambda one: one == expected)
        await node.execute(new.App.do, "cancel_task(self, next(pending_tasks(self)).id)")
        assert await counts(node, "tasks") == {"pending": 2, "waiting_for_code": 2}
        program(NEW)
        await until_result(lambda: counts(node, "tasks"), lambda one: not one)


@pytest.mark.slow
@pytest.mark.every_python
@pytest.mark.parametrize("is_restarted", [True, False])
async def test_timers_count_after_a_rollback(tmp_path, is_restarted):
    old, new = program(OLD).App, program(NEW).App
    async with Cluster(tmp_path) as cluster:
        node, withdrawn = [await cluster.start(one) for one in (old, new)]
        for call in ["timedelta(1), App.remind"] * 3 + ["timedelta(9), App.do, ''"]:
            await withdrawn.execute(new.do, f"self.call_later({call})")
        await withdrawn.stop()
        if is_restarted:  # a start finds them before they are due
            await node.stop()
            node = await cluster.start(old)
        else:
            await node.execute(old.do, make_due(1, 2, 3))
        await node.execute(old.do, "")

        assert await counts(node, "timers") == {"pending": 4, "waiting_for_code": 3}
        assert (await node.describe_machine())["timers"]["waiting_for_code"] == "remind"
        await node.execute(old.do, "del self.timers[1]")
        assert await counts(node, "timers") == {"pending": 3, "waiting_for_code": 2}
        back = await cluster.start(new)
        await back.execute(new.do, make_due(2, 3))
        await back.execute(new.do, "")
        await until_result(lambda: counts(node, "timers"), lambda one: one == {"pending": 1})


def test_many_jobs_are_looked_up_in_turns():
    jobs, names = WaitingJobs(), dict.fromkeys(range(2500), "send")

    observed = [jobs.describe(names, lambda key: key < 7, 9000)["waiting_count"] for _ in range(4)]

    assert observed == [1507, 507, 7, 7]
