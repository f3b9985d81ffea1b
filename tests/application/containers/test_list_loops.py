"""A loop that changes its list gives Python's result, or is refused after a removal."""

import pytest
from support.applications import replayed

from dengine_sm import CommandFailed, Machine, command


class Lists(Machine):
    numbers: list[int]
    boxes: list[int | list[int]]  # Its items may be mutable, so they are tracked.

    @command
    def fill(self) -> None:
        self.numbers = [1, 2, 3, 4]
        self.boxes = [1, 2, 3, 4]

    @command
    def run(self, name: str, code: str) -> list[int]:
        return run(getattr(self, name), code)

    @command
    def keep_odd(self) -> list[int]:
        seen = []
        for number in self.numbers:
            seen.append(number)
            self.numbers = [other for other in self.numbers if other % 2]
        return seen


def run(items, code):
    """Run some code, and return the items that it has seen, followed by those that are left."""
    seen = []
    exec(code, {"items": items, "seen": seen})
    return [*seen, *items]


def filled():
    lists = Lists()
    lists.fill()
    return lists


LOOP = "for item in items:\n  seen.append(item)\n  "


@pytest.mark.parametrize("name", ["numbers", "boxes"])
@pytest.mark.parametrize(
    "code",
    [
        "for at, item in enumerate(items):\n  if at < 3: items[at + 1] += item",
        "for at, item in zip(range(1, 4), items): items[at] += item",
        LOOP + "if item > 1: items.append(item // 2)",
        LOOP + "if item == 2: items.insert(2, 9)",
        LOOP + "if item == 1: items[2:] = [7, 8, 9]",
        LOOP + "if len(seen) == 1: items.sort(reverse=True)",
        LOOP + "if item == 2: items.remove(item); break",
        LOOP + "if item == 4: items.remove(item)",
        "for item in list(items): items.remove(item)",
        "for item in reversed(items):\n  if item % 2: items.remove(item)",
        "for item in reversed(items): seen.append(item); items.clear()",
        "items.pop()\n" + LOOP,
        "while items:\n  for item in items: seen.append(item); items.remove(item); break",
    ],
)
def test_a_loop_gives_the_result_of_python(name, code):
    expected = run([1, 2, 3, 4], code)

    assert filled().run(name, code) == expected
    assert run(getattr(filled(), name), code) == expected


@pytest.mark.parametrize("name", ["numbers", "boxes"])
@pytest.mark.parametrize(
    "code",
    [
        LOOP + "if item == 1: items.remove(item)",
        LOOP + "if item == 3: items.remove(item)",
        LOOP + "if item == 1: items.remove(item); items.append(5)",
        LOOP + "if item == 4: items.remove(item); items.append(5)",
        LOOP + "items.pop()",
        LOOP + "items.clear()",
        LOOP + "del items[::2]",
        LOOP + "items[:] = items[1:]",
        LOOP + "items *= 0",
        LOOP + "for other in items: items.remove(other); break",
        "for at, item in enumerate(items): del items[at]",
    ],
)
def test_a_loop_that_goes_on_after_a_removal_is_refused(name, code):
    lists = filled()
    advice = rf"Loop over a copy, as in list\(self.{name}\)"

    with pytest.raises(CommandFailed, match=advice):
        lists.run(name, code)
    assert getattr(lists, name) == [1, 2, 3, 4]

    with pytest.raises(TypeError, match=advice):
        run(getattr(lists, name), code)


def test_a_loop_keeps_the_old_list_after_an_assignment():
    lists = filled()

    assert (lists.keep_odd(), lists.numbers) == ([1, 2, 3, 4], [1, 3])


@pytest.mark.parametrize(
    ("name", "code", "expected"),
    [
        ("numbers", LOOP + "items.remove(item)", [1, 2, 3, 4]),
        ("numbers", LOOP + "if item == 1: items.append(5)", [1, 2, 3, 4, 1, 2, 3, 4, 5]),
        ("numbers", "items[0] = 1\n" + LOOP + "items.remove(item)", [1, 3, 2, 4]),
        ("boxes", LOOP + "items.remove(item)", [1, 3, 2, 4]),
    ],
)
def test_a_replay_gives_the_earlier_result(name, code, expected):
    lists = filled()

    assert replayed(lambda: lists.run(name, code)) == expected
