"""Random chains of releases, edited as the guide teaches, give one state from the data of any."""

from dataclasses import dataclass, field
from itertools import count
from random import Random

import pytest
from support.effort import EFFORT
from support.migrations import deployed, rows_of, shop
from support.variants import usually

pytestmark = pytest.mark.slow

KEYS = range(3)
USUAL_SEEDS = 2, 5, 7, 8, 13, 15, 19, 20, 22, 23
"""Together, they have every kind of step, container and record that the first 25 seeds have."""


@dataclass(eq=False)
class Place:
    """A field of the records in `t`, such as `t.f1`, or a table with the same keys."""

    path: str
    values: list[int]
    default: int | None = None
    moved_by: "Step | None" = None

    @property
    def name(self):
        return self.path.rpartition(".")[2]

    @property
    def code(self):
        return f"self.t[k].{self.name}" if "." in self.path else f"self.{self.name}[k]"

    def today(self):
        """Return the place that has the values by now, and the factor of its units."""
        if self.moved_by is None:
            return self, 1
        place, factor = self.moved_by.target.today()
        return place, factor * self.moved_by.factor


@dataclass(eq=False)
class Step:
    """A migration, which fills its target, or adjusts it if that is also the place that it uses."""

    removed: Place
    target: Place
    factor: int = 1
    uses: Place | None = None

    def source(self, is_frozen):
        removed = self.removed
        is_record = "." in removed.path
        value = f"{f'old.{removed.name}' if is_record else 'old'} * {self.factor}"
        target, factor = self.target.today()
        fills = target.path

        def store(value):
            if is_frozen and "." in target.path:
                return f"self.t[k] = replace(self.t[k], {target.name}={value})"
            return f"{target.code} = {value}"

        if self.uses is self.target:
            fills = fills.partition(".")[0]
            body = store(f"{target.code} + {value} * {factor}")
        else:
            if self.uses:
                used, units = self.uses.today()
                value += f" + {used.code} // {units}"
            body = store(value)
            if self.target.moved_by:
                old = f"Old_{self.target.name}" if "." in self.target.path else "int"
                body = f"self.move_{self.target.name}(k, {old}({value}))"

        return f"""
        @migration({removed.path!r}, fills={fills!r})
        def move_{removed.name}(self, k: int, old: {f"Old_{removed.name}" if is_record else "int"}):
            {body}"""


@dataclass
class History:
    """The present code of an application, and the values that its places should have."""

    random: Random
    places: list[Place] = field(default_factory=list)
    steps: list[Step] = field(default_factory=list)

    def __post_init__(self):
        self.numbers = count()
        self.kind = self.random.choice(["Table[int, Row]", "dict[int, Row]", "list[Row]"])
        self.is_frozen = self.random.random() < 0.3
        for _ in range(4):
            self.add([self.random.randrange(1, 99) for _ in KEYS])
        self.originals = [*self.places]

    def add(self, values, default=None):
        is_record = default is not None or self.random.random() < 0.7
        self.places.append(Place(f"{'t.' * is_record}f{next(self.numbers)}", values, default))
        return self.places[-1]

    def edit(self, released):
        """Add a field with a default, or migrate one of the places that were released."""
        choice = self.random.random()
        if choice < 0.15:
            self.add([7 for _ in KEYS], 7)
            return

        removed = self.random.choice([one for one in self.places if one in released])
        self.places.remove(removed)
        users = [one for one in self.steps if one.uses and one.uses.today()[0] is removed]
        if choice < 0.6 and removed in self.originals and not users and len(self.places) > 1:
            used = self.random.choice(self.places)
            sums = [one + other for one, other in zip(removed.values, used.values, strict=True)]
            target = used if choice < 0.4 and used.default is None else self.add(sums)
            target.values = sums
            self.steps.append(Step(removed, target, uses=used))
        else:
            target = self.add(
                [10 * one for one in removed.values], removed.default and 10 * removed.default
            )
            removed.moved_by = Step(removed, target, 10)
            self.steps.insert(
                self.steps.index(users[0]) if users else len(self.steps), removed.moved_by
            )

    def release(self):
        """Return the program, and a command that stores the expected values in a new state."""
        inner = [one for one in self.places if "." in one.path]
        tables = [one for one in self.places if one not in inner]
        fields = [f"{one.name}: int" + f" = {one.default}" * bool(one.default) for one in inner]
        records = [
            "from dataclasses import replace",
            f"@dataclass(kw_only=True, frozen={self.is_frozen})",
            f"class Row: {'; '.join(fields) or 'pass'}",
            *(
                f"@dataclass\nclass Old_{one.removed.name}: {one.removed.name}: int"
                for one in self.steps
            ),
        ]
        body = "; ".join([f"t: {self.kind}", *(f"{one.name}: Table[int, int]" for one in tables)])
        body += "".join(one.source(self.is_frozen) for one in self.steps)

        rows = (
            f"[Row(**one) for one in {[{one.name: one.values[k] for one in inner} for k in KEYS]}]"
        )
        fill = [f"self.t = {rows if 'list' in self.kind else f'dict(enumerate({rows}))'}"]
        fill += [f"self.{one.name} = {dict(enumerate(one.values))}" for one in tables]
        return shop(body, "\n".join(records)), "\n".join(fill)


@pytest.mark.parametrize("seed", usually(range(25 * EFFORT), *USUAL_SEEDS))
def test_the_last_release_gives_the_same_state_from_the_data_of_any(seed):
    history = History(Random(seed))
    starts = [in_turn := rows_of(*history.release())]

    for _ in range(3):
        released = [*history.places]
        for _ in range(history.random.randint(1, 2)):
            history.edit(released)
        code, fill = history.release()
        state = f"[{', '.join(f'[{one.code} for k in {KEYS}]' for one in history.places)}]"

        for rows in starts:
            found = deployed(code, rows)
            assert (found.ask(state), found.warnings) == (
                [one.values for one in history.places],
                [],
            )

        in_turn = deployed(code, in_turn).rows
        starts += [in_turn, rows_of(code, fill)]
