"""Damages the files of a machine with flipped bits, truncation and failing I/O (READ-4)."""

from __future__ import annotations

import os
import re
import resource
import shutil
import socket
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

from dengine_sm._base.system.platform import open_paths
from dengine_sm.conformance._harness.findings import Sides
from dengine_sm.conformance._subject.example_commands import in_chunks_of
from dengine_sm.conformance._subject.large_states import growth_of, keys_in
from dengine_sm.conformance._subject.subject import Subject, key_reads
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.contract import LogId
from dengine_sm.errors import StorageError
from dengine_sm.kv import Put, encode_command


def _damages(
    directory: Path, values: Sequence[bytes], rng: Random, bits: int
) -> Iterator[tuple[str, Path, bytes]]:
    """Yield (description, relative path, damaged content) for each damage to a directory's files.

    Each file is cut short, and has a bit flipped in each of `values` that it contains. About `bits`
    further damages each flip one bit at a random place.
    """
    paths = [
        path for path in sorted(directory.rglob("*")) if path.is_file() and path.stat().st_size
    ]
    for path in paths:
        name = path.relative_to(directory)
        content = path.read_bytes()
        if bits and path == paths[0]:
            yield "no file is damaged yet", name, content

        sizes = [len(content) * 3 // 10, len(content) * 9 // 10]
        if bits:
            sizes.append(len(content) - 1)
        for size in sizes:
            yield f"{name} is cut from {len(content)} to {size} bytes", name, content[:size]

        for value in values:
            # In an alphanumeric value, flip the lowest bit. A digit then stays a digit, so that the
            # file still parses.
            flipped = value[:-1] + bytes([value[-1] ^ (1 if value.isalnum() else 64)])
            if value in content:
                event = f"a bit in {name} is flipped: {value!r} becomes {flipped!r}"
                yield event, name, content.replace(value, flipped)

        used = [match.start() for match in re.finditer(rb"[^\0]", content)] if bits else []
        for offset in rng.sample(used, min(bits // len(paths) + 1, len(used))):
            flipped = content[:offset] + bytes([content[offset] ^ 1]) + content[offset + 1 :]
            yield f"the lowest bit of byte {offset} in {name} is flipped", name, flipped


def damage_files(trial: Trial) -> None:
    """Start on damaged copies of a stopped machine's files; each read must be right or raise."""
    rng = trial.rng
    growth = growth_of(trial)
    intact_directory = trial.directory()
    if trial.is_key_value:
        # An engine may skip a whole damaged block, so there must be sound blocks after it. The
        # values are random, so that they are not compressed, and can be found in the files.
        rows = [(b"key %d" % number, rng.randbytes(750)) for number in range(100, 200)]
        puts = [encode_command(Put(*row)) for row in rows]
        history = in_chunks_of(5, puts)
        keys = [key for key, _ in rows]
        values = [rows[50][0], *(value[300:340] for _, value in rows[2::30])]
    else:
        values = [rng.randbytes(8).hex().encode()]
        items = [*growth.earlier, *growth.commands(12, values[0].decode())] if growth else []
        history = [*trial.sample(50), *in_chunks_of(1, items)]
        keys = keys_in(items[-12:])

    with trial.case(history) as case:
        driver = case.open(intact_directory)
        states: dict[LogId, dict[str, Any]] = {}
        for chunk in ((), *case.chunks):
            driver.apply_all([chunk] if chunk else [])
            states[driver.last_applied()] = state = driver.state(key_reads(keys))
            if chunk and chunk is case.chunks[-6:][0]:
                # Flush a few chunks before the end. If that compacts a journal, the journal still
                # has several records when it is damaged.
                driver.flush()

        driver.stop()
        # An engine gets no random flips. The library adds checksums to its rows, and the rest of
        # its pages is up to the engine's vendor.
        bits = 0 if trial.is_key_value or trial.has_engine else trial.effort(60, 400, 5000)
        words = sorted({*re.findall(rb"\w{2,}", repr([*state.values()]).encode())})
        values += rng.sample(words, min(len(words), bits // 2))
        for event, name, content in _damages(intact_directory, values, rng, bits):
            copy = shutil.copytree(intact_directory, trial.directory() / "state")
            (copy / name).write_bytes(content)
            case.history = [f"entries 1 to {len(case.log)} are applied", "stop()", event, "start()"]
            for what, last, state in trial.spawn(_look, copy, keys, bits > 0):
                if (due := states.get(last or LogId.ZERO)) is None:
                    case.expect(f"last_applied() of {what}", "the end of a chunk", str(last))
                elif last:
                    sides = Sides("the intact state", "the damaged copy")
                    case.expect_same(what, {name: due[name] for name in state}, state, sides)


def break_descriptors(directory: Path, inherited: set[int]) -> None:
    """Make this process's open files in `directory` fail, and shut down its sockets.

    The descriptors in `inherited` are left alone. Other processes are not affected.
    """
    unusable = os.open(directory, os.O_RDONLY)
    real = directory.resolve()
    has_connections = False
    for fd, path in open_paths().items():
        with suppress(OSError):  # the listing has a descriptor of its own
            mode = 0 if fd in inherited else os.fstat(fd).st_mode
            if stat.S_ISREG(mode) and Path(path).is_relative_to(real):
                os.dup2(unusable, fd)
            elif stat.S_ISSOCK(mode):
                has_connections = True
                with socket.socket(fileno=os.dup(fd)) as connection:
                    connection.shutdown(socket.SHUT_RDWR)

    # Also keep the plugin from opening its files again. This is left out if the plugin has sockets,
    # because a connection pool would then wait for a new connection that it cannot open.
    if not has_connections:
        hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, hard))


def _look(subject: Subject, directory: Path, keys: list[bytes], fails_io: bool) -> Iterator[Any]:
    """Start a machine on a damaged directory, and yield (what, `last_applied()`, answers).

    With `fails_io`, read and yield again while I/O fails. Yield nothing if the start raises
    `StorageError`.
    """
    inherited = set(open_paths())
    try:
        driver = subject.open(directory)
    except StorageError:
        return
    driver.reads.update(key_reads(keys))
    yield "the state before and after its files are damaged", *driver.look()
    if fails_io:
        break_descriptors(directory, inherited)
        with suppress(Exception):
            yield "the state before and after I/O begins to fail", *driver.look()
