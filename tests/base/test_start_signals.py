"""A signal ends a start that waits for other hosts, whatever the program's own handler does."""

import signal
from contextlib import suppress

import pytest

from dengine_sm._base.start_signals import ended_by_signals


@pytest.fixture
def handled():
    numbers = []

    def own(number, frame):
        numbers.append(number)

    earlier = signal.signal(signal.SIGTERM, own)
    yield numbers
    assert signal.signal(signal.SIGTERM, earlier) is own


def test_the_signal_wins_over_the_error_that_it_has_caused_in_another_greenlet(handled):
    with pytest.raises(SystemExit, match="143"), ended_by_signals():
        with suppress(SystemExit):
            signal.raise_signal(signal.SIGTERM)
        raise ConnectionError

    assert handled == [signal.SIGTERM]


def test_starts_may_end_in_any_order_and_only_the_first_signal_raises(handled):
    first = ended_by_signals()
    first.__enter__()

    with ended_by_signals():
        first.__exit__(None, None, None)
        with pytest.raises(SystemExit):
            signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)

    assert len(handled) == 2
