"""One run of a check on a log store, with its scratch logs and the connections to them."""

from __future__ import annotations

import asyncio
import itertools
import math
import secrets
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from functools import partial
from pathlib import Path
from typing import Any, NoReturn, TypeVar

from dengine_sm._base.codec import decode, encode
from dengine_sm._base.reporting.source_lines import raised_at
from dengine_sm.conformance._harness.base_trial import BaseTrial
from dengine_sm.conformance._harness.findings import Finding, describe_error, expect, require, shown
from dengine_sm.conformance._harness.watchdog import Watchdog
from dengine_sm.conformance._log_store.subject import StoreSubject
from dengine_sm.errors import ConfigError, DataLossError, DEngineError
from dengine_sm.log._retry import PAUSE_S
from dengine_sm.log.contract import PurgedError
from dengine_sm.log.store import Identity, LogStore, Place, Record, StoreUnavailableError
from dengine_sm.plugins._loader.structure import check_store
from dengine_sm.storage._model import MismatchError

T = TypeVar("T")
Paced = Callable[[AsyncIterator[bytes]], AsyncIterator[bytes]]

_HISTORY = 12


def place_of(record: Record) -> Place:
    """Return the `Place` of a record, from which a reader continues after that record."""
    return Place(record.position, record.tag)


async def together(calls: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Run calls concurrently, and return their results. The first error cancels the others."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(call) for call in calls]
    # `ExceptionGroup` would miss a `StartError`, which is no subclass of `Exception`.
    except BaseExceptionGroup as errors:
        first = errors.exceptions[0]
        raise first from first.__cause__
    return [task.result() for task in tasks]


async def chunks_of(chunks: Sequence[bytes]) -> AsyncIterator[bytes]:
    """Yield the chunks of a blob, and let other tasks run between them."""
    for chunk in chunks:
        yield chunk
        await asyncio.sleep(0)


class StoreTrial(BaseTrial):
    """One run of a check on a log store; `BaseTrial` describes the arguments."""

    timeout_s = 30.0
    """The time limit for one call with its retries, one chunk of a blob, or one wait."""
    busy_share = 0.6
    """The share of a CPU core above which a waiting read counts as a busy loop."""
    recovery_s = 10.0
    """The time in which a node must work again after a network fault."""

    def __init__(self, subject: StoreSubject, profile: str, root: Path, seed: Any = 0) -> None:
        super().__init__(profile, root, seed)
        self.subject = subject
        self.scale = self.effort(1, 10, 100)
        self.refusal_s = 1.0 * self.scale
        """How long the kit waits for a store to refuse to open a log that does not exist. A store
        may first wait for its servers, so the error need not come at once.
        """
        self.cut_s: float = self.effort(5, 20, 60)
        """How long a network fault lasts."""
        self.names: list[str] = []
        """The names of the scratch logs that may have been made."""
        self.history: deque[str] = deque(maxlen=_HISTORY)
        self.cleanup = AsyncExitStack()
        self._numbers = itertools.count(1)

    def run(self, check: Callable[[StoreTrial], Awaitable[None]]) -> list[Finding]:
        """Run a check, and return the findings. They contain no secrets."""
        try:
            asyncio.run(self._run(check))
        except Exception as exc:
            is_mismatch = isinstance(exc, MismatchError)
            hide = self.subject.redacted
            fields = exc.args if is_mismatch else ("a call", "no error", describe_error(exc))
            # Hide secrets first: `shown` could cut one in half.
            what, expected, observed = (
                shown(hide(field if isinstance(field, str) else repr(field))) for field in fields
            )
            self.keep([Finding(what, expected, observed, [*map(hide, self.history)])])
        return [*self.findings.values()]

    def _with_history(self, hang: Finding) -> Finding:
        hide = self.subject.redacted
        return Finding(hang.what, hang.expected, hide(hang.observed), [*map(hide, self.history)])

    async def _run(self, check: Callable[[StoreTrial], Awaitable[None]]) -> None:
        try:
            await check(self)
        except BaseException:
            with suppress(Exception):  # an error of the cleanup must not hide the check's error
                await self.cleanup.aclose()
            raise
        await self.cleanup.aclose()

    async def until(self, what: str, call: Callable[[], Awaitable[T]]) -> T:
        """Repeat a call until its result is truthy, and return that; fail after `timeout_s`."""
        deadline_s = time.monotonic() + self.timeout_s
        while not (result := await call()):
            require(
                what, time.monotonic() < deadline_s, f"it within {self.timeout_s:g} s", "nothing"
            )
            await asyncio.sleep(0.005)
        return result

    def new_name(self, name: str = "") -> str:
        """Record `name`, or else a random name, in `self.names` as a scratch log, and return it."""
        self.names.append(name or random_name())
        return self.names[-1]

    def connection(self, name: str) -> StoreClient:
        """Return an unopened connection to the log `name`, which is closed after the check."""
        store = self.subject.create(name)
        check_store(store)
        client = StoreClient(self, store, name, f"store{next(self._numbers)}")
        self.cleanup.push_async_callback(client.close)
        return client

    async def new_log(self, count: int, name: str = "") -> list[StoreClient]:
        """Create a scratch log by opening `count` connections at once, and return the connections.

        The check ends if the log shows signs of earlier use.
        """
        name = name or self.new_name()
        connections = [self.connection(name) for _ in range(count)]
        await together(connection.open() for connection in connections)
        if sign := await connections[0].sign_of_use():
            self.refuse(f"{connections[0].store.name} is not new: it has {sign}")
        return connections

    def refuse(self, why: str) -> NoReturn:
        """Fail the check because a log that should be new may hold someone's data.

        The kit calls this before it has written anything to that log.
        """
        observed = f"{why}; the kit wrote nothing to it"
        raise MismatchError("a scratch log", "a new log for each scratch name", observed)

    def key(self) -> int:
        """Return a new key for `append`."""
        return self.rng.randrange(2, 2**63 - 1)


class StoreClient:
    """A connection to a store, which retries calls while it is unavailable, as `SharedLog` does."""

    def __init__(self, trial: StoreTrial, store: LogStore, name: str, label: str) -> None:
        self.store = store
        self.name = name
        self.label = label
        self._trial = trial
        self.attempts = math.inf
        """The number of failed attempts after which a call gives up, and raises
        `StoreUnavailableError`.
        """
        self.identity = Identity("", 0)
        self.place = Place()
        """The place of the record that was read last."""

    async def _ask(self, what: str, call: Callable[[Paced], Awaitable[T]]) -> T:
        """Make a call of the store, and repeat it while the store is unavailable.

        The call gives up after `self.attempts` failures, and fails the check after the trial's time
        limit. `call` gets a function with which to wrap the chunks of a blob, so that each new
        chunk restarts the time limit. The outcome is added to `trial.history`, which a finding
        shows.
        """
        what = f"{self.label}.{what}"
        cause = "no answer"
        outcome = "was cancelled"
        furthest = failures = 0

        async def paced(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
            """Pass on a blob's chunks, and restart the call's time limit after any progress.

            After a retry, only chunks beyond those of all earlier attempts count as progress.
            """
            nonlocal furthest
            count = 0
            async for chunk in chunks:
                Watchdog.steps += 1
                if (count := count + 1) > furthest and not limit.expired():
                    furthest = count
                    limit.reschedule(asyncio.get_running_loop().time() + self._trial.timeout_s)
                yield chunk

        try:
            async with asyncio.timeout(self._trial.timeout_s) as limit:
                while True:
                    try:
                        result = await call(paced)
                    except StoreUnavailableError as exc:
                        if (failures := failures + 1) >= self.attempts:
                            raise
                        cause = describe_error(exc)
                        await asyncio.sleep(PAUSE_S)
                    else:
                        outcome = f"-> {_brief(result)}"
                        return result
        except Exception as exc:
            if not limit.expired():
                outcome = f"raised {type(exc).__name__}"
                raise
            raise MismatchError(
                what, f"an answer within {self._trial.timeout_s:g} s", cause + raised_at(exc)
            ) from None
        finally:
            if not what.endswith(".close()"):
                self._trial.history.append(f"{what} {outcome}")

    async def call(self, method: str, *arguments: Any) -> Any:
        """Call a method of the store by its name, with retries while the store is unavailable."""
        what = f"{method}({', '.join(map(_brief, arguments))})"
        return await self._ask(what, lambda _: getattr(self.store, method)(*arguments))

    async def open(self, identity: str = "") -> StoreClient:
        """Open the store, check that it has the attributes of an open store, and return `self`."""

        async def attempt(_: Paced) -> Identity:
            try:
                return await self.store.open(identity)
            except DEngineError:
                await self.store.close()
                raise

        self.identity = await self._ask(f"open({identity!r})", attempt)
        check_store(self.store, is_open=True)
        return self

    async def close(self) -> None:
        """Close the store."""
        await self.call("close")

    async def another(self) -> StoreClient:
        """Open one more connection to this log."""
        return await self._trial.connection(self.name).open(self.identity.text)

    async def sign_of_use(self) -> str:
        """Return a sign that the log was used before, such as "records"; empty for a new log."""
        if (await self.call("read_manifest"))[0]:
            return "a manifest"
        if await self.call("members"):
            return "nodes"
        try:
            return "records" if own(await self.read_all()) else ""
        except PurgedError:
            return "trimmed records"

    async def append(self, data: bytes) -> int:
        """Append a record with a new key, and return the record's position."""
        position: int = await self.call("append", self._trial.key(), "log", data, self.place)
        return position

    async def tail(self) -> int:
        """Return the position at which the log ends, as the store's `tail` reports it."""
        position: int = await self.call("tail", self.place)
        return position

    async def read(self, after: Place) -> Sequence[Record]:
        """Call the store's `read` once, and check that the records have consecutive positions."""
        records: Sequence[Record] = await self.call("read", after)
        for expected, record in enumerate(records, after.position + 1):
            expect(f"position of the record after {expected - 1}", expected, record.position)
        if records:
            self.place = place_of(records[-1])
        return records

    async def read_to(self, position: int, after: Place) -> list[Record]:
        """Return the records after a place, up to and including a position."""
        records: list[Record] = []
        while after.position < position:
            what = f"record {after.position + 1} of {position}"
            records += await self._trial.until(what, partial(self.read, after))
            after = place_of(records[-1])
        return [record for record in records if record.position <= position]

    async def read_all(self) -> list[Record]:
        """Return the whole log."""
        return await self.read_to(await self.tail(), Place())

    async def publish(self, manifest: bytes) -> None:
        """Replace the manifest, whatever its version is."""
        await self.call("swap_manifest", manifest, (await self.call("read_manifest"))[1])

    async def write_blob(self, chunks: Sequence[bytes] | Callable[[], AsyncIterator[bytes]]) -> Any:
        """Write a blob; return its reference encoded and decoded, as another node would get it."""
        source = chunks if callable(chunks) else partial(chunks_of, chunks)
        reference = await self._ask(
            "write_blob(...)", lambda paced: self.store.write_blob(paced(source()))
        )
        return decode(encode(reference))

    async def read_blob(self, reference: Any) -> bytes | None:
        """Return a blob; None if it was trimmed."""

        async def read(paced: Paced) -> bytes:
            async with aclosing(self.store.read_blob(reference)) as chunks:
                return b"".join([chunk async for chunk in paced(chunks)])

        try:
            return await self._ask(f"read_blob({reference!r})", read)
        except PurgedError:
            return None


def own(records: Iterable[Record]) -> list[Record]:
    """Return the records without the barrier records that a store may add by itself."""
    return [record for record in records if record.kind != "barrier"]


def probe(subject: StoreSubject) -> list[str]:
    """Create two scratch logs, check that they are new and distinct, and return their names.

    Nothing is written to the logs.

    Raises:
        ConfigError: the servers refuse, a log is not new, or both names select one log.
    """

    async def check(trial: StoreTrial) -> None:
        with suppress(DataLossError):  # a fault of the store, for the checks to report
            (first,) = await trial.new_log(1)
            (second,) = await trial.new_log(1)
            if first.identity == second.identity:
                trial.refuse(f"two scratch names select {first.store.name}")

    trial = StoreTrial(subject, "quick", Path())
    for finding in trial.run(check):
        problem = f"{finding.what}: expected {finding.expected}, observed: {finding.observed}"
        raise ConfigError(f"cannot test this log: {problem}")
    return trial.names


def random_name() -> str:
    """Return a name for a scratch log that any server accepts."""
    return f"scratch{secrets.token_hex(6)}"


def _brief(value: Any) -> str:
    if isinstance(value, bytes) and len(value) > 20:
        return f"<{len(value)} bytes>"
    if isinstance(value, Place):
        return f"Place{(*value,)}"
    if isinstance(value, Sequence) and value and isinstance(value[0], Record):
        return f"records {value[0].position} to {value[-1].position}"
    text = repr(value)
    # Other values are shown in full or not at all: cutting one could leave half of a secret.
    is_plain = isinstance(value, int | bytes | Identity | None)
    return text if is_plain or len(text) <= 100 else f"<{type(value).__name__}>"
