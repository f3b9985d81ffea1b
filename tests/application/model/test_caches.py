"""A machine keeps a cached value only if computing it has read no state."""

from __future__ import annotations

import pytest
from support.applications import node_of, program

HALL = """
import functools, types
from builtins import property

runs = []
seating = types.SimpleNamespace(count=lambda hall: len(hall.sold))

class Report:
    def __init__(self, hall):
        self.count = lambda: len(hall.sold)

def compute(self):
    runs.append(1)
    return {value}

class Hall(Machine):
    sold: list[str]
    total: int = 0
    x = {cache}
    inner = functools.cached_property(lambda self: self.total)

    @command
    def sell(self) -> int:
        self.sold.append("a")
        self.total += 1
        self.call_later(timedelta(days=1), Hall.sell)
        return {use}
"""
CACHES = {
    "functools.cached_property(compute)": "self.x",
    "functools.cache(compute)": "self.x()",
    "functools.lru_cache(maxsize=2)(compute)": "self.x()",
    "property(functools.cache(compute))": "self.x",
    "staticmethod(functools.cache(compute))": "self.x(self)",
}


def hall(cache, value):
    return program(HALL.format(cache=cache, use=CACHES[cache], value=value))


@pytest.mark.parametrize("cache", CACHES)
@pytest.mark.parametrize(
    "value",
    ["seating.count(self)", "Report(self).count()", "self.total", "self.inner", "len(self.timers)"],
)
def test_a_value_that_reads_the_state_is_computed_again(cache, value):
    machine = hall(cache, value).Hall()

    assert [machine.sell() for _ in range(3)] == [1, 2, 3]


@pytest.mark.parametrize("cache", CACHES)
@pytest.mark.parametrize(
    ("value", "runs"),
    [("7", 1), ("self.total if False else 7", 1), ("self.now and 7", 3), ("self.random and 7", 3)],
)
async def test_only_a_value_that_reads_no_state_is_kept(tmp_path, cache, value, runs):
    module = hall(cache, value)

    async with node_of(module.Hall, tmp_path) as node:
        assert [await node.execute(module.Hall.sell) for _ in range(3)] == [7] * 3

    assert len(module.runs) == runs


def test_a_function_that_reads_the_state_later_is_not_kept():
    cache = "functools.cached_property(lambda self: functools.cache(lambda: self.total))"
    machine = program(HALL.format(cache=cache, use="self.x()", value="0")).Hall()

    assert [machine.sell() for _ in range(3)] == [1, 2, 3]


def test_a_cache_can_be_cleared_as_usual():
    for value in "7", "self.total":
        machine = hall("functools.cached_property(compute)", value).Hall()
        machine.sell()
        del machine.x
    module = hall("functools.cache(compute)", "7")
    machine = module.Hall()
    machine.sell()

    machine.x.cache_clear()

    assert (machine.sell(), len(module.runs), machine.x.cache_info().currsize) == (7, 2, 1)
