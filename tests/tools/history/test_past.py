"""The retained history: the past read-only, a restore to a point in time, and retention."""

from __future__ import annotations

import asyncio
import json
import os
import time
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import attrs
import pytest
from support.applications import Inventory, config_of, program
from support.cli import cli
from support.directory_contents import files_in
from support.polling import until
from support.site import site
from tools.history.status import status

from dengine_sm import ConfigError, ManualClock, NodeBuilder, connect
from dengine_sm._base.text.points_in_time import Moment, moment
from dengine_sm.config import HistorySection, ServerSection
from dengine_sm.kv import Put, encode_command

SITE = site()
DAY_S = 86_400


@pytest.mark.parametrize(
    "text",
    [
        *("2030-01-31 14:05 +01:00", "2030-01-31T13:05:00Z", "'2030-01-31  13:05 utc'"),
        *("2030-01-31 14:05 Europe/Berlin", "2030-01-31 8:05 America/New_York"),
        "2030-01-31T14:05+01:00[Europe/Berlin]",
        datetime(2030, 1, 31, 14, 5, tzinfo=ZoneInfo("Europe/Berlin")),
        datetime(2030, 1, 31, 13, 5, tzinfo=UTC).astimezone().strftime("%Y-%m-%d %H:%M"),
    ],
)
def test_a_time_is_read_as_people_type_it_and_shown_so_that_it_can_be_typed(text):
    expected = Moment(time_ms=int(datetime(2030, 1, 31, 13, 5, tzinfo=UTC).timestamp() * 1000))

    assert moment(text) == moment(str(moment(text))) == expected


@pytest.mark.parametrize("text", ["90m ago", "1h30m ago", "1 hour 30 minutes ago", "1.5H AGO"])
def test_a_time_ago(text):
    before_ms = time.time_ns() // 10**6

    assert before_ms <= moment(text).time_ms + 90 * 60_000 <= time.time_ns() // 10**6


@pytest.mark.parametrize(
    "given",
    [
        *("", "10m", "-5m ago", "9" * 50 + "d ago", "2030-13-01", "0001-01-01 00:00 +05:00", "٣"),
        *("2030-10-27 02:30 Europe/Berlin", "2030-03-31 02:30 Europe/Berlin", "12:00 Mars/Base"),
        *("2030-01-31 14.05", "2030-01-31 -0500", "2030-01-31+01:00", "14:05 PM"),
        *(-1, True, 1.5, timedelta(1), 1 << 70, "9" * 30),
    ],
)
def test_what_is_no_moment_is_refused(given):
    with pytest.raises(ValueError, match=r"expected|twice or never|may mean"):
        moment(given)


@pytest.mark.slow
def test_a_script_puts_lost_rows_back_from_the_past(tmp_path):
    with connect(SITE, tmp_path).serve() as live:
        live.execute(SITE.do, "self.users[1] = User('ada')")
        position, then = status(tmp_path)["commit_index"], datetime.now(UTC)
        until(lambda: datetime.now(UTC) > then + timedelta(milliseconds=2))
        live.execute(SITE.do, "self.users.clear()")
        for at in (position, str(position), then, then.isoformat()):
            with connect(SITE, tmp_path, readonly=True, at=at) as past:
                assert past.query(SITE.show, "self.users[1].name") == "'ada'"
                live.execute(SITE.do, "self.users[2] = User('')")
                assert (
                    past.query(
                        SITE.show, f"[*self.users], self.now <= datetime.fromisoformat('{then}')"
                    )
                    == "([1], True)"
                )


@pytest.mark.slow
def test_a_moment_outside_the_history_is_refused_with_its_range(tmp_path):
    data = tmp_path / "data"
    with connect(SITE, data).serve() as live:
        for _ in range(3):
            live.execute(SITE.do, "pass")
            cli("snapshot", "--target", data)
        since = status(data)["history"]
    reach = f"reaches from log index {since['position']} ({since['since']}) to log index"

    for at in (1, 10**6, "1d ago", "2999-01-01"):
        refusal = cli("restore", data, "--until", at, "--target", tmp_path / "new", code=3)
        assert reach in refusal.output
        assert not (tmp_path / "new").exists()
        with pytest.raises(ConfigError, match="outside the retained history"):
            connect(SITE, data, readonly=True, at=at).query(SITE.show, "0")


@pytest.mark.parametrize(
    "options",
    [{"at": 1}, {"readonly": True, "at": "soon"}, {"history": "30d"}],
)
def test_a_setting_that_cannot_apply_is_refused(tmp_path, options):
    with pytest.raises(ConfigError, match=r"^(at|history): "):
        connect(SITE, tmp_path, **options)


@pytest.mark.slow
def test_a_restore_names_what_would_run_again_and_changes_nothing(tmp_path):
    data, new = tmp_path / "data", tmp_path / "new"
    with connect(Inventory, config_of(data, storage="sqlite")).serve() as shop:
        shop.execute(Inventory.add, "chair", 5)
        shop.execute(Inventory.reserve, "order", "chair", 2, timedelta(hours=1))
        position = status(data)["commit_index"]
        shop.execute(Inventory.release, "order")
    before = files_in(data)

    said = cli("restore", data, "--until", position, "--target", new).output

    assert "1 x timer release" in said
    assert files_in(data) == before
    cli("verify", "--target", new)
    cli("restore", data, "--target", new, code=4)
    cli("restore", data, "--target", data / "inside", code=3)
    with pytest.raises(ConfigError, match="machine Inventory"):
        connect(SITE, new).serve()
    with connect(Inventory, new).serve() as shop:
        assert shop.execute(Inventory.add, "chair") == 4
        assert status(new)["backend"].endswith("sqlite")

    other = "restore", data, "--until", position, "--target", tmp_path / "other", "--cancel-timer"
    assert "no timer '9'" in cli(*other, 9, code=3).output
    assert "no task or timer would run again" in cli(*other, 1).output
    assert "timers cancel" in cli("history", "--target", tmp_path / "other").output
    with connect(Inventory, tmp_path / "other").serve() as shop:
        assert shop.execute(Inventory.add, "chair") == 4


@pytest.mark.slow
def test_a_backup_has_no_time_and_so_no_past(tmp_path):
    with connect(SITE, tmp_path / "data").serve() as live:
        live.execute(SITE.do, "pass")
        cli("backup", tmp_path / "backup.tar", "--target", tmp_path / "data")

    with pytest.raises(ConfigError, match="outside the retained history"):
        connect(SITE, tmp_path / "backup.tar", readonly=True, at="1d ago").query(SITE.show, "0")


@pytest.mark.slow
def test_a_restore_names_the_tasks_that_were_pending(tmp_path):
    app = program("""
        from dengine_sm import after_commit, task

        @task
        def mail() -> None: ...

        class App(Machine):
            @command
            def order(self) -> None:
                after_commit(mail)
    """).App
    with connect(app, tmp_path / "data").serve() as live:
        live.execute(app.order)
    last = json.loads(
        cli("restore", tmp_path / "data", "--target", tmp_path / "all", "--json").stdout
    )

    pending = [
        json.loads(
            cli(
                "restore",
                tmp_path / "data",
                "--until",
                at,
                "--target",
                tmp_path / str(at),
                "--json",
            ).stdout
        )["tasks"]
        for at in range(last["last_applied"] + 1)
    ]

    assert {
        task["name"].rpartition(":")[2].rpartition(".")[2] for found in pending for task in found
    } == {"mail"}


@pytest.mark.slow
async def test_keys_and_values_are_restored_to_a_time_also_with_a_higher_revision(tmp_path):
    clock, data = ManualClock(1_700_000_000_000), tmp_path / "data"
    async with NodeBuilder(config_of(data)).clock(clock).build() as node:
        for value in (b"old", b"x" * (1 << 20), b"new"):
            await node.propose(encode_command(Put(b"key", value)))
            clock.advance(60)

    for name, amount, revision in (("exact", 0, 3), ("bumped", 100, 103)):
        more = "--bump-revision", amount
        until = "2023-11-14 22:15 UTC"
        await asyncio.to_thread(
            cli, "restore", data, "--until", until, "--target", tmp_path / name, *more
        )
        async with NodeBuilder(config_of(tmp_path / name)).build() as node:
            assert len(await node.read(b"key")) == 1 << 20
            assert (await node.revisions())[0] == revision


@pytest.mark.slow
def test_retention_by_age_and_size_holds_for_every_process_of_a_directory(tmp_path):
    def snapshot(connection):
        connection.execute(SITE.do, "self.users.add(User('x' * 50_000))")
        cli("snapshot", "--target", tmp_path)
        return sorted((tmp_path / "snapshots").iterdir())

    with connect(SITE, tmp_path, history=HistorySection(max_age_s=DAY_S)).serve() as live:
        for _ in range(4):
            snapshot(live)
    config = attrs.evolve(config_of(tmp_path), server=ServerSection(enabled=False))
    with connect(SITE, config).serve() as script:
        paths = snapshot(script)
        assert (len(paths), status(tmp_path)["history"]["position"]) == (5, 0)
        for path in paths[:2]:
            os.utime(path, (0, time.time() - 2 * DAY_S))
        assert snapshot(script)[:4] == paths[1:]
        assert status(tmp_path)["history"]["position"] == int(paths[1].name[21:])

        with connect(SITE, tmp_path, history=HistorySection(max_bytes=1_230_000)).serve() as other:
            assert len(snapshot(other)) == 3


def test_a_node_that_writes_little_takes_snapshots_so_that_old_history_goes(tmp_path):
    with connect(SITE, tmp_path, history=HistorySection(max_age_s=DAY_S)).serve() as live:
        live.execute(SITE.do, "pass")
        os.utime(tmp_path / "snapshots", (0, time.time() - DAY_S))

        until(lambda: status(tmp_path)["snapshot"])
