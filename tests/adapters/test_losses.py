"""The rule by which a snapshot has lost an attribute, on objects without a node."""

# ruff: noqa: F401 - the statements in the tables use these names

import itertools
import json
import logging
import random
import sqlite3
import sys
import threading
import time
import tracemalloc
import weakref
from array import array
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from copy import deepcopy
from dataclasses import dataclass, field
from decimal import Decimal
from enum import StrEnum
from functools import cached_property
from types import SimpleNamespace
from uuid import UUID

import attrs
import pytest

from dengine_sm import LogId
from dengine_sm._adapters.simple import losses as losses_module
from dengine_sm._adapters.simple.losses import Watch

AT = LogId(1, 1)
SHARED = Counter()
SQL = sqlite3.connect(":memory:")


@dataclass
class Book:
    count: int = 0
    sold: set = field(default_factory=set)
    _cache: dict = field(default_factory=dict)

    @cached_property
    def title(self):
        return "seats"


@attrs.define
class Slotted:
    value: object = 0


@dataclass(frozen=True)
class Seat:
    row: str


class Colour(StrEnum):
    RED = "red"


class Ledger(dict):
    def __init__(self):
        self.next_id = 1


class Queue(list):
    taken = 0


class Ambiguous:
    """Like a NumPy array, it cannot say whether it equals a scalar."""

    def __eq__(self, other):
        raise ValueError("ambiguous")

    __hash__ = None


class Agreeable:
    """It claims to equal everything."""

    calls = []  # noqa: RUF012 - all instances share the list

    def __eq__(self, other):
        self.calls.append(type(other))
        return True

    def __hash__(self):
        return 0


class AgreeableText(Agreeable, str):
    pass


class AgreeablePair(Agreeable, tuple):
    pass


Balance = namedtuple("Balance", "free held")


class Machine:
    total = 0


def ring():
    first = Slotted()
    first.value = SimpleNamespace(back=first, count=0)
    return first


def losses(init, command, load="pass", save="pass", query="pass"):
    """Run statements as the methods of two instances; `load` sees the first one as `saved`."""

    def run(statements, machine):
        exec(statements, {**globals(), "self": machine, "saved": writer})

    writer, reader = Machine(), Machine()
    run(init, writer)
    writers_watch = Watch(writer)
    run(query, writer)
    writers_watch.origins.note(writer, by_commands=False)
    run(command, writer)
    writers_watch.origins.note(writer, by_commands=True)
    for _ in range(2):
        run(query, writer)
        writers_watch.before_save(writer)
        run(save, writer)
        writers_watch.after_save(writer, AT)

    run(init, reader)
    watch = Watch(reader)
    run(load, reader)
    return watch.losses(reader, writers_watch, AT)


@pytest.mark.parametrize(
    ("init", "command", "path"),
    [
        ("self.a = 0", "self.a = 1", "a"),
        ("self.a = -1", "self.a = -2", "a"),
        ("pass", "self.total += 1", "total"),
        ("pass", "self.a = []", "a"),
        ("self.a = None", "self.a = Book()", "a"),
        ("self.a = {}", "self.a[1] = None", "a"),
        ("self.a = {1, 2}", "self.a ^= {2, 3}", "a[...]"),
        ("self.a = dict.fromkeys(range(9999), 0)", "self.a[9998] = 1", "a[...]"),
        ("self.a = {Seat('a'): 0, Seat('b'): 0}", "self.a[Seat('b')] = 1", "a[...]"),
        ("self.a = [[0] * 3 for _ in range(3)]", "self.a[2][2] = 1", "a[...]"),
        ("self.a = deque([1], maxlen=1)", "self.a.append(2)", "a"),
        ("self.a = [None]", "self.a[0] = Ambiguous()", "a"),
        ("self.a = {'b': None}", "self.a['b'] = Ambiguous()", "a['b']"),
        ("self.a = Ledger()", "self.a.next_id += 1", "a.next_id"),
        ("self.a = Queue()", "self.a.taken += 1", "a.taken"),
        ("self.a = Book()", "self.a.sold.add(1)", "a.sold"),
        ("self.a = Book()", "self.a._cache[1] = 1", "a._cache"),
        ("self.a = Book()", "self.a.note = 1", "a.note"),
        ("self.a = Slotted(Slotted())", "self.a.value.value = 1", "a.value.value"),
        ("self.a = ring()", "self.a.value.count = 1", "a.value.count"),
        ("self.a = SimpleNamespace(owner=self, n=0)", "self.a.n = 1", "a.n"),
        ("self.a = bytearray(9)", "self.a[8] = 1", "a"),
        ("self.a = array('i', [0])", "self.a[0] = 1", "a"),
        ("self.a = random.Random(1)", "self.a.random()", "a"),
        ("self.a = itertools.count()", "next(self.a)", "a"),
    ],
)
def test_a_changed_value_that_load_leaves_alone_is_lost(init, command, path):
    expected = [f"self.{path} has changed, but loads as in the empty state"]

    assert losses(init, command) == expected
    assert losses(init, command, load=init) == expected
    assert losses(init, command, load="vars(self).update(deepcopy(vars(saved)))") == []
    assert losses(init, "pass") == []


@pytest.mark.parametrize(
    ("init", "command", "load", "path"),
    [
        ("self.a = Book()", "self.a = Book(1, {1})", "self.a = Book(1)", "a.sold"),
        ("self.a = {'n': 0, 'b': []}", "self.a = {'n': 1, 'b': [1]}", "self.a['n'] = 1", "a['b']"),
        ("pass", "self.total = 5", "self.total = 0", "total"),
        ("self.a = (0, 0)", "self.a = (0, 1)", "self.a = [0, 0]", "a"),
        ("self.a = Ledger()", "self.a[1] = self.a.next_id = 2", "self.a[1] = 2", "a.next_id"),
        ("self.a = Balance(0, 0)", "self.a = Balance(1, 1)", "self.a = Balance(1, 0)", "a.held"),
        ("self.a = {'n': 0, 'm': 0}", "self.a.update(n=1, m=1)", "self.a['n'] = 1", "a['m']"),
    ],
)
def test_a_lost_part_is_found_beside_loaded_ones(init, command, load, path):
    assert [text.split()[0] for text in losses(init, command, load)] == [f"self.{path}"]


@pytest.mark.parametrize(
    ("value", "loaded", "expected"),
    [
        ("{1: 0}", "{'1': 0}", "int has become str"),
        ("{'a': 0, None: 0}", "{'a': 0, 'null': 0}", "NoneType has become str"),
        ("{UUID(int=1)}", "{'1'}", "UUID has become str"),
        ("{('a', 1): 0}", "{('a', '1'): 0}", "int has become str"),
        ("[Slotted({b'a': 0})]", "[Slotted({'a': 0})]", "bytes has become str"),
        ("[{}] * 999 + [{1: 0}]", "json.loads(json.dumps(saved.a))", "int has become str"),
    ],
)
def test_keys_of_another_type_are_a_loss_even_without_a_command(value, loaded, expected):
    expected = [f"in self.a, a key of the type {expected}"]

    assert losses("self.a = None", f"self.a = {value}", f"self.a = {loaded}") == expected
    assert losses(f"self.a = {value}", "pass", f"self.a = {loaded}") == expected


THROUGH_JSON = "vars(self).update(json.loads(json.dumps(vars(saved))))"


@pytest.mark.parametrize(
    ("init", "command"),
    [
        ("self._a = {}", "self._a[7] = 500"),
        ("pass", "self._a = {7: 500}"),
        ("self._a = {'bank': 0}", "self._a[7] = 500"),
        ("self._a = dict.fromkeys(range(3), 0)", "pass"),
        ("self._a = {'rows': []}", "self._a['rows'].append({7: 500})"),
    ],
)
def test_the_keys_of_a_private_attribute_count_if_load_fills_it(init, command):
    expected = ["in self._a, a key of the type int has become str"]

    assert losses(init, command, THROUGH_JSON) == expected
    assert losses(init, command, "self._a = deepcopy(saved._a)") == []
    assert losses(init, command, load=init) == []
    assert losses(init, command) == []


@pytest.mark.parametrize("name", ["a", "_a"])
@pytest.mark.parametrize(
    ("init", "command", "load"),
    [
        ("A = defaultdict(int)", "A['n'] += 1", THROUGH_JSON),
        ("A = defaultdict(int)", "pass", THROUGH_JSON),
        ("A = defaultdict(int)", "A['n'] += 1", "A = defaultdict(None, n=1)"),
        ("A = {'names': {}, 'counts': defaultdict(int)}", "pass", THROUGH_JSON),
        ("A = []", "A.append(defaultdict(list))", THROUGH_JSON),
        ("A = Slotted(defaultdict(int))", "A.value['n'] += 1", "A = Slotted({'n': 1})"),
        ("A = defaultdict(lambda: defaultdict(int))", "A['b']['n'] += 1", "A['b'] = {'n': 1}"),
    ],
)
def test_a_defaultdict_must_not_load_as_a_plain_dict(name, init, command, load):
    init, command, load = (text.replace("A", f"self.{name}") for text in (init, command, load))

    assert losses(init, command, load) == [f"in self.{name}, a defaultdict has become a plain dict"]
    assert losses(init, command, "vars(self).update(deepcopy(vars(saved)))") == []


@pytest.mark.parametrize(
    ("init", "command", "load"),
    [
        ("self.a = Counter()", "self.a['mail'] = 0", "self.a = Counter()"),
        ("self.a = {}", "self.a = Counter(mail=0)", "pass"),
        ("self.a = Counter(mail=0)", "self.a = +self.a", "pass"),
        ("self.a = Counter(mail=0)", "self.a['sms'] = 0", "pass"),
        ("self.a = Counter(mail=1)", "self.a['sms'] = 0", "pass"),
        ("self.a = Slotted(Counter())", "self.a.value['mail'] = 0", "pass"),
        ("self.a = {'queued': Counter()}", "self.a['queued']['mail'] = 0", "pass"),
        ("self.a = Counter()", "self.a[None] = 0", "self.a['mail'] = 0"),
    ],
)
def test_the_zero_counts_of_a_counter_are_no_change(init, command, load):
    assert losses(init, command, load) == []


@pytest.mark.parametrize(
    ("init", "command", "load"),
    [
        ("self.a = Counter()", "self.a['mail'] = -1", "pass"),
        ("self.a = Counter()", "self.a['mail'] = 1", "self.a['mail'] = 0"),
        ("self.a = Counter(mail=1)", "self.a['mail'] = 0", "pass"),
        ("self.a = Counter(mail=0, sms=0)", "self.a.update(mail=1, sms=1)", "self.a['sms'] = 1"),
        ("self.a = defaultdict(int)", "self.a['mail'] = 0", "pass"),
    ],
)
def test_other_counts_can_be_lost(init, command, load):
    assert len(losses(init, command, load)) == 1


@pytest.mark.parametrize(
    ("init", "command"),
    [
        ("self.a = Agreeable()", "self.a.count = 1"),
        ("self.a = [None]", "self.a[0] = Agreeable()"),
        ("self.a = [None, None]", "self.a[1] = Agreeable()"),
        ("self.a = {'b': None}", "self.a['b'] = Agreeable()"),
        ("self.a = AgreeableText('a')", "self.a = AgreeableText('b')"),
        ("self.a = ['a']", "self.a[0] = AgreeableText('b')"),
        ("self.a = {AgreeableText('a'): 0}", "self.a = {AgreeableText('b'): 0}"),
        ("self.a = {AgreeablePair((1, 2))}", "self.a = {AgreeablePair((1, 3))}"),
    ],
)
def test_an_authors_eq_is_not_consulted(init, command):
    Agreeable.calls.clear()

    assert len(losses(init, command)) == 1
    assert losses(init, command, load=command) == []
    assert losses(init, init) == []
    assert Agreeable.calls == []


@pytest.mark.parametrize(
    ("init", "command", "load"),
    [
        ("self.a = time.perf_counter_ns()", "pass", "pass"),
        (
            "self.a = {'at': time.perf_counter_ns(), 'n': 0}",
            "self.a['n'] = 1",
            "self.a['n'] = 1",
        ),
        ("self.a = 1 if self is saved else 2", "self.a = 2", "self.a = 2"),
        ("self.a = float('nan')", "self.a = float('nan')", "pass"),
        ("self.a = []", "self.a.append((1, 2))", "self.a = [[1, 2]]"),
        ("self.a = (0, 0)", "self.a = [0, 0]", "pass"),
        ("self.a = set()", "self.a = []", "pass"),
        ("self.a = {}", "self.a[1] = 1", "self.a = defaultdict(int, {1: 1})"),
        ("self.a = defaultdict(int)", "self.a[1] += 1", "self.a = Counter({1: 1})"),
        ("self.a = []", "self.a += {}, defaultdict(int)", "self.a = [{}]"),
        ("self._a = {}", "self._a = defaultdict(int, {1: 1})", "self._a = {}"),
        ("self._a = {'none': 0}", "self._a = {1: 1}", "pass"),
        ("self._a = {}", "self._a.update({1: 1, 2: 2})", "self._a = {3: 3}"),
        ("self.a = {}", "self.a.update({1: None, 'b': 2})", "self.a = {'b': 2}"),
        ("self.a = [float('nan')] * 2", "self.a[0] = float('nan')", "pass"),
        ("self.a = Balance(0, 0)", "self.a = Balance(1, 1)", "self.a = [1, 1]"),
        ("self.a = Balance(0, 0)", "self.a = [0, 0]", "pass"),
        ("self.a = Ledger()", "self.a[1] = self.a._cache = 1", "self.a[1] = 1"),
        ("self.a = SQL.cursor()", "self.a.execute('SELECT 1')", "pass"),
        ("self.a = {}", "self.a[Colour.RED] = 1", "self.a = {'red': 1}"),
        ("self.a = OrderedDict(a=1, b=2)", "self.a.move_to_end('a')", "pass"),
        ("self.a = [0, 0]", "self.a[0] = 5", "self.a = [0, 5]"),
        ("self.a = Book()", "self.a.count = self.a._cache[1] = 1", "self.a.count = 1"),
        ("self.a = Book()", "self.a.title", "pass"),
        ("self.a = Book()", "self.a.count = 1", "self.a = {'count': 1}"),
        ("self._a = {}", "self._a[1] = 1", "pass"),
        ("pass", "self.total += 0", "pass"),
        ("self.a = SHARED", "self.a['commands'] += 1", "pass"),
        ("self.a = Slotted(SHARED)", "self.a.value['commands'] += 1", "pass"),
        ("self.a = threading.Lock()", "self.a = threading.Lock()", "pass"),
        ("self.a = logging.Logger('a')", "self.a.isEnabledFor(1)", "pass"),
        ("self.a = Slotted(self); self._n = 0", "self._n = 1", "pass"),
    ],
)
def test_any_other_difference_is_no_loss(init, command, load):
    assert losses(init, command, load) == []


def test_what_only_save_changes_or_what_it_resets_is_no_loss():
    init = "self.saves = 0; self.is_dirty = False"
    save = "self.saves += 1; self.is_dirty = False"

    assert losses(init, "self.is_dirty = True", save=save) == []


@pytest.mark.parametrize(
    ("init", "query", "command"),
    [
        ("self.a = 0", "self.a += 1", "self.a = 0"),
        ("pass", "self.total += 1", "self.total += 1"),
        ("pass", "self.a = [1]", "self.a.append(2)"),
        ("self.a = Counter()", "self.a['q'] += 1", "self.a['q'] += 1"),
        ("self.a = defaultdict(list)", "self.a['q']", "self.a['q'].append(1)"),
        ("self.a = defaultdict(Book)", "self.a['q']", "self.a['q'].sold.add(1)"),
        ("self.a = {}", "self.a.update(dict.fromkeys(range(3000), 0))", "self.a[7] = 1"),
        ("self.a = {}", "self.a['q'] = 1", "self.a.clear()"),
        ("self.a = Book()", "self.a.count += 1", "self.a._cache[1] = 1"),
        ("self.a = Ledger()", "self.a['q'] = 1", "self.a.next_id += 1"),
        ("self.a = Slotted(threading.Lock())", "self.a = Slotted(self)", "self.a.value = 1"),
    ],
)
def test_what_queries_change_is_lost_only_if_commands_change_it_too(init, query, command):
    assert losses(init, "self._n = 1", query=query) == []
    assert losses(init, command, query=query) != []


@pytest.mark.parametrize(
    ("query", "command"),
    [
        ("self.a.setdefault('q', [0] * 20_000)", "self.a['q'][7] = 1"),
        ("self.a.setdefault('q', bytearray(9))", "self.a['q'][7] = 1"),
        ("self.a.setdefault('q', ring())", "self.a['q'].value.count = 1"),
    ],
)
def test_a_value_without_a_fingerprint_counts_as_changed_by_commands(query, command):
    assert losses("self.a = {}", command, query=query) != []


def test_a_value_that_cannot_be_compared_fails_no_command():
    assert losses("self.a = 0", "self.a = Decimal('sNaN')", "self.a = saved.a") == []


def test_a_large_buffer_of_save_is_no_loss():
    assert losses("self.a = bytearray(999)", "pass", save="self.a[0] += 1") == []


def test_a_sample_in_another_order_is_no_change_of_keys(monkeypatch):
    monkeypatch.setattr(losses_module, "SAMPLE", 2)
    command = "self.a = [{1: 0}, {2: 0}, {'a': 0}, {'b': 0}]"

    assert losses("self.a = []", command, "self.a = deepcopy(saved.a[::-1])") == []


def test_a_save_reads_only_a_sample_of_a_grown_state(monkeypatch):
    class Counting(list):
        def __iter__(self):
            return (reads.append(1) or item for item in super().__iter__())

    monkeypatch.setattr(losses_module, "SAMPLE", 10)
    reads = []
    machine = SimpleNamespace(rows=Counting())
    watch = Watch(machine)
    machine.rows += [machine.rows] * 10_000

    watch.before_save(machine)
    watch.after_save(machine, AT)

    assert len(reads) == 10


@pytest.mark.parametrize(
    "make", ["[0] * 50_000", "[*range(50_000)]", "dict.fromkeys(range(50_000), 0.5)"]
)
def test_preallocated_scalars_are_compared_without_a_call_for_each(make):
    calls = []
    sys.setprofile(lambda *_: calls.append(1))
    try:
        found = losses(f"self.a = {make}", "self.a[49_999] = 1")
    finally:
        sys.setprofile(None)

    assert len(found) == 1
    assert len(calls) < 5000


@pytest.mark.parametrize(("step", "most_copies"), [(1, 1.5), (0, 0.5)])
def test_preallocated_scalars_get_at_most_a_shallow_copy(step, most_copies):
    machine = SimpleNamespace(a=[step * number for number in range(50_000)])
    tracemalloc.start()
    try:
        Watch(machine).before_save(machine)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < most_copies * sys.getsizeof(machine.a)


def test_a_long_chain_does_not_hide_a_loss():
    init = "self.a = Book()\nfor _ in range(3000): self.a.count = Slotted(self.a.count)"

    assert len(losses(init, "self.a.sold.add(1)")) == 1


def test_a_watch_keeps_no_object_of_the_machine_alive():
    machine = SimpleNamespace(open={Machine()}, rows=[Machine()])
    index = weakref.WeakSet([*machine.open, *machine.rows])
    watch = Watch(machine)
    watch.before_save(machine)
    watch.after_save(machine, AT)

    machine.open.clear()
    machine.rows.clear()

    assert [*index] == []
