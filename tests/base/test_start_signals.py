"""A signal ends a start that waits for other hosts, whatever the program's own handler does."""

import asyncio
import signal
from contextlib import suppress

import pytest
from support.polling import skip_time

from dengine_sm._base.system.start_signals import loop_ended_by_signals, wait_unless_signalled


@pytest.fixture
def handled():
    numbers = []

    def own(number, frame):
        numbers.append(number)

    earlier = signal.signal(signal.SIGTERM, own)
    yield numbers
    assert signal.signal(signal.SIGTERM, earlier) is own


def test_a_signal_raises_in_the_caller_and_not_in_the_code_that_it_interrupts(handled):
    async def wait():
        with suppress(SystemExit):  # as a finalizer would
            signal.raise_signal(signal.SIGTERM)
        await asyncio.Future()

    with pytest.raises(SystemExit, match="143"):
        wait_unless_signalled(asyncio.run, wait)

    assert handled == [signal.SIGTERM]


def test_starts_may_end_in_any_order_and_only_the_first_signal_ends_the_loop(handled):
    async def start():
        first = loop_ended_by_signals()
        first.__enter__()
        with loop_ended_by_signals(), suppress(asyncio.CancelledError):
            first.__exit__(None, None, None)
            signal.raise_signal(signal.SIGTERM)
            signal.raise_signal(signal.SIGTERM)
            await asyncio.Future()
        handled.append("stopped cleanly")

    with pytest.raises(SystemExit):
        asyncio.run(start())

    assert handled == [signal.SIGTERM, signal.SIGTERM, "stopped cleanly"]


def test_a_signal_wins_over_an_error_of_the_start(handled):
    async def wait():
        signal.raise_signal(signal.SIGTERM)
        raise ConnectionError

    with pytest.raises(SystemExit):
        wait_unless_signalled(asyncio.run, wait)


def test_a_start_that_the_programs_handler_has_cancelled_is_left_to_clean_up(handled):
    async def start():
        with suppress(asyncio.CancelledError), loop_ended_by_signals():
            asyncio.current_task().cancel()
            signal.raise_signal(signal.SIGTERM)
            await asyncio.Future()
        await asyncio.sleep(0)
        skip_time(10)
        return await asyncio.sleep(0.001, "cleaned up")

    assert asyncio.run(start()) == "cleaned up"


def test_a_signal_is_not_lost_while_a_timeout_of_the_start_expires(handled):
    async def start():
        with loop_ended_by_signals():
            with suppress(TimeoutError):
                async with asyncio.timeout(0):
                    try:
                        await asyncio.Future()
                    finally:
                        signal.raise_signal(signal.SIGTERM)
            await asyncio.sleep(5)

    with pytest.raises(SystemExit):
        asyncio.run(start())
