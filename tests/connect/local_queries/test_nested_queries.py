"""The query of a signal handler ends, wherever it has interrupted another query."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from support.urls import url as url

from dengine_sm import ClientError, Machine, command, connect, migration, query

hooks = []


class Shop(Machine):
    orders: dict[int, int]

    @command
    def order(self) -> int:
        self.orders[len(self.orders)] = 1
        return len(self.orders)

    @query
    def total(self) -> int:
        if hooks:
            hooks.pop()()
        return sum(self.orders.values())


@pytest.fixture
def opened(tmp_path, url):
    """Return a function that opens the primary worker and a reader, which may be the same."""

    def opened(role, is_shared):
        where = url if is_shared else tmp_path / "data"
        reader = primary = stack.enter_context(connect(Shop, where).serve())
        primary.execute(Shop.order)
        if role == "standby":
            reader = stack.enter_context(connect(Shop, where).serve())
        elif role == "readonly":
            reader = stack.enter_context(connect(Shop, where, readonly=True))
        assert reader.query(Shop.total) == 1
        return primary, reader

    with ExitStack() as stack:
        yield opened


@pytest.mark.slow
@pytest.mark.parametrize(
    ("role", "is_shared", "after"),
    [
        ("primary", False, "view"),
        ("standby", False, "read"),
        ("readonly", False, "read"),
        ("standby", True, "read"),
        ("standby", True, "_ask"),
    ],
)
def test_a_query_is_answered_at_each_point_of_another(opened, role, is_shared, after):
    def profile(frame, event, argument):
        # Python runs signal handlers at these events. A query at an earlier point would catch up
        # with the log, and leave nothing of that to interrupt.
        is_new = event in ("call", "c_return") and (frame.f_code, frame.f_lineno) not in points
        if is_new and (points or frame.f_code.co_name == after):
            points.add((frame.f_code, frame.f_lineno))
            answers.add(reader.query(Shop.total))

    primary, reader = opened(role, is_shared)
    points, answers = set(), set()
    primary.execute(Shop.order)
    sys.setprofile(profile)
    try:
        answers.add(reader.query(Shop.total))
    finally:
        sys.setprofile(None)

    assert answers == {2} and len(points) > 50
    assert primary.execute(Shop.order) == reader.query(Shop.total) == 3


@pytest.mark.parametrize("role", ["standby", "readonly"])
def test_a_nested_query_outlasts_a_lock_that_stays_held(opened, role):
    def handler():
        other.submit(lock.acquire).result()
        try:
            outcomes.append(reader.query(Shop.total))
        except ClientError as error:
            outcomes.append(error.code)
        finally:
            other.submit(lock.release).result()
        outcomes.append(threading.get_ident() in local.running)

    _, reader = opened(role, False)
    local, outcomes = reader._local(), []
    lock, local._timeout_s = local.state.store._lock, 0.01
    hooks.append(handler)
    with ThreadPoolExecutor(1) as other:
        assert reader.query(Shop.total) == 1

    assert outcomes == [1 if role == "standby" else "DEADLINE_EXCEEDED", True]


def test_a_query_within_the_dry_run_of_another_leaves_no_stale_preview(opened, tmp_path):
    class Shop(Machine):
        sold: dict[int, int]

        @migration("orders", fills="sold")
        def move(self, key: int, old: int) -> None:
            if hooks:
                hooks.pop()()
            self.sold[key] = old

        @query
        def total(self) -> int:
            return sum(self.sold.values())

    def handler():
        with ThreadPoolExecutor(1) as other:
            other.submit(primary.execute, globals()["Shop"].order).result()
        answers.append(reader.query(Shop.total))

    (primary, _), answers = opened("primary", False), []
    with connect(Shop, tmp_path / "data", readonly=True) as reader:
        hooks.append(handler)
        answers += reader.query(Shop.total), reader.query(Shop.total)

    assert answers == [2, 1, 2]
