"""`BackupTargetTests`: a test class with all checks of a backup target."""

from __future__ import annotations

import asyncio
import os
import random
import signal
import threading
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Any, ClassVar

import pytest

from dengine_sm.backup import (
    MAX_DELETED_NAMES,
    MAX_OBJECT_BYTES,
    BackupTarget,
    ObjectExistsError,
    ObjectMissingError,
    SupportsBulkDelete,
    SupportsListFrom,
)
from dengine_sm.conformance._backup_target.life import check_life
from dengine_sm.conformance._backup_target.subject import Open, Retrying
from dengine_sm.conformance._harness.base_trial import BaseTrial, profile_and_seed, refuse_replacing
from dengine_sm.conformance._harness.fork_server import fork
from dengine_sm.node._backup.targets import optional
from dengine_sm.plugins import without_secrets
from dengine_sm.plugins._loader.backup_target import checked

_CLAUSES = {
    "test_objects_outlive_their_writer": "TARGET-1",
    "test_create_overwrites_nothing": "TARGET-2",
    "test_one_of_several_writers_wins": "TARGET-3",
    "test_list_returns_the_sorted_names_with_a_prefix": "TARGET-4",
    "test_a_backup_does_not_reach_its_neighbour": "TARGET-5",
    "test_delete_removes_one_object": "TARGET-6",
    "test_a_forked_child_can_use_it": "TARGET-7",
    "test_a_restored_node_equals_its_twin": "RESTORE",
}
_WRITERS = 3


def _expect(rule: str, expected: object, observed: object) -> None:
    __tracebackhide__ = True
    if expected != observed:
        pytest.fail(f"{rule}\n  expected  {expected!r:.200}\n  observed  {observed!r:.200}")


class _LifeTests:
    """The check RESTORE of `BackupTargetTests`, and the fixture that gives each test a trial."""

    _is_own_check = False
    """Whether the running test is the kit's, and not one that a subclass adds."""

    @pytest.fixture(autouse=True)
    def _trial(
        self, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
    ) -> BaseTrial:
        profile, seed = profile_and_seed(request)
        # The nodes' files are not put in `tmp_path`, because the target's own files may be there.
        trial = BaseTrial(profile, tmp_path_factory.mktemp("nodes"), seed)
        if clause := _CLAUSES.get(request.node.originalname):
            self._is_own_check = True
            url = request.config.getoption("--dengine-sm-backup-target", "")
            trial.report_to(request, clause, ["--backup", without_secrets(url, url)] if url else [])
        return trial

    def test_a_restored_node_equals_its_twin(
        self, open_backup_target: Open, _trial: BaseTrial, request: pytest.FixtureRequest
    ) -> None:
        """Run a real node with the target through a seeded history, and restore it.

        The history has snapshots, purges, kills and changes of writer. The check also lists many
        objects, and injects the faults of NODES into each call, except for cancellation. `create`
        also runs on a nearly full disk. It tests no power failure.

        Each call is also made during an outage, in which every file, socket and `sqlite3` operation
        fails, or all paths vanish, as on a disk that is unmounted. The call must raise, or give the
        true answer. An empty list, `ObjectMissingError`, and a `create` or `delete` that returns
        without effect all fail the check.

        So does a target that publishes a file without any sync, or that hides a single I/O error in
        a glob or `os.walk`. The kit sees only the syncs that Python code makes. If `create` shows
        neither a sync nor a request to a server, as on SQLite, its durability is reported as not
        tested.
        """
        hide = partial(
            without_secrets, url=request.config.getoption("--dengine-sm-backup-target", "") or ""
        )
        with _trial.judging("RESTORE"):
            asyncio.run(check_life(_trial, open_backup_target, hide))


class BackupTargetTests(_LifeTests):
    """Checks the promises of `BackupTarget`. A subclass overrides `open_backup_target`.

    The kit repeats a call that raises `TargetUnavailableError` for 30 s. It tests the optional
    methods too.
    """

    fork_timeout_s: ClassVar[int] = 30
    """The time after which a forked child counts as hanging."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        """Refuse a subclass that overrides a check, which would pass without having run."""
        super().__init_subclass__(**kwargs)
        refuse_replacing(cls, _CLAUSES)

    @pytest.fixture
    def open_backup_target(self) -> Open:
        """Return a function that opens the backup of a name, such as `shop`, in an empty store."""
        text = "override the fixture open_backup_target: it returns a function from name to target"
        pytest.fail(text, pytrace=False)

    @pytest.fixture
    def opened(self, open_backup_target: Open) -> Iterator[Open]:
        """Return a function like that of `open_backup_target`, whose targets close after the test.

        In the kit's own checks, the targets repeat a call that raises `TargetUnavailableError`.
        """

        def open_one(name: str) -> BackupTarget:
            target = open_backup_target(name)
            if self._is_own_check:
                target = Retrying(checked(type(target).__name__, target))
            return stack.enter_context(closing(target))

        with ExitStack() as stack:
            yield open_one

    def test_objects_outlive_their_writer(self, opened: Open) -> None:
        """Create an empty object and the largest one, and read them through other targets."""
        writer = opened("shop")
        reader = opened("shop")
        _expect("a new backup is empty", [], list(reader.list("")))
        objects = {"empty": b"", "a/b.c/largest": random.Random(0).randbytes(MAX_OBJECT_BYTES)}  # noqa: S311
        for name, data in objects.items():
            writer.create(name, data)
        writer.close()
        for name, data in objects.items():
            _expect(f"read({name!r}) returns what was created", data, reader.read(name))

    def test_create_overwrites_nothing(self, opened: Open) -> None:
        """Create an existing name again, through the same target and through a second target."""
        first = opened("shop")
        second = opened("shop")
        first.create("log/1", b"first")
        for target in first, second:
            with pytest.raises(ObjectExistsError):
                target.create("log/1", b"second")
        _expect("a refused create changes nothing", b"first", second.read("log/1"))

    def test_one_of_several_writers_wins(self, opened: Open) -> None:
        """Let several threads create one name at once."""
        shared = opened("shop")
        start = threading.Barrier(_WRITERS)

        def race(target: BackupTarget, name: str, number: int) -> bytes | None:
            start.wait()
            with suppress(ObjectExistsError):
                data = bytes([number]) * 100_000
                target.create(name, data)
                return data
            return None

        targets = [shared, shared, opened("shop")]
        with ThreadPoolExecutor(_WRITERS) as pool:
            for name in (f"log/{number}" for number in range(10)):
                won = list(
                    filter(None, pool.map(race, targets, [name] * _WRITERS, range(_WRITERS)))
                )
                _expect("one of several concurrent creates succeeds", 1, len(won))
                _expect("the object is the winner's", won[0], shared.read(name))

    def test_list_returns_the_sorted_names_with_a_prefix(self, opened: Open) -> None:
        """List names that share prefixes, and compare the result with a sorted list."""
        target = opened("shop")
        names = ["log/2", "log/10", "logs", "log-a", "log/1/x", "a"]
        for name in names:
            target.create(name, b"x")

        for prefix in "", "log", "log/", "log/1", "log/2", "log/3", "none/", "og":
            expected = sorted(name for name in names if name.startswith(prefix))
            _expect(f"list({prefix!r})", expected, list(target.list(prefix)))
            if (seeking := optional(target, SupportsListFrom)) is not None:
                for after in "", "log/1", "log/10", "m":
                    later = [name for name in expected if name > after]
                    observed = list(seeking.list_from(prefix, after))
                    _expect(f"list_from({prefix!r}, {after!r})", later, observed)

    def test_a_backup_does_not_reach_its_neighbour(self, opened: Open) -> None:
        """Use two backups in one store, where the name of one is a prefix of the other's."""
        target = opened("shop")
        neighbour = opened("shop2")
        neighbour.create("a", b"theirs")
        _expect("shop lists nothing of shop2", [], list(target.list("")))
        for name in "a", "2a", "2/a":
            target.create(name, b"ours")
            target.delete(name)
        _expect("shop deletes nothing of shop2", b"theirs", neighbour.read("a"))

    def test_delete_removes_one_object(self, opened: Open) -> None:
        """Delete an object whose name is a prefix of another's."""
        target = opened("shop")
        for name in "log/1", "log/10":
            target.create(name, b"x")

        for name in "log/1", "log/1", "never/there":
            target.delete(name)
            with pytest.raises(ObjectMissingError):
                target.read(name)

        _expect("only the deleted object is gone", ["log/10"], list(target.list("")))
        target.create("log/1", b"again")
        if (bulk := optional(target, SupportsBulkDelete)) is not None:
            target.create("last", b"x")
            unused = [f"never/{number}" for number in range(MAX_DELETED_NAMES - 2)]
            bulk.delete_many(["log/1", *unused, "last"])
            _expect("delete_many deletes just its objects", ["log/10"], list(target.list("")))

    def test_a_forked_child_can_use_it(self, opened: Open) -> None:
        """Use one target before a fork, in the child, and in the parent afterwards."""
        target = opened("shop")
        target.create("before", b"x")
        child = fork()
        if not child:
            try:
                signal.signal(signal.SIGALRM, signal.SIG_DFL)
                signal.alarm(self.fork_timeout_s)
                for name, child_target in ("inherited", target), ("new", opened("shop")):
                    child_target.create(name, child_target.read("before"))
                    child_target.close()
                os._exit(0)
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(1)

        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        _expect(f"the child exits with 0 ({-signal.SIGALRM} means that it hung)", 0, code)
        _expect("the parent goes on", ["before", "inherited", "new"], list(target.list("")))
