"""A `World` leaves the real thread as it has found it."""

import asyncio
import sys

from simulation.world import Thread, World, run


def test_a_world_restores_the_hooks_of_async_generators():
    async def outlive_the_first_loop():
        await asyncio.sleep(2)

    async def start_a_second_loop():
        thread.start()
        await asyncio.sleep(1)

    hooks = sys.get_asyncgen_hooks()

    with World():
        # The second loop finds the hooks of the first, and puts them back when the world ends it.
        thread = Thread(lambda: run(outlive_the_first_loop()))
        run(start_a_second_loop())

    assert sys.get_asyncgen_hooks() == hooks
