"""Each refusal of ordinary code names an edit, and the program works after that edit."""

import pytest
from support.applications import program, replayed

from dengine_sm import CommandFailed

SHOP = """
import functools
from collections import Counter, defaultdict, deque
from typing import Any

@dataclasses.dataclass
class Row:
    counts: dict[str, int] = dataclasses.field(default_factory=dict)
    groups: dict[str, list[int]] | None = None
    queue: list[int] = dataclasses.field(default_factory=list)
    document: Any = None
    when: datetime | None = None

class Shop(Machine):
    rows: Table[int, Row] = table(indexes=["when"])
    {members}

    @command
    def go(self) -> str:
        {code}
"""


def result_of(members, code):
    machine = program(SHOP.format(members=members, code=code)).Shop()
    machine.go()
    return machine.go()


COUNT = "use a plain dict instead, and count with counts[key] = counts.get(key, 0) + 1"
GROUP = "use a plain dict instead, and reach an item with setdefault(key, default)"
QUEUE = "use a plain list instead, and change its left end with pop(0) and insert(0, item)"
CACHE = "In place of a cache, put @functools.cache on the method that computes its values"


def refusal_of(members, code="return ''"):
    with pytest.raises((TypeError, AttributeError, CommandFailed)) as refused:
        result_of(members, code)
    return str(refused.value)


@pytest.mark.parametrize(
    ("declarations", "advice", "edited", "code", "expected"),
    [
        (
            ["held: Counter[str]", "held: Counter", "held: dict[str, int] = Counter()"],
            COUNT,
            "held: dict[str, int]",
            "self.held['a'] = self.held.get('a', 0) + 1",
            "{'a': 2}",
        ),
        (
            ["held: defaultdict[str, list[int]]", "held: dict[str, list[int]] = defaultdict(list)"],
            GROUP,
            "held: dict[str, list[int]]",
            "self.held.setdefault('a', []).append(1)",
            "{'a': [1, 1]}",
        ),
        (
            ["held: deque[int]", "held: dict[str, deque[int]]", "held: list[int] = deque()"],
            QUEUE,
            "held: list[int]",
            "self.held += [1, 2]; self.held.insert(0, 10 * self.held.pop(0))",
            "[100, 2, 1, 2]",
        ),
    ],
)
def test_a_container_as_a_field(declarations, advice, edited, code, expected):
    for declaration in declarations:
        assert advice in refusal_of(declaration)

    assert result_of(edited, f"{code}; return repr(self.held)") == expected


@pytest.mark.parametrize(
    ("field", "value", "plain", "advice", "expected"),
    [
        ("counts", "Counter('aa')", "dict", COUNT, "{'a': 2}"),
        ("groups", "defaultdict(list, a=[1])", "dict", GROUP, "{'a': [1]}"),
        ("queue", "deque([1])", "list", QUEUE, "[1]"),
        ("document", "Counter('aa')", "dict", COUNT, "{'a': 2}"),
    ],
)
def test_a_container_as_a_value(field, value, plain, advice, expected):
    code = f"self.rows[1] = Row({field}={{}}); return repr(self.rows[1].{field})"

    assert f"convert it with {plain}(...), or {advice}" in refusal_of("", code.format(value))
    assert result_of("", code.format(f"{plain}({value})")) == expected


def test_a_deque_that_is_assigned_to_a_list_field():
    code = "self.held = {}; return repr(self.held)"

    assert "assign list(...)" in refusal_of("held: list[int]", code.format("deque([1])"))
    assert result_of("held: list[int]", code.format("list(deque([1]))")) == "[1]"


def test_a_container_that_no_conversion_would_help_gets_no_advice():
    assert "convert it" not in refusal_of("", "self.rows[1] = Row(when=Counter())")


@pytest.mark.parametrize(
    "code",
    [
        "self.rows[1] = Row(when={}); return 'done'",
        "self.rows.index('when').range({}).first(); return 'done'",
    ],
)
def test_a_naive_datetime(code):
    refusal = refusal_of("", code.format("datetime.now()"))

    for edit in "datetime(2030, 1, 31).replace(tzinfo=UTC)", "self.now", "datetime.now(UTC)":
        assert edit.removeprefix("datetime(2030, 1, 31)") in refusal
        assert result_of("", code.format(edit)) == "done"


@pytest.mark.parametrize("row", ["Row(when=datetime(2030, 1, 31))", "Row(counts=Counter())"])
def test_a_replayed_refusal_gets_no_advice(row):
    assert replayed(lambda: refusal_of("", f"self.rows[1] = {row}")).endswith(")")


def test_a_field_named_version():
    refusal = refusal_of("version: int = 0")

    assert "rename yours, as to own_version" in refusal
    code = "self.own_version += 1; return str(self.own_version)"
    assert result_of("own_version: int = 0", code) == "2"

    assert "class Shop(..., version=2)" in refusal
    assert program("class Shop(Machine, version=2): ...").Shop.version == 2


PRICES = """
import functools
computed = []

class Prices(Machine):
    rate: int = 2
    {cache}

    @command
    def set_rate(self, rate: int) -> None:
        self.rate = rate

    @query
    {decorator}
    def price(self, size: int) -> int:
        return self._area(size) * self._rate()

    {decorator}
    def _area(self, size):
        computed.append(size)
        return {area}

    {decorator}
    def _rate(self):
        return self.rate
"""


@pytest.mark.parametrize(
    "cache",
    [
        "_cache = {}",
        "_cache: dict[int, int]",
        "def __init__(self): super().__init__(); self._cache = {}",
    ],
)
def test_a_private_cache_is_told_to_use_functools(cache):
    source = PRICES.format(cache=cache, decorator="", area="self._cache.setdefault(size, size**2)")

    with pytest.raises((TypeError, AttributeError, CommandFailed), match=f"{CACHE}, below @query"):
        program(source).Prices().price(3)


def test_functools_caches_what_cannot_go_stale():
    module = program(PRICES.format(cache="", decorator="@functools.cache", area="size**2"))
    prices = module.Prices()

    before = prices.price(3)
    prices.set_rate(10)

    assert (before, prices.price(3), module.computed) == (18, 90, [3])
