"""A node warns if `save` and `load` change the kind of a container or a key."""

import json
import weakref
from collections import Counter, defaultdict, deque
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from uuid import UUID

import pytest

from dengine_sm import SimpleStateMachine, connect
from dengine_sm._simple.attributes import differences, outline_of


@dataclass
class Row:
    seats: object


def change(saved, loaded):
    outline = outline_of(SimpleNamespace(state=saved), Path("unused"))
    return differences(outline, SimpleNamespace(state=loaded)).get("state")


@pytest.mark.parametrize(
    ("saved", "loaded", "expected"),
    [
        ({"a": 0, None: 0}, {"a": 0, "null": 0}, "NoneType has become str"),
        ({UUID(int=1)}, {"1"}, "UUID has become str"),
        ({("a", 1): 0}, {("a", "1"): 0}, "tuple[str, int] has become tuple[str, str]"),
        ({"a": [Row({1: 0})]}, {"a": [Row({"1": 0})]}, "int has become str"),
        (defaultdict(int), {}, "defaultdict has become dict"),
        (Counter("a"), {"a": 1}, "Counter has become dict"),
        (deque(maxlen=3), deque(), "deque with a maxlen has become deque"),
        ({"a": {1}}, {"a": [1]}, "set has become list"),
        ([(1, 2)], [[1, 2]], "tuple has become list"),
        (Row(1), {"seats": 1}, "Row has become dict"),
    ],
)
def test_a_changed_kind_is_described(saved, loaded, expected):
    assert change(saved, loaded).endswith(expected)
    assert change(saved, deepcopy(saved)) is None


def test_another_order_and_keys_without_equality_are_no_change():
    saved = {object(): [], **{n: [] for n in range(20)}, **{str(n): {} for n in range(20)}}

    assert change(saved, dict(reversed(deepcopy(saved).items()))) is None


def test_few_items_are_read_even_of_a_cycle():
    reads = []

    class Counting(list):
        def __iter__(self):
            return (reads.append(1) or one for one in super().__iter__())

    state = Counting()
    state += [state] * 10_000

    assert change(state, state) is None
    assert 0 < len(reads) < 300


class Hall(SimpleStateMachine):
    def __init__(self):
        self.sold = {}

    def apply(self, command):
        self.sold[int(command)] = True

    def query(self, query):
        return b""

    def save(self, path):
        path.write_text(json.dumps(self.sold))

    def load(self, path):
        self.sold = json.loads(path.read_text())


@pytest.mark.slow
def test_a_node_names_the_attribute_and_both_kinds(tmp_path, caplog):
    with connect(Hall, tmp_path) as hall, hall.serve():
        hall.execute(b"7")

    assert (
        "'sold' differs after save and load (a key of the type int has become str)" in caplog.text
    )


def test_the_sample_keeps_no_object_of_the_machine_alive():
    machine = SimpleNamespace(open={Hall()}, gone=[weakref.proxy(Hall())])
    index = weakref.WeakSet(machine.open)

    outline = outline_of(machine, Path("unused"))
    machine.open.clear()

    assert ([*outline], [*index]) == (["open", "gone"], [])
