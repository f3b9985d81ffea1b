"""The life of nodes on stores and targets: each step finds a mistake that only a fault shows."""

from __future__ import annotations

import asyncio
import json
import os
import re
import socket
import sqlite3
from contextlib import suppress
from functools import partial

import pytest
from conformance.command_lines import run, run_here
from conformance.plugins.stores import Unsynced, template_of
from support.cli import cli

from dengine_sm.backup import ObjectExistsError, ObjectMissingError, TargetUnavailableError
from dengine_sm.conformance import BackupTargetTests
from dengine_sm.conformance._backup_target.life import TargetLife
from dengine_sm.conformance._backup_target.subject import Retrying
from dengine_sm.conformance._harness.base_trial import BaseTrial
from dengine_sm.conformance._harness.history import Step
from dengine_sm.conformance._hosts.life import Life, run_life
from dengine_sm.conformance._log_store.nodes import StoreLife, nodes
from dengine_sm.conformance._log_store.subject import StoreSubject
from dengine_sm.conformance._log_store.trial import StoreTrial
from dengine_sm.log.contract import PurgedError
from dengine_sm.log.store import Record, StoreUnavailableError

PLUGIN = template_of("backup", "sqlar")
exec(compile(PLUGIN, "sqlar.py", "exec"), _module := {"__name__": __name__})
SqliteTarget = _module["SqliteTarget"]
REPEAT = pytest.mark.exhaustive


class Files:
    """A sound target in one folder."""

    def __init__(self, url):
        self.name = url.partition("://")[2]
        os.makedirs(self.name, exist_ok=True)

    def path(self, name):
        return f"{self.name}/{name.replace('/', '+')}"

    def temporary(self):
        return self.path(f".{os.urandom(8).hex()}")

    sync, publish = os.fsync, os.link

    def write(self, file, data):
        while data:
            data = data[file.write(data) :]

    def create(self, name, data):
        with open(new := self.temporary(), "wb", buffering=0) as file:
            self.write(file, data)
            self.sync(file)
        try:
            self.publish(new, self.path(name))
        except FileExistsError:
            raise ObjectExistsError(name) from None
        finally:
            with suppress(FileNotFoundError):
                os.unlink(new)

    def read(self, name):
        with suppress(FileNotFoundError), open(self.path(name), "rb") as file:
            return file.read()
        raise ObjectMissingError(name)

    def list(self, prefix):
        names = (one.replace("+", "/") for one in os.listdir(self.name) if one[0] != ".")
        return sorted(one for one in names if one.startswith(prefix))

    def delete(self, name):
        with suppress(FileNotFoundError):
            os.unlink(self.path(name))

    def close(self):
        pass


class NeverSyncs(Files):
    sync = id


class IgnoresAShortWrite(Files):
    def write(self, file, data):
        file.write(data)


class ChecksThenRenames(Files):
    def publish(self, new, path):
        if os.path.exists(path):
            raise FileExistsError
        os.rename(new, path)


class HasOneTemporaryFile(Files):
    def temporary(self):
        return self.path(f".{os.getpid()}")


class ListsOnePage(Files):
    def list(self, prefix):
        return super().list(prefix)[:1000]


class Walks(Files):
    def list(self, prefix):
        return super().list(prefix) if any(os.walk(self.name)) else []


class CachesReads(Files):
    def read(self, name):
        return vars(self).get(name) or vars(self).setdefault(name, super().read(name))


class CutsLongNames(Files):
    def path(self, name):
        return super().path(name[:32])


class ReservesThenFills(SqliteTarget):
    def create(self, name, data):
        super().create(name, b"")
        self._run("UPDATE objects SET data = ? WHERE name = ?", data, name)


class HidesAFailedWrite(SqliteTarget):
    def create(self, name, data):
        with suppress(TargetUnavailableError):
            super().create(name, data)


class IsEmptyInAnOutage(SqliteTarget):
    def list(self, prefix):
        with suppress(TargetUnavailableError):
            return super().list(prefix)
        return []


class GivesUpQuietly(Files):
    """It repeats a request, so a single error does not show."""

    def tried(self, call, *arguments):
        for _ in range(3):
            with suppress(OSError):
                return call(*arguments)
        return None


class ListsNothingAfterRetries(Files):
    def list(self, prefix):
        for _ in range(3):
            try:
                os.listdir(self.name)
            except OSError:
                continue
            return super().list(prefix)
        return []


class CreatesNothingAfterRetries(GivesUpQuietly):
    def create(self, name, data):
        self.tried(super().create, name, data)


class DeletesNothingAfterRetries(GivesUpQuietly):
    def delete(self, name):
        self.tried(super().delete, name)


class AsksWhetherAFileExists(Files):
    def read(self, name):
        if not os.path.exists(self.path(name)):
            raise ObjectMissingError(name)
        return super().read(name)


class TakesARefusalForMissing(Files):
    def read(self, name):
        with suppress(ConnectionRefusedError), socket.socket() as server:
            server.bind(("127.0.0.1", 0))
            server.listen()
            socket.create_connection(server.getsockname()).close()
            return super().read(name)
        raise ObjectMissingError(name)


class IsEmptyWithoutItsDisk(Files):
    def list(self, prefix):
        with suppress(FileNotFoundError):
            return super().list(prefix)
        return []


class IsEmptyInANativeDriver(Files):
    def list(self, prefix):
        with suppress(OSError):
            names = partial(os.listdir, self.name)()  # no profiler sees this call
            names = (one.replace("+", "/") for one in names if one[0] != ".")
            return sorted(one for one in names if one.startswith(prefix))
        return []


class AppendsWithoutATransaction(Unsynced):
    async def append(self, *arguments):
        return await self.run(self.insert, *arguments)


class AppendsInANativeDriver(Unsynced):
    async def append(self, *arguments):
        # The steps of an `await` would race with those of the thread.
        return self.thread.submit(self.insert, *arguments).result()

    def rows(self, sql, *arguments):
        return partial(self.db.execute, sql)(arguments).fetchall()  # no profiler sees this call


class DeniesAStoredRecord(Unsynced):
    async def append(self, *arguments):
        try:
            position = await super().append(*arguments)
            await self.sql("PRAGMA wal_checkpoint")
        except StoreUnavailableError as exc:
            raise StoreUnavailableError(str(exc), is_in_doubt=False) from exc
        return position


class DeniesARecordAfterATimeout(Unsynced):
    async def append(self, *arguments):
        try:
            return await asyncio.wait_for(super().append(*arguments), 1)
        except TimeoutError as exc:
            raise StoreUnavailableError("no answer", is_in_doubt=False) from exc


class ReadsPastATrim(Unsynced):
    async def read(self, after):
        if after.position < (await self.run(self.bounds, after))[0]:
            raise PurgedError("trimmed")
        await asyncio.sleep(0.005)
        rows = await self.sql("SELECT * FROM records WHERE position > ?", after.position)
        return [Record(*row) for row in rows]


class HasNoManifestInAnOutage(Unsynced):
    async def read_manifest(self):
        with suppress(StoreUnavailableError):
            return await super().read_manifest()
        return b"", 0


class CutsTheManifest(Unsynced):
    async def swap_manifest(self, data, version):
        await super().swap_manifest(data[:4096], version)


class StaysBusyAfterACancel(Unsynced):
    is_busy = False

    async def describe(self):
        if self.is_busy:
            raise sqlite3.InterfaceError("another operation is in progress")
        self.is_busy = True
        await self.sql("SELECT 1")
        await asyncio.sleep(0)
        self.is_busy = False
        return {}


class LetsAResetThrough(Unsynced):
    async def tail(self, after):
        ours, theirs = socket.socketpair()
        with ours, theirs:
            ours.send(b"tail")
        return await super().tail(after)


def findings_of(plugin, directory, *steps):
    if issubclass(plugin, Unsynced):
        # The other profiles sample a native driver's steps.
        profile = "deep" if plugin is AppendsInANativeDriver else "quick"
        trial = StoreTrial(StoreSubject(lambda name: plugin(directory / name)), profile, directory)
        new = partial(StoreLife, trial, True)
    else:
        trial = BaseTrial("quick", directory)
        new = partial(TargetLife, trial, lambda name: plugin(f"x://{directory}/{name}"), str)
    asyncio.run(run_life(trial, new, [*map(Step, steps)]))
    return [*trial.findings.values()]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plugin", "step", "found"),
    [
        (NeverSyncs, "disturb create kill", "the file of a new object"),
        (IgnoresAShortWrite, "disturb create fill", "10000 bytes"),
        (ChecksThenRenames, "disturb create pause", "a name that is taken"),
        (HasOneTemporaryFile, "disturb create_beside overlap", "FileNotFoundError"),
        (ListsOnePage, "age", "1099 sorted names"),
        (Walks, "disturb list fail", "what list returns"),
        (CachesReads, "mix", "what read returns"),
        (CutsLongNames, "take_over", "is out of reach|the state of a node"),
        (HidesAFailedWrite, "disturb create fail", "a name that is taken"),
        (IsEmptyInAnOutage, "disturb list fail", "what list returns"),
        (ListsNothingAfterRetries, "outage", r"list\(\) hides an outage"),
        pytest.param(CreatesNothingAfterRetries, "outage", r"create\(\) hides", marks=REPEAT),
        pytest.param(DeletesNothingAfterRetries, "outage", r"delete\(\) hides", marks=REPEAT),
        (AsksWhetherAFileExists, "outage", r"read\(\) hides an outage"),
        (TakesARefusalForMissing, "outage", r"read\(\) hides an outage"),
        (IsEmptyWithoutItsDisk, "outage", r"list\(\) hides an outage.*ENOENT"),
        (IsEmptyInANativeDriver, "outage", r"list\(\) hides an outage"),
        (AppendsWithoutATransaction, "disturb append kill", "IntegrityError"),
        (AppendsInANativeDriver, "disturb append kill", "IntegrityError"),
        (DeniesAStoredRecord, "disturb append fail", "the records that were acknowledged"),
        (DeniesARecordAfterATimeout, "disturb append stall", "the records that were acknowledged"),
        (ReadsPastATrim, "disturb read pause", "what read returns beside a trim"),
        (HasNoManifestInAnOutage, "disturb read_manifest fail", "the manifest and its version"),
        (CutsTheManifest, "disturb swap_manifest kill", "4096 bytes"),
        (StaysBusyAfterACancel, "disturb describe cancel", "another operation is in progress"),
        (LetsAResetThrough, "disturb tail fail", "ConnectionResetError"),
    ],
)
def test_a_step_finds_a_harmful_plugin(plugin, step, found, tmp_path, monkeypatch):
    monkeypatch.setattr(Life, "least_pause_s", 60)  # none of them holds a lock in a pause

    (finding,) = findings_of(plugin, tmp_path, step)

    assert re.search(found, str(finding))


@pytest.mark.slow
def test_a_target_that_raises_in_an_outage_passes(tmp_path):
    assert findings_of(SqliteTarget, tmp_path, "outage") == []


@pytest.mark.slow
def test_a_missing_sync_is_found_without_strace(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))

    (finding,) = findings_of(NeverSyncs, tmp_path, "disturb create fill")

    assert finding.expected == "an fsync"


@pytest.mark.slow
@pytest.mark.parametrize(("plugin", "is_sync_seen"), [(Files, True), (SqliteTarget, False)])
def test_a_sync_that_the_kit_cannot_see_is_not_tested(plugin, is_sync_seen, tmp_path):
    trial = BaseTrial("quick", tmp_path)
    new = partial(TargetLife, trial, lambda name: plugin(f"x://{tmp_path}/{name}"), str)

    asyncio.run(run_life(trial, new, [Step("disturb create fill")]))

    left_out = [part["what"] for name, part in trial.properties if name == "not_tested"]
    assert not trial.findings
    assert left_out == ([] if is_sync_seen else ["that create syncs, because the kit sees no sync"])


@pytest.mark.slow
def test_a_failure_shows_only_the_step_that_it_needs(tmp_path):
    (finding,) = findings_of(ReservesThenFills, tmp_path, "purge", "disturb create kill", "age")

    assert finding.observed.startswith("0 bytes")
    assert "purges" not in str(finding.history)
    assert finding.history[-1].endswith("(sqlite3.connect); its process is killed")


@pytest.mark.slow
def test_a_store_that_lives_in_one_process_passes_without_kills(tmp_path):
    subject = StoreSubject(lambda name: Unsynced(tmp_path / f"{name}-{os.getpid()}"))
    trial = StoreTrial(subject, "quick", tmp_path)

    assert trial.run(nodes) == []
    assert [part["what"] for _, part in trial.properties] == ["kills and rival processes"]


def test_a_target_may_lose_every_other_answer(tmp_path):
    class Lossy(SqliteTarget):
        loses = False

        def _run(self, *arguments):
            self.loses = not self.loses
            rows = super()._run(*arguments)
            if self.loses:
                raise TargetUnavailableError("the answer was lost")
            return rows

    tests = BackupTargetTests()

    tests.test_create_overwrites_nothing(lambda _: Retrying(Lossy(f"x://{tmp_path}/one")))
    tests.test_delete_removes_one_object(lambda _: Retrying(Lossy(f"x://{tmp_path}/other")))


def install(directory, more):
    (info := directory / "sqlar-1.0.dist-info").mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: sqlar\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text("[dengine_sm]\nsqlar = sqlar\n")
    (directory / "sqlar.py").write_text(PLUGIN + more)


def test_a_new_target_is_the_one_that_is_tested_here(tmp_path):
    cli("new", "sqlar", "--backup", "--directory", tmp_path)

    assert (
        (tmp_path / "dengine_sm_sqlar.py")
        .read_text()
        .endswith(PLUGIN.replace("SqliteTarget", "SqlarTarget"))
    )


@pytest.mark.slow
def test_check_finds_a_password_in_the_name_of_a_target(tmp_path):
    install(tmp_path, "")

    finished = run_here("dengine-sm check --backup sqlar://ann:s3cret@host/shop --json", tmp_path)

    assert finished.exit_code == 3
    assert json.loads(finished.stdout)["findings"] == ["name: shows the password of the URL"]
    assert "s3cret" not in finished.stdout + finished.stderr


@pytest.mark.slow
def test_backends_lists_a_target_whose_hook_fails(tmp_path):
    install(tmp_path, "del SqliteTarget")

    finished = run_here("dengine-sm backends --json", tmp_path)

    assert (finished.exit_code, finished.stdout.count("NameError")) == (3, 1)


@pytest.mark.slow
def test_a_failed_target_is_reported_without_secrets(tmp_path):
    install(tmp_path, "SqliteTarget.delete = lambda self, name: {}[self.name]")
    options = "--json out.json --report out.html --report out.xml -- -k 'delete or twin'"

    finished = run(
        f"dengine-sm conformance --backup 'sqlar://{{scratch}}?token=s3cret' {options}", tmp_path
    )

    assert "failed  TARGET-6 RESTORE" in finished.stdout
    for text in finished.stdout, *(one.read_text() for one in tmp_path.glob("out.*")):
        assert "KeyError" in text
        assert "s3cret" not in text


@pytest.mark.parametrize(
    ("path", "message"), [("shop", "expected {scratch}"), ("{scratch}/../shop", "with objects")]
)
def test_the_command_refuses_a_backup_in_use(tmp_path, path, message):
    Files(f"x://{tmp_path}/shop").create("one", b"")

    result = cli("conformance", "--backup", f"{tmp_path}/{path}", code=3)

    assert os.listdir(tmp_path / "shop") == ["one"]
    assert message in result.output
