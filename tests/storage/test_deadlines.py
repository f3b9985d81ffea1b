"""Scans with the remembered fronts of deadlines find what the engine has."""

from itertools import islice
from random import Random

import pytest
from support.effort import EFFORT

from dengine_sm.storage import _deadlines
from dengine_sm.storage._deadlines import Deadlines, Fronts
from dengine_sm.storage._memory import MemoryEngine

INDEXES = Deadlines(b"\0e"), Deadlines(b"\0w")


def random_key(random, index):
    return index.key(random.randrange(12), random.choice([b"", b"\0", b"a"]))


@pytest.mark.parametrize("seed", range(4 * EFFORT))
def test_fronts_show_the_rows_of_their_point_in_time(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(_deadlines, "_PAGE", 2)
    monkeypatch.setattr(_deadlines, "_FRONT_ROWS", 5)
    random = Random(seed)
    engine = MemoryEngine(tmp_path)
    engine.write({b"\0f": b"between the indexes"})
    versions = [(engine.view(), Fronts(INDEXES))]

    for _ in range(400):
        keys = [random_key(random, random.choice(INDEXES)) for _ in range(random.randrange(6))]
        changes = {key: random.choice([b"", None, None]) for key in keys}
        engine.write(changes)
        versions = [*versions[-2:], (engine.view(), versions[-1][1].after(changes))]

        view, fronts = random.choice(versions)
        index = random.choice(INDEXES)
        start = random.choice([b"", index.key(0, b""), random_key(random, index)])
        stop = random.choice([index.stop] * 4 + [None, random_key(random, index)])
        count = random.choice([1, 3, None])
        expected = [*islice(view.scan(start, stop), count)]
        assert expected == [*islice(fronts.scan(view, start, stop), count)]


def test_a_front_has_a_limit(tmp_path):
    index = INDEXES[0]
    engine = MemoryEngine(tmp_path)
    fronts = Fronts(INDEXES)
    assert not any(fronts.scan(engine.view(), index.key(0, b""), index.stop))

    rows = {index.key(due, b""): b"" for due in range(2000)}
    engine.write(rows)
    fronts = fronts.after(rows)

    assert [*rows.items()] == [*fronts.scan(engine.view(), index.key(0, b""), index.stop)]
    assert len(fronts._fronts[index.stop].rows) == _deadlines._FRONT_ROWS
