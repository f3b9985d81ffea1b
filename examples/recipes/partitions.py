"""A fixed number of partitions of one state machine. Copy this file into your project.

Only `create` makes partitions, and it numbers them from 0. So the count needs no storage: a count
of 4 is right if partition 3 exists and partition 4 does not. `transfers.py` shows the use.

That check comes before any node starts, so `auto_restore` cannot bring the last partition back;
use `dengine-sm restore`.
"""

import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, Generic, TypeVar

from dengine_sm import ConfigError, Connection, CustomConnection, Machine, connect

C = TypeVar("C", bound=Connection[Any] | CustomConnection)


class Partitions(Generic[C]):
    """One blocking connection for each partition; nothing opens before the first use.

    Args:
        connect: returns the connection to a location, and passes its second argument as `create=`.
            The class needs `needs_serve=True`, or a worker would serve every partition it calls.
        location: a directory or a URL, with `{}` in place of the partition's number.
        count: the number of partitions, which never changes.
    """

    def __init__(self, connect: Callable[[str, bool], C], location: str, count: int) -> None:
        if "{}" not in location or count < 1:
            raise ValueError("expected a location with {} for the number, and a count above 0")
        self._connect, self._count = connect, count
        # The last location is the one that must have no data.
        self._locations = [location.replace("{}", str(number)) for number in range(count + 1)]
        self._connections = [connect(where, False) for where in self._locations[:count]]
        self._is_checked = False
        self._share = range(0)

    def number_of(self, key: str) -> int:
        """Return the partition of a key. The stored data depends on this rule, so keep it."""
        return zlib.crc32(key.encode()) % self._count  # hash() differs between processes

    def __getitem__(self, key: str) -> C:
        """Return the connection to the partition of a key."""
        self._check_count()
        return self._connections[self.number_of(key)]

    def __iter__(self) -> Iterator[C]:
        """Yield the connections to all partitions, in the order of their numbers."""
        self._check_count()
        return iter(self._connections)

    def create(self) -> None:
        """Create all partitions. If this is interrupted, delete the new ones, and call it again."""
        # Adding only the missing partitions would accept a larger count, or hide a lost partition.
        if found := [number for number, where in enumerate(self._locations) if _exists(where)]:
            raise ConfigError(f"the partitions {found} exist already; nothing was created")
        for where in self._locations[: self._count]:
            with self._connect(where, True).serve():
                pass

    @contextmanager
    def serve(self, worker: int, workers: int) -> Iterator[None]:
        """Serve the partitions with `number % workers == worker`, and close all at the end."""
        if not 0 <= worker < workers <= self._count:
            raise ValueError(
                f"expected 0 <= worker < workers <= {self._count}, observed {worker} and {workers}"
            )
        self._check_count()
        self._share = range(worker, self._count, workers)
        served = [self._connections[number] for number in self._share]
        try:
            for connection in served:
                connection.serve()
            yield
        finally:
            self._share = range(0)
            # A task that calls a closed partition opens it again, so the tasks have to end first.
            # Each close may wait some seconds for its tasks or calls, so the closes wait together.
            with ThreadPoolExecutor(self._count) as pool:
                for connections in served, self._connections:
                    list(pool.map(lambda connection: connection.close(), connections))

    def describe(self) -> list[Any]:
        """Return nothing, so that a registry of `prometheus_client` does not scrape at once."""
        return []

    def collect(self) -> list[Any]:
        """Return the metrics of this worker's share, with the label `partition`."""
        collectors = {number: self._connections[number].collector() for number in self._share}
        with ThreadPoolExecutor(self._count) as pool:  # each partition that is down takes 2 s
            scrapes = pool.map(lambda collector: collector.collect(), collectors.values())
        merged: dict[str, Any] = {}
        for number, families in zip(collectors, scrapes, strict=True):
            for family in families:
                for sample in family.samples:
                    sample.labels["partition"] = str(number)
                if merged.setdefault(family.name, family) is not family:
                    merged[family.name].samples += family.samples
        return list(merged.values())

    def _check_count(self) -> None:
        if self._is_checked:
            return
        count = self._count
        if _exists(self._locations[count]):
            raise ConfigError(f"the count {count} is too small: partition {count} exists")
        if not _exists(self._locations[count - 1]):
            raise ConfigError(
                f"partition {count - 1} does not exist: the count {count} is too large, the "
                "location is wrong, or create() has not run"
            )
        self._is_checked = True


class PartitionProbe(Machine, strict=True, needs_serve=True):
    """A machine that every partition refuses, so that looking for data loads no state."""


def _exists(location: str) -> bool:
    """Tell whether a location has data, and create none. Raise if that is unknown."""
    try:
        with connect(PartitionProbe, location, readonly=True):
            return True
    except ConfigError as error:  # only the text tells another machine's data from no data
        if PartitionProbe.__name__ in str(error):
            return True
        if "does not exist" in str(error) or "holds no data" in str(error):
            return False
        raise
