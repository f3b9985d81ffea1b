"""A new index is built while others write, and holds before the code that declares it runs."""

from __future__ import annotations

import asyncio
import random

import pytest
from application.deploy.changed_rows import contents
from support.applications import application_of, node_of, rows_of
from support.effort import EFFORT
from support.index_builds import FILL, UNIQUE
from support.index_builds import gate as gate
from support.polling import until_async
from support.shared_nodes import Cluster
from support.site import site, small_site

from dengine_sm import DeployPending, UniqueViolation
from dengine_sm.application import SchemaError
from dengine_sm.application._containers.btree import Tree
from dengine_sm.application._containers.layout import CHECKS
from dengine_sm.application._deploy import coordinator
from dengine_sm.application._model.schema_change import Target
from dengine_sm.application._runtime.dry_run import Rehearsal

DROP = ("(Machine)", "(Machine, dropped=['queue'])"), ("queue: list[User]", "")


def outcome(rehearsal, rows):
    try:
        return contents(rehearsal.changes(rows, Target(1)))
    except SchemaError as exc:
        return exc.problems


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(EFFORT))
async def test_a_build_that_follows_the_writes_equals_a_new_one(tmp_path, seed):
    rng, fields = random.Random(seed), "nick: str | None = None\n    tags: tuple[int, ...] = ()"
    fields += "\n    words: list[str] = dataclasses.field(default_factory=list)"
    old = small_site(User=fields)
    new = small_site(
        ("table()", "table(indexes=['words'], unique=['name', ('age', 'nick')])"), User=fields
    )

    def put(key, names):
        name, nick = f"name {rng.choice(names)}", rng.choice([None, None, f"nick {key}"])
        words = rng.sample("abcdefg", rng.randrange(3))
        return f"self.users[{key}] = User({name!r}, {key % 3}, nick={nick!r}, words={words})"

    async with node_of(old, tmp_path) as node:
        await node.execute(old.do, "\n".join(put(key, [key]) for key in range(300)))
        state, kinds = application_of(node).state, set()
        rehearsal = Rehearsal(new, state.limits)
        for step in range(30):
            state.rehearsal = rehearsal
            found = outcome(rehearsal, state.rows)
            assert found == outcome(Rehearsal(new, state.limits), state.rows)
            kinds.add(type(found))
            keys = rng.sample(range(400), 25)
            lines = [put(key, [key]) for key in keys[:15]]
            lines += [f"self.users.pop({key}, None)" for key in keys[15:]]
            lines += [put(key, [1000, -key] if step % 2 else [-key]) for key in range(500, 504)]
            await node.execute(old.do, "\n".join(lines))

    assert kinds == {dict, tuple}


@pytest.mark.slow
async def test_a_write_makes_no_tree_be_built_again_and_a_deleted_row_leaves_no_trace(
    tmp_path, monkeypatch
):
    old, new = small_site(), small_site(UNIQUE)
    async with node_of(old, tmp_path) as node:
        fill = "for n in range(2000): self.users[n] = User(f'{n:04} ' + ('kept', 'secret')[n % 2])"
        await node.execute(old.do, fill)
        state = application_of(node).state
        state.rehearsal = rehearsal = Rehearsal(new, state.limits)
        rehearsal.changes(state.rows, Target(1))
        monkeypatch.delattr(Tree, "load")

        await node.execute(old.do, "for n in range(1, 2000, 2): del self.users[n]")
        rows = b"".join(filter(None, rehearsal.changes(state.rows, Target(1)).values()))

    assert b"kept" in rows
    assert b"secret" not in rows


@pytest.mark.slow
async def test_a_cluster_commits_during_the_check_and_shows_its_progress(tmp_path, gate):
    old, new = small_site(), small_site(UNIQUE)
    async with Cluster(tmp_path) as cluster:
        service = await cluster.start(old)
        await service.execute(old.do, FILL)

        async def progress():
            return (await service.describe_machine()).get("deploy_progress")

        starting = asyncio.create_task(cluster.start(new))
        [shown] = await until_async(progress)
        await service.execute(old.do, "self.users[3].name = 'ann'")
        gate.is_open.set()
        node = await starting

        assert shown == {"field": "users", "checked": 10, "rows": 50, "node": shown["node"]}
        with pytest.raises(UniqueViolation):
            await service.execute(old.do, "self.users[99] = User('ann')")
        assert len(gate.checked) == 51
        assert CHECKS not in rows_of(node)


@pytest.mark.slow
async def test_only_a_new_value_waits_for_the_check_of_a_deploy_that_has_waited(
    tmp_path, gate, monkeypatch
):
    monkeypatch.setattr(coordinator, "_SHORT_CHECK_S", 0.01)
    old, new = site(), site(UNIQUE, *DROP)
    async with Cluster(tmp_path) as cluster:
        service = await cluster.start(old)
        await service.execute(old.do, FILL)
        gate.is_open.set()
        node = await cluster.start(new)
        await node.execute(new.do, "self.users[1].age = 5")
        await service.execute(old.do, "self.users[50] = User('eve')")

        gate.is_open.clear(), gate.is_reached.clear()
        await service.stop()
        await until_async(gate.is_reached.is_set)
        await node.execute(new.do, "self.users[2].age = 5")
        duplicate = asyncio.create_task(node.execute(new.do, "self.users[99] = User('eve')"))
        await until_async(lambda: node._core.committer.evaluator._deployer._checking is None)
        gate.is_open.set()

        with pytest.raises(UniqueViolation):
            await duplicate


@pytest.mark.slow
async def test_a_command_writes_no_value_of_a_unique_index_that_waits(tmp_path):
    old, new = site(), site(UNIQUE, *DROP)
    async with Cluster(tmp_path) as cluster:
        service = await cluster.start(old)
        await service.execute(old.do, FILL)
        node = await cluster.start(new)

        await node.execute(new.do, "self.users[1].age = 5; del self.users[2]")
        for code in ("self.users[99] = User('user 1')", "self.users[3].name = 'user 1'"):
            with pytest.raises(DeployPending, match="unique index 'name'"):
                await node.execute(new.do, code)
