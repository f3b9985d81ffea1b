"""The commands of a batch write each tree once, and behave as if each had written its own."""

from __future__ import annotations

import math
from collections import Counter

import pytest
from releases.processes import LAST_RELEASE, unpacked
from support import stocks
from support.applications import application_of, node_of, rows_of
from support.polling import until
from support.stocks import Item, Model, Stock, random_steps, replayed_checksum

from dengine_sm import CorruptionError, connect
from dengine_sm.application._containers.btree import Tree
from dengine_sm.application._containers.layout import field_key
from dengine_sm.application._containers.table import page_prefixes
from dengine_sm.application._model.scope import OwnRows
from dengine_sm.application._runtime import calls, executor
from dengine_sm.conformance._application.history import changes, record
from dengine_sm.storage._overlay import Overlay

pytestmark = pytest.mark.one_python


@pytest.fixture(autouse=True)
def whole_batches(monkeypatch):
    """Keep a slow host from ending a batch early."""
    for limit in ("_BATCH_S", "_LONGEST_BATCH_S"):
        monkeypatch.setattr(executor, limit, math.inf)


def puts(keys):
    return [Stock.put.to_bytes((key, Item(key % 7, key * 37 % 1009)), {}) for key in keys]


def run_steps(data, seed, count=400):
    """Run random steps with `execute_many`, and compare everything with the model."""
    steps, model = random_steps(seed, count), Model()
    expected = [model.step(*step) for step in steps]
    stocks.notified.clear()

    with connect(Stock, data) as stock, stock.serve():
        outcomes = stock.execute_many(Stock.step, steps, return_exceptions=True)
        stock.execute(Stock.step, "nothing", 0, 0, 0, False, False)  # due timers run before it
        until(lambda: stocks.notified >= model.notified)

        assert expected == [None if isinstance(one, Exception) else one for one in outcomes]
        assert model.trees() == stock.query(Stock.trees)
        assert model.notified == stocks.notified

    return model


async def test_a_batch_writes_each_page_once_also_with_a_unique_index_and_rollbacks(
    tmp_path, monkeypatch
):
    written, store = Counter(), Tree._store

    def count_and_store(tree, number, page):
        written[tree._prefix, number] += 1
        store(tree, number, page)

    async with node_of(Stock, tmp_path) as node:
        await node.propose_many(puts(range(1, 100)))
        batch = puts(range(100, 400))
        batch[::10] = [Stock.put_and_fail.to_bytes((key,), {}) for key in range(100, 400, 10)]

        monkeypatch.setattr(Tree, "_store", count_and_store)
        await node.propose_many(batch)
        keys = (await node.query(Stock.trees))[0]

    assert len({prefix for prefix, _ in written}) == 3
    assert {*written.values()} == {1}
    assert keys == [key for key in range(1, 400) if key < 100 or key % 10]


async def test_a_unique_value_is_taken_by_an_earlier_command_unless_that_has_failed(tmp_path):
    def put(key, code, fails=False):
        return Stock.step.to_bytes(("put", key, 0, code, False, fails), {})

    async with node_of(Stock, tmp_path) as node:
        batch = [put(1, 5), put(2, 6, fails=True), put(3, 5), put(4, 6), put(5, 7), put(6, 7)]
        results = await node.propose_many(batch)

        assert len({result.index for result in results}) == 1
        assert [result.succeeded for result in results] == [True, False, False, True, True, False]
        assert await node.query(Stock.trees) == [[1, 4, 5]] * 3 + [[]]


@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_results_equal_a_model_with_timers_tasks_and_rollbacks(tmp_path, seed):
    model = run_steps(tmp_path, seed)

    with connect(Stock, tmp_path) as restarted, restarted.serve():
        assert model.trees() == restarted.query(Stock.trees)


@pytest.mark.parametrize("damage", [None, b"\x82\xff"])
async def test_a_damaged_page_fails_the_whole_batch_and_blames_no_command(tmp_path, damage):
    async with node_of(Stock, tmp_path) as node:
        await node.propose_many(puts(range(1, 100)))
        rows = OwnRows(rows_of(node))
        _, by_group, _ = page_prefixes(Overlay(rows), field_key("items"))
        rows.write({by_group + (1).to_bytes(8, "big"): damage})

        state = application_of(node).state
        evaluation = state.new_evaluation()
        batch = [calls.parse(Stock, command) for command in puts(range(100, 120))]
        with pytest.raises(CorruptionError, match="page 1 of"):
            state.evaluate(evaluation, batch, (0, 0), rows=rows)

        # The same evaluation goes on after a repair, with no entry of the failed batch.
        effect, _ = state.evaluate(evaluation, [], (0, 0))
        assert not any(key.startswith(by_group) for key in effect.rows)


@pytest.mark.slow
def test_replicas_agree_whatever_their_chunks_and_their_release(tmp_path):
    run_steps(data := tmp_path / "data", seed=2)

    checksums = {replayed_checksum(data, tmp_path / str(size), size) for size in (1, 3, 1000)}
    old = unpacked(tmp_path, LAST_RELEASE).run(stocks.__file__, data, tmp_path / "old", 2)

    assert checksums == {old.stdout.strip()}, old.stderr


async def test_the_kit_checks_each_call_of_a_batch(tmp_path):
    async with node_of(Stock, tmp_path / "data") as node:
        await node.propose_many(puts(range(1, 60)))

    summary = record(Stock, tmp_path / "data", tmp_path / "history")

    assert summary.unchecked == {}
    assert [*changes(Stock, tmp_path / "history")] == []
