"""Real overload, with a kill of the primary worker: no shed command may be in the state."""

import asyncio
import json
import os
import subprocess
import sys
from collections import Counter
from contextlib import AsyncExitStack

import pytest
from support.slow_lists import COST_S, Custom, Typed
from support.urls import url as url

from dengine_sm import (
    DEngineError,
    connect_async,
)
from dengine_sm._base.concurrency.overload.shed import was_shed
from dengine_sm.client import Client

TIMEOUT_S, MOST_CALLS = 0.6, 15_000
SERVE = """
import sys, dengine_sm
from support import slow_lists
with dengine_sm.connect(getattr(slow_lists, sys.argv[1]), sys.argv[2]).serve():
    print(flush=True)
    input()
"""


def note(caller, machine, number):
    if machine is Typed:
        return caller.execute(Typed.note, number)
    data = b"%d" % number
    return caller.apply([data]) if isinstance(caller, Client) else caller.execute(data)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "is_shared"),
    [
        (Typed, False),
        pytest.param(Typed, True, marks=pytest.mark.exhaustive),
        pytest.param(Custom, False, marks=pytest.mark.exhaustive),
        pytest.param(Custom, True, marks=pytest.mark.exhaustive),
    ],
)
async def test_no_shed_command_is_in_the_state(machine, is_shared, url, tmp_path):
    async def call(caller, number):
        try:
            await note(caller, machine, number)
        except DEngineError as error:
            if was_shed(error):
                assert error.outcome_known
                shed[caller] += 1
            if getattr(error, "outcome_known", False):
                refused.add(number)
        else:
            answered.add(number)

    async def overload(caller):
        """Send three times the capacity, until calls are shed."""
        shed.clear()
        while shed[caller] < 20:
            assert len(calls) < MOST_CALLS, f"too few calls were shed: {shed}"
            for _ in range(3):
                calls.append(asyncio.create_task(call(caller, len(calls))))
            await asyncio.sleep(COST_S)

    where = url if is_shared else str(tmp_path / "data")
    calls, answered, refused, shed = [], set(), set(), Counter()
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    words, pipe = ["-c", SERVE, machine.__name__, where], subprocess.PIPE
    primary = await asyncio.create_subprocess_exec(
        sys.executable, *words, env=variables, stdin=pipe, stdout=pipe
    )
    async with AsyncExitStack() as stack:
        try:
            assert await primary.stdout.readline()
            patient = await stack.enter_async_context(
                connect_async(machine, where, timeout_s=100).serve()
            )
            worker = connect_async(machine, where, timeout_s=TIMEOUT_S)
            stack.push_async_callback(worker.close)
            socket = patient._opener.dispatcher().worker.directory.socket
            client = await stack.enter_async_context(Client(f"unix:{socket}", timeout_s=TIMEOUT_S))
            await overload(worker)
        finally:
            primary.kill()
            await primary.communicate()
        await overload(worker)
        await overload(client)
        await asyncio.gather(*calls)
        await note(patient, machine, -1)  # all commands that the node has got run before this one
        state = await patient.query(Typed.read if machine is Typed else b"")

    numbers = state if machine is Typed else json.loads(state)
    assert len(numbers) == len(set(numbers))
    assert answered and answered <= set(numbers)
    assert not refused & set(numbers)
