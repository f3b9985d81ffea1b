"""A test class with all checks of a store."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, ClassVar

import attrs
import pytest

from dengine_sm.conformance._harness.base_trial import profile_and_seed, refuse_replacing
from dengine_sm.conformance._log_store import (
    blobs,
    isolation,
    membership,
    network,
    nodes,
    records,
    size,
    waiting,
)
from dengine_sm.conformance._log_store.subject import RoutedFactory, StoreSubject, shown_options
from dengine_sm.conformance._log_store.trial import StoreTrial
from dengine_sm.log.store import LogStore

CHECKS: Mapping[str, Callable[[StoreTrial], Awaitable[None]]] = {
    "STORE-1": records.order,
    "STORE-2": records.idempotence,
    "STORE-3": records.durability,
    "STORE-4": records.tail,
    "STORE-5": records.places,
    "STORE-6": records.trimming,
    "STORE-7": blobs.snapshots,
    "STORE-8": membership.identity,
    "STORE-9": membership.members,
    "STORE-10": waiting.waiting,
    "STORE-11": isolation.neighbours,
    "STORE-12": network.faults,
    "SIZE": size.size,
    "NODES": nodes.nodes,
}


class LogStoreTests:
    """Checks every promise of a `LogStore`. A subclass overrides `create_store`.

    class TestMyStore(LogStoreTests):
        @pytest.fixture
        def create_store(self, tmp_path):
            return lambda name: MyStore(tmp_path / name)

    Each check uses several connections. It ends at its first finding, and prints the last calls
    before it. `standard` makes about 10 times as many calls as `quick`, and `deep` 100 times.

    The store may be slow, and may lose answers: the kit repeats a call that raises
    `StoreUnavailableError`, as a node does. Each call, and each chunk of a blob, has 30 s with its
    retries. If lost answers keep a long blob from ever getting through, that part is not tested.
    Large snapshots would fail too, so repeat a failed chunk in the store.
    """

    can_fork: ClassVar[bool] = True
    """Set it to False if the stores of `create_store` share a connection that a fork would break.

    NODES then runs all nodes in the test's process, and tests no kills.
    """

    @pytest.fixture
    def create_store(self) -> Callable[[str], LogStore]:
        """Return a function that constructs a store for the log of a name, without opening it.

        A name has 18 or 19 lower-case letters and digits. Stores of one name share a log, which
        does not exist at first. Keep all logs on the same servers. The kit deletes no log.
        """
        pytest.fail(
            "override the fixture create_store: it returns a function that takes the name of a "
            "log and returns a store",
            pytrace=False,
        )

    @pytest.fixture
    def restart_servers(self) -> Callable[[], object] | None:
        """Return a function that kills all servers and starts them again, for STORE-3; optional.

        It is called during appends, in the event loop, and may be `async def`.
        """
        return None

    @pytest.fixture
    def create_routed_store(self) -> RoutedFactory | None:
        """Return a function like that of `create_store`, with a second argument; optional.

        That argument, `route(host, port)`, returns the port on 127.0.0.1 of a proxy to a server.
        The store must connect only to such ports, so turn off any discovery of servers. STORE-12 is
        skipped without this fixture. For example:

            return lambda name, route: MyStore("127.0.0.1", route(server.host, server.port), name)
        """
        return None

    @pytest.fixture
    def store_subject(
        self,
        create_store: Callable[[str], LogStore],
        restart_servers: Callable[[], object] | None,
    ) -> StoreSubject:
        """Return the store under test."""
        return StoreSubject(create_store, restart_servers, can_fork=self.can_fork)

    @pytest.mark.parametrize("clause", CHECKS, ids=lambda clause: clause.lower().replace("-", "_"))
    def test_clause(
        self,
        clause: str,
        store_subject: StoreSubject,
        request: pytest.FixtureRequest,
        tmp_path: Path,
    ) -> None:
        """Run the check of a clause."""
        profile, seed = profile_and_seed(request)
        if routed := request.getfixturevalue("create_routed_store"):
            store_subject = attrs.evolve(store_subject, create_routed=routed)

        trial = StoreTrial(store_subject, profile, tmp_path / "nodes", seed)
        plugin = []
        if name := request.config.getoption("--dengine-sm-commit-log"):
            options = shown_options(request.config.getoption("--dengine-sm-commit-log-option"))
            plugin = ["--log", name, *(f"--option={key}={value}" for key, value in options.items())]

        trial.report_to(request, clause, plugin)
        trial.properties.append(("scratch_logs", trial.names))
        with trial.judging(clause):
            trial.run(CHECKS[clause])

    def __init_subclass__(cls, **kwargs: Any) -> None:
        """Refuse a subclass that overrides the checks, which would pass without having run."""
        super().__init_subclass__(**kwargs)
        refuse_replacing(cls, ["test_clause"])
