"""Runs a `Machine` as the state machine of a node.

An entry is one CBOR array:

    [version, command, [argument, ...]]                      a call
    [version, command, [argument, ...], session, sequence]   a call that is executed once
    [4]                                                      opens a session
    [14, revision, users]                                    replaces the users of the server
    ["node", name, version, oldest]                          a node tells which versions it has

Nodes repeat the last one every minute. When all that did lately have a newer version, it is in
force from the next entry on. Old entries are always run by the class that ran them first. Calls of
a version that one node has deleted are rejected by all. `oldest` may be left out.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import threading
import time
import traceback
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import count, islice
from pathlib import Path
from types import MappingProxyType
from typing import Any

import attrs

from dengine_sm.application.containers import PAUSE_S
from dengine_sm.application.machine import (
    TIMERS,
    CommandFailed,
    ConversionFailed,
    Machine,
    Operation,
    Query,
    Rejected,
    require,
)
from dengine_sm.codec import decode_any, decode_prefix, encode
from dengine_sm.contract import (
    ApplyResult,
    BaseStateMachine,
    Entry,
    LogId,
    SnapshotMetadata,
)
from dengine_sm.entries import EntryBlock, Results
from dengine_sm.errors import DEngineError, NotRunningError, SnapshotError
from dengine_sm.kv.commands import (
    NO_USERS,
    OpenSession,
    SetUsers,
    decode_command,
    encode_command,
    follows,
)
from dengine_sm.kv.results import SEQUENCE_PASSED, SESSION_UNKNOWN
from dengine_sm.snapshots import read_blocks, write_blocks

_TIMERS_PER_ENTRY = 64
_CONVERTED_PER_CHUNK = 250
"""Takes 2 to 4 ms."""
_BLOCK_PARTS = 1000
_FILE = "machine.cbor"
_CALL_ONCE = [int, str, list, int, int]
_VERSIONS_OF_NODE = ([str, str, int], [str, str, int, int])
_OPEN_SESSION = encode_command(OpenSession())
_SESSION_MS = 3_600_000
_MAX_SESSIONS = 65_536
_ANNOUNCE_MS = 60_000
_NODE_MS = 3 * _ANNOUNCE_MS
"""Time after which a node that is silent does not hold up a new version any more."""

logger = logging.getLogger("dengine_sm.application")


@attrs.define
class _State:
    """What is replicated beside the machine; it begins every snapshot."""

    term: int = 0
    index: int = 0
    time_ms: int = 0
    elapsed_ms: int = 0
    version: int = 0
    """In force; 0 before the first."""
    nodes: dict[str, list[int]] = attrs.field(factory=dict)
    """Name of a node: newest version that it has, when it said so, and its oldest version."""
    sessions: dict[int, list[Any]] = attrs.field(factory=dict)
    """Id: time of last use, sequence, whether it succeeded, answer. By last use."""
    users: bytes = NO_USERS
    """The latest `SetUsers`."""
    old_calls: dict[int, int] = attrs.field(factory=dict)
    """Earlier version: index of the last entry with a call that it had encoded."""


class Application(BaseStateMachine):
    """A `StateMachine` around a `Machine`, in memory.

    Args:
        machine: the newest version of the class.
        directory: left alone.
    """

    def __init__(self, machine: type[Machine], directory: Path) -> None:
        super().__init__(directory)
        self.snapshot_format = f"machine {machine.data_name}/1"
        self.versions = machine.versions
        """The class of each version that this program knows."""
        self._newest = machine
        self._machine: Machine | None = None
        self._state = _State()
        self._settling: Iterator[None] = iter(())
        """Converts what earlier versions stored, one value with each step."""
        self._due: tuple[list[Any], list[Any]] = ([], [])
        """Heaps of `(due in ms, timer)`, by elapsed time and by the wall clock."""
        self._known_timers = 0
        self._prepared: tuple[Sequence[Entry], list[Any]] = ((), [])
        self._lock = threading.RLock()
        """Held for a whole chunk, so that readers in other threads see whole ones (READ-1)."""

    # Starting and stopping

    def start(self) -> None:
        """Begin empty."""
        if self._machine is None:
            self._machine = self._newest.versions[min(self._newest.versions)]()
            self._state, self._settling = _State(), iter(())
            self._due, self._known_timers = ([], []), 0

    def stop(self) -> None:
        """Forget everything."""
        self._machine = None

    @property
    def machine(self) -> Machine:
        """The machine, as it is after the last entry applied."""
        if self._machine is None:
            raise NotRunningError("the state machine is stopped; nothing was read or changed")
        return self._machine

    def last_applied(self) -> LogId:
        """Return the id of the last entry applied."""
        with self._lock:
            self.machine  # noqa: B018 - raises while stopped
            return LogId(self._state.term, self._state.index)

    def times(self) -> tuple[int, int]:
        """Return the times after the last entry applied."""
        return self._state.time_ms, self._state.elapsed_ms

    # Applying

    def prepare(self, chunk: Sequence[Entry]) -> None:
        """Decode entries that may be applied next."""
        self._prepared = chunk, [*map(_decoded, EntryBlock.of(chunk).payloads)]

    async def apply_chunk(self, chunk: Sequence[Entry]) -> Sequence[ApplyResult]:
        """Run the commands of entries."""
        block = EntryBlock.of(chunk)
        (prepared, calls), self._prepared = self._prepared, ((), [])
        with self._lock:
            return self._apply(block, calls if prepared is chunk else map(_decoded, block.payloads))

    def _apply(self, block: EntryBlock, calls: Iterable[Any]) -> Results:
        state, due, latest = self._state, self._due, (0, 0)
        rejected: set[int] = set()
        values: dict[int, bytes] = {}
        first = block.first_index
        for index, times, data, call in zip(count(first), block.times, block.payloads, calls):
            if times is not latest:
                latest = times
                state.time_ms = max(state.time_ms, times[0])
                state.elapsed_ms = max(state.elapsed_ms, times[1])
                self.machine.set_times(state.time_ms, state.elapsed_ms)
            if due[0] or due[1] or state.sessions:
                self._run_due(index)
            if data:
                succeeded, answer = self._execute(call, data, index)
                if not succeeded:
                    rejected.add(index - first)
                if answer is not None:
                    values[index - first] = answer
        for _ in islice(self._settling, _CONVERTED_PER_CHUNK):
            pass
        state.term, state.index = block.term, block.first_index + len(block) - 1
        return Results(block.first_index, len(block), rejected, values)

    def check(self, data: bytes) -> None:
        """Refuse a call that this code could not read, before it is proposed.

        So this cannot be the reason why a call in the log does not fit.
        """
        with suppress(ValueError):  # no call at all: it is rejected when it is applied
            match decode_any(data):
                case ["node", _, int(version), *_] if version not in self.versions:
                    raise TypeError(f"this program lacks version {version}; nothing was proposed")
                case [int(version), str(name), list(arguments), *_] if (
                    version <= self._newest.version
                ):
                    try:
                        self._caller(version, name).decode(arguments)
                    except Exception as exc:
                        raise TypeError(f"{name}: {exc}; nothing was proposed") from exc

    def _caller(self, version: int, name: str) -> Operation[Any, Any, Any]:
        """Return the method that encoded a call; raise TypeError if this code lacks it."""
        machine = self.versions.get(version)
        if machine is None:
            raise TypeError(f"this program lacks version {version} of {self._newest.__name__}")
        if name not in machine.operations:
            raise TypeError(f"{machine.defined_at}: {machine.__name__} has no command {name!r}")
        return machine.operations[name]

    def _execute(self, call: Any, data: bytes, index: int) -> tuple[bool, bytes | None]:
        if type(call) is not list:
            return False, None
        if len(call) == 3:  # the class patterns of a `match` would take longer than the command
            version, name, arguments = call
            if type(version) is int and type(name) is str and type(arguments) is list:
                return self._call(call, (index,))
        classes = [*map(type, call)]
        if classes == _CALL_ONCE:
            return self._call_once(call, index)
        if classes in _VERSIONS_OF_NODE and call[0] == "node":
            self._hear(*call[1:])
            self._choose_version()
            return True, None
        return self._open_session(index) if data == _OPEN_SESSION else self._set_users(data)

    def _open_session(self, index: int) -> tuple[bool, bytes | None]:
        if len(self._state.sessions) >= _MAX_SESSIONS:
            return False, None
        self._state.sessions[index] = [self._state.elapsed_ms, 0, False, None]
        return True, index.to_bytes(8, "big")

    def _set_users(self, data: bytes) -> tuple[bool, bytes | None]:
        try:
            command = decode_command(data)
        except ValueError:
            return False, None
        if not isinstance(command, SetUsers):
            return False, f"this node runs {self._newest.__name__}, not a key-value store".encode()
        if not follows(command, self._state.users):
            return False, self._state.users
        self._state.users = data
        return True, None

    def users(self) -> bytes:
        """Return the latest `SetUsers`."""
        return self._state.users

    def _call(self, call: list[Any], seed: tuple[int, ...]) -> tuple[bool, bytes | None]:
        """Run a command; return whether it succeeded, and its result or error.

        Args:
            call: version of the class that encoded it, name of the command, and arguments.
            seed: of its random numbers; begins with the index of the entry.
        """
        version, name, arguments = call
        machine = self.machine
        machine.seed(seed)
        operation = caller = machine.operations.get(name)
        is_known = version == machine.version or self._is_known_to_all(version)
        if not is_known or type(operation) is Query:
            error = f"no command {name!r} of version {version}: {machine.version} is in force"
            return False, encode(["Rejected", {"message": error}])
        try:
            if caller is None or version != caller.version:
                caller = self._caller(version, name)
                self._state.old_calls[version] = seed[0]
            values = caller.decode(arguments)
        except Exception as exc:  # `check` has let it in, so other code has run it, or will
            raise _unreadable(self._newest, f"call of {name}", exc) from exc
        assert operation is not None  # a version inherits all commands
        try:
            answer = machine.run(
                operation.function, values, {}, read_only=False, finish=operation.answer
            )
        except (KeyboardInterrupt, ConversionFailed):
            raise
        except BaseException as exc:  # whatever it is: the next start would meet it again
            if isinstance(exc, MemoryError | RecursionError) or (
                isinstance(exc, OSError) and exc.errno
            ):
                error, file, line = _place_of(exc, operation.function)
                text = f"{file}:{line}: {error}; the other nodes may not have met that"
                raise DEngineError(f"{operation} used what is not in the log: {text}") from exc
            return False, answer_of(exc, operation.function)
        if machine.timer_count != self._known_timers:
            self._note_timers()
        return True, answer

    def _is_known_to_all(self, version: int) -> bool:
        """Tell by the log alone whether every node has a version."""
        oldest = max((oldest for *_, oldest in self._state.nodes.values()), default=0)
        return oldest <= version <= self.machine.version

    def _call_once(self, call: list[Any], index: int) -> tuple[bool, bytes | None]:
        session, sequence = call[3:]
        used = self._state.sessions.pop(session, None)
        if used is None:
            return False, SESSION_UNKNOWN
        self._state.sessions[session] = used  # the last one used comes last
        if sequence < used[1]:
            return False, SEQUENCE_PASSED
        used[0] = self._state.elapsed_ms
        if sequence > used[1]:
            succeeded, answer = self._call(call[:3], (index,))
            kept = answer if succeeded or answer is None else _without_place(answer)
            used[1:] = sequence, succeeded, kept
            return succeeded, answer
        return used[2], used[3]

    # Time

    def _note_timers(self) -> None:
        """Put new timers into the heaps; cancelled ones are passed over when they are due."""
        machine = self.machine
        while self._known_timers < machine.timer_count:
            self._known_timers += 1
            if timer := machine.timers.get(self._known_timers):
                heapq.heappush(self._due[timer[0]], (timer[1], self._known_timers))

    def _run_due(self, index: int) -> None:
        """Run timers that are due, and at most so many for one entry; forget old sessions."""
        state, machine = self._state, self.machine
        left = _TIMERS_PER_ENTRY
        while left:
            by_elapsed, by_wall_clock = self._due
            if by_elapsed and by_elapsed[0][0] <= state.elapsed_ms:
                _, number = heapq.heappop(by_elapsed)
            elif by_wall_clock and by_wall_clock[0][0] <= state.time_ms:
                _, number = heapq.heappop(by_wall_clock)
            else:
                break
            timer = machine.timers.get(number)
            if timer is None:
                continue
            left -= 1
            machine.cancel(number)
            call = decode_prefix(timer[2])
            succeeded, answer = self._call(call, (index, number))
            if not succeeded:
                logger.warning("the scheduled command %s failed: %s", call[1], error_of(answer))
        for session, (used_ms, *_) in [*islice(state.sessions.items(), 1)]:
            if used_ms + _SESSION_MS <= state.elapsed_ms:
                del state.sessions[session]

    def next_deadline(self) -> int | None:
        """Return the elapsed time at which a timer is due next."""
        state, (by_elapsed, by_wall_clock) = self._state, self._due
        due = [by_elapsed[0][0]] if by_elapsed else []
        if by_wall_clock:
            due.append(by_wall_clock[0][0] - state.time_ms + state.elapsed_ms)
        return min(due, default=None)

    # Versions

    def settings_command(self, node: str) -> bytes | None:
        """Return what tells the newest version that this node has; a lone one tells it once."""
        if (version := self._version_of_timers()) not in self.versions:
            raise self._lacks(version)
        if not node and self._state.nodes.get(node, [0])[0] == self._newest.version:
            return None
        return encode(["node", node, self._newest.version, min(self.versions) if node else 0])

    def _version_of_timers(self) -> int:
        """Return the version that scheduled the oldest timer; without one, that in force."""
        for _, _, call in self.machine.timers.values():
            return int(decode_prefix(call)[0])
        return self.machine.version

    def _hear(self, node: str, version: int, oldest: int = 0) -> None:
        """Note the version of a node, and forget those that are silent while others are not."""
        state = self._state
        last_ms = max((told_ms for _, told_ms, _ in state.nodes.values()), default=0)
        # If no node told its version, the log's servers may have been down.
        pause_ms = max(0, state.elapsed_ms - last_ms - _ANNOUNCE_MS)
        state.nodes = {
            name: [known, told_ms + pause_ms, first]
            for name, (known, told_ms, first) in state.nodes.items()
            if told_ms + pause_ms + _NODE_MS >= state.elapsed_ms
        }
        state.nodes[node] = [version, state.elapsed_ms, oldest]

    def _choose_version(self) -> None:
        """Go to the newest version that all nodes have."""
        state = self._state
        common = min(version for version, *_ in state.nodes.values())
        if common <= state.version:
            return
        if common not in self.versions:
            raise self._lacks(common)
        if not state.version:
            self._machine = self.versions[common]()
            self.machine.set_times(state.time_ms, state.elapsed_ms)
        else:
            for version in sorted(self.versions):
                if state.version < version <= common:
                    self._machine = self.machine.upgraded(self.versions[version])
            self._settling = self.machine.settle()
            logger.info("version %d of %s is in force", common, type(self.machine).__name__)
        state.version = common

    def _lacks(self, version: int) -> DEngineError:
        known = ", ".join(map(str, sorted(self.versions)))
        return DEngineError(
            f"the log needs version {version} of {self._newest.__name__}, this program has "
            f"{known}: install one that has it; nothing was changed"
        )

    def describe(self, snapshots: Sequence[Path]) -> dict[str, int]:
        """Return the version in force, and the oldest one that may have to run again.

        Args:
            snapshots: that the node keeps; the log goes on from each of them.
        """
        states = []
        for path in snapshots:
            with suppress(FileNotFoundError):  # a newer one has taken its place
                states.append(_State(*next(_read(path / _FILE))))
        oldest = min(self.versions)
        if len(states) > 1:
            start = min(states, key=lambda state: state.index)
            with self._lock:
                called = [
                    one for one, index in self._state.old_calls.items() if index > start.index
                ]
                oldest = min(start.version, self._version_of_timers(), *called)
        return {"version": self._state.version, "oldest_needed": oldest}

    def operation(
        self, kind: type[Operation[Any, Any, Any]], call: Operation[Any, Any, Any]
    ) -> Operation[Any, Any, Any]:
        """Return what is in force for a method of any version; raise TypeError for others."""
        require(kind, call)
        if call.data_name != self._newest.data_name:
            raise TypeError(f"expected a method of {self._newest.__name__}, observed {call!r}")
        in_force = self.machine.operations.get(call.name)
        return in_force or self._caller(self._newest.version, call.name)

    # Reading

    def len(self) -> int:
        """Return the number of items in all containers."""
        with self._lock:
            fields = self.machine.fields
            return sum(len(vars(self.machine)[name]) for name in fields if fields[name].container)

    def get(self, key: bytes) -> bytes | None:
        """Return a field by its name, encoded; a whole container."""
        name = key.decode(errors="replace")
        with self._lock:
            if name not in self.machine.fields:
                return None
            return b"".join(_blocks_of(name, self.machine))

    # Snapshots

    async def generate_snapshot_data(self, new_snapshot_dir: Path, last_included: LogId) -> bytes:
        """Write the machine as it is now."""
        with self._lock:
            machine = self.machine
            view = machine.pinned()
        head = encode(list(attrs.astuple(self._state, recurse=False)))
        try:
            return await write_blocks(new_snapshot_dir / _FILE, _blocks(head, view))
        finally:
            machine.unpin(view)

    async def apply_snapshot_from_file(
        self, metadata: SnapshotMetadata, snapshot_path: Path
    ) -> None:
        """Fill the empty machine."""
        self.last_applied()
        try:
            await asyncio.to_thread(self._install, snapshot_path / _FILE)
        except (ValueError, KeyError, IndexError, FileNotFoundError) as exc:
            raise SnapshotError(f"{snapshot_path}: not a machine's snapshot: {exc!r}") from exc
        except TypeError as exc:
            raise _unreadable(self._newest, f"snapshot {snapshot_path}", exc) from exc

    def _install(self, path: Path) -> None:
        blocks = _read(path)
        state = _State(*next(blocks))
        if state.version and state.version not in self.versions:
            raise self._lacks(state.version)
        machine = self._newest.versions[state.version or min(self._newest.versions)]()
        vars(machine)["timer_count"] = self._known_timers = next(blocks)
        for name, items in blocks:
            field, held = machine.fields.get(name, TIMERS), vars(machine)[name]
            if field.container is dict:
                key, value = (codec.decode for codec in field.codecs)
                held.fill(zip(map(key, items[::2]), map(value, items[1::2]), strict=True))
            elif field.container is None:
                vars(machine)[name] = field.codecs[0].decode(items)
            else:
                held.load(map(field.codecs[0].decode, items))
        for number, (by_wall_clock, due_ms, _) in machine.timers.items():
            self._due[by_wall_clock].append((due_ms, number))
        for heap in self._due:
            heapq.heapify(heap)
        machine.set_times(state.time_ms, state.elapsed_ms)
        self._machine, self._state = machine, state


def _decoded(data: bytes) -> Any:
    try:
        return decode_any(data) if data else None
    except ValueError:
        return None


def _unreadable(machine: type[Machine], what: str, error: Exception) -> DEngineError:
    return DEngineError(
        f"{machine.__name__} cannot read the {what}: {error}. Nothing was changed. The code "
        "is not as it was: go back to the code that wrote this, or keep the old class for the old "
        "version"
    )


def _blocks(head: bytes, view: Machine) -> Iterator[bytes]:
    """Yield the state, then timers and fields in parts."""
    yield head
    yield encode(view.timer_count)
    for name in ("timers", *sorted(view.fields)):  # not as declared: that may differ on nodes
        for block in _blocks_of(name, view):
            yield block
            time.sleep(PAUSE_S)


def _blocks_of(name: str, view: Machine) -> Iterator[bytes]:
    """Yield a field in parts."""
    field, held = view.fields.get(name, TIMERS), vars(view)[name]
    if field.container is None:
        yield encode([name, field.codecs[0].encode(held)])
        return
    if field.container is dict:
        key, value = (codec.encode for codec in field.codecs)
        # In one list: small lists would have Python collect garbage, which pauses all threads.
        parts: Iterator[Any] = (part for k, v in held.items() for part in (key(k), value(v)))
    else:
        parts = map(field.codecs[0].encode, held)
    while block := list(islice(parts, _BLOCK_PARTS)):
        yield encode([name, block])


def _read(path: Path) -> Iterator[Any]:
    return map(decode_prefix, read_blocks(path))


def _without_place(answer: bytes) -> bytes:
    """Return an error as sessions keep it: the same on nodes with other code and other paths."""
    kind, fields = decode_prefix(answer)
    if kind is not None:
        return answer
    return encode([None, [fields[0].partition(":")[0], "a command that was sent again", 0]])


def answer_of(exc: BaseException, function: Any) -> bytes:
    """Return an exception of a command for the log's answer."""
    if isinstance(exc, Rejected):
        try:
            return encode([type(exc).__qualname__, exc.encoded()])
        except TypeError as wrong:  # its fields have other values than it declares
            exc = TypeError(f"{type(exc).__qualname__}: {wrong}").with_traceback(exc.__traceback__)
    return encode([None, _place_of(exc, function)])


def _place_of(exc: BaseException, function: Any) -> list[Any]:
    """Return an error, and file and line of the command that raised it."""
    file = function.__code__.co_filename
    frames = traceback.walk_tb(exc.__traceback__)  # `extract_tb` reads source files
    lines = [line for frame, line in frames if frame.f_code.co_filename == file]
    try:
        text = str(exc).encode(errors="replace").decode()
    except Exception:
        text = "its text cannot be made"
    return [
        f"{type(exc).__name__}: {text}",
        file,
        lines[-1] if lines else function.__code__.co_firstlineno,
    ]


def result_of(
    call: Operation[Any, Any, Any],
    result: ApplyResult,
    versions: Mapping[int, type[Machine]] = MappingProxyType({}),
) -> Any:
    """Return what a command returned, or raise what it raised.

    Args:
        call: as the caller knows it.
        result: of its log entry.
        versions: the classes that are known here; another version may have run the command.
    """
    if not result.succeeded:
        raise error_of(result.value, call.function.__globals__)
    if result.value is None:
        return None
    version, value = decode_prefix(result.value)
    operation = call
    if version != call.version and version in versions:
        operation = versions[version].operations[call.name]
    return operation.result.decode(value)


def error_of(answer: bytes | None, names: Mapping[str, Any] = MappingProxyType({})) -> DEngineError:
    """Return the exception of a rejected command's answer; `names` has those of its module."""
    if answer is None:
        return Rejected("the command was malformed")
    kind, fields = decode_prefix(answer)
    if kind is None:
        return CommandFailed(*fields)
    return Rejected.decoded(kind, fields, names)
