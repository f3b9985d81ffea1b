"""Damage to the files of a machine: bits are flipped, and files are cut short (READ-4)."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

from dengine_sm.conformance._fuzz.example_commands import at_once
from dengine_sm.conformance._harness.findings import shown
from dengine_sm.conformance._harness.subject import Subject, key_reads
from dengine_sm.conformance._harness.trial import Trial
from dengine_sm.conformance._scale.large_states import keys_in
from dengine_sm.errors import StorageError

Damage = tuple[str, Path, bytes]
"""What was done, the file, and its new content."""


def damages(directory: Path, values: Iterable[bytes]) -> Iterator[Damage]:
    """Yield each file cut short, and with a bit flipped in each value; say what was done."""
    for name, content in _files(directory):
        for part in (0.3, 0.9):
            yield f"{name} is cut to {part:.0%}", name, content[: int(len(content) * part)]
        for value in values:
            # The lowest bit leaves a digit a digit, so that the file still parses.
            flipped = value[:-1] + bytes([value[-1] ^ (1 if value.isalnum() else 64)])
            if value in content:
                event = f"a bit in {name} is flipped: {value!r} becomes {flipped!r}"
                yield shown(event), name, content.replace(value, flipped)


def _files(directory: Path) -> list[tuple[Path, bytes]]:
    paths = [path for path in sorted(directory.rglob("*")) if path.is_file()]
    return [(one.relative_to(directory), data) for one in paths if (data := one.read_bytes())]


def _single_bits(directory: Path, rng: Random, count: int) -> Iterator[Damage]:
    """Yield each file without its last byte, and with one bit flipped outside its zero padding."""
    for name, content in (files := _files(directory)):
        yield f"{name} loses its last byte", name, content[:-1]
        used = [match.start() for match in re.finditer(rb"[^\0]", content)]
        for at in rng.sample(used, min(count // len(files) + 1, len(used))):
            flipped = content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]
            yield f"the lowest bit of byte {at} in {name} is flipped", name, flipped


def damage_own_files(trial: Trial) -> None:
    """Damage the files of a machine that has a format of its own; a read is right or raises."""
    growth, text = trial.growth, trial.rng.randbytes(8).hex()
    items = [*growth.earlier, *growth.commands(12, text)] if growth else []
    keys, sound = keys_in(items[-12:]), trial.directory()
    with trial.case([*trial.sample(50), *at_once(items)]) as case:
        driver = case.open(sound)
        states = {0: driver.state(key_reads(keys))}
        for chunk in case.chunks:
            driver.apply(chunk)
            states[chunk.last_id.index] = state = driver.state(key_reads(keys))
        driver.stop()
        words = sorted({*re.findall(rb"\w{2,}", repr([*state.values()]).encode())})
        count = trial.if_fast(trial.effort(60, 400, 5000))
        values = [text.encode(), *trial.rng.sample(words, min(len(words), count // 2))]
        for event, name, content in [
            *damages(sound, values),
            *_single_bits(sound, trial.rng, count),
        ]:
            copy = shutil.copytree(sound, trial.directory() / "state")
            (copy / name).write_bytes(content)
            case.history = [f"entries 1 to {len(case.log)} are applied", "stop()", event, "start()"]
            for what, last, state in trial.spawn(_look, copy, trial.directory(), keys):
                if last is not None and (
                    last != case.id_at(last.index) or last.index not in states
                ):
                    case.expect(f"last_applied() of {what}", "the end of a chunk", str(last))
                else:
                    due = states[(last or case.last_id).index]
                    case.expect_same(what, {name: due[name] for name in state}, state)
            if case.findings:
                return


def _look(subject: Subject, directory: Path, empty: Path, keys: Sequence[bytes]) -> Iterator[Any]:
    """Yield what the reads show, also after a snapshot, which must not make damage look sound."""
    try:
        driver = subject.open(directory)
    except StorageError:
        return
    driver.reads.update(key_reads(keys))
    yield "the state before and after its files are damaged", *driver.look()
    with suppress(Exception):  # a snapshot that fails spreads no damage
        other, snapshot = subject.open(empty), directory.with_name("snapshot")
        other.install(driver.snapshot(snapshot), snapshot)
        other.reads = driver.reads
        yield "the state before the damage, and from a snapshot after it", *other.look()
