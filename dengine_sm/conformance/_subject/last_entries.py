"""Short histories for crash tests, which together end in every kind of log entry.

A *history* is a list of chunks of commands. A command is *accepted* if the machine does not reject
it. The entries just before the last one are not flushed.

A machine may take a shortcut for a chunk that changes little or nothing, such as storing only the
chunk's id. The next ordinary chunk repairs any harm, so only a crash right after such a chunk
reveals it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from random import Random
from typing import NamedTuple

from dengine_sm.conformance._commands.times import WAITS_MS
from dengine_sm.conformance._subject.example_commands import Chunks, at_once, by_kind
from dengine_sm.conformance._subject.shared_histories import are_accepted
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.kv import Delete, Put, encode_command

_MALFORMED = b"x"
_DRAWN = 24


class Ending(NamedTuple):
    """A history with a flush between its two parts. The last chunk has a single entry."""

    flushed: Chunks
    unflushed: Chunks


class _Last(NamedTuple):
    """A command, and the accepted commands that lead to the state in which it runs."""

    earlier: Sequence[bytes]
    command: bytes


def endings(trial: Trial) -> Iterator[Ending]:
    """Yield histories whose last entry is empty, malformed, or one of each kind of command."""
    accepted_commands, of_kinds = _commands(trial)

    # Use the malformed command only if the machine rejects it. If the machine raises instead, no
    # write is lost, and the check APPLY-5 reports the exception.
    [is_not_rejected] = are_accepted(trial, [_MALFORMED])
    without_effect = [b""] if is_not_rejected else [b"", _MALFORMED]

    # Later commands may undo the earlier ones, so a short history is tried too.
    for earlier in dict.fromkeys([tuple(accepted_commands[:2]), tuple(accepted_commands)]):
        for command in without_effect:
            yield _ending(_Last(earlier, command))

    # The empty entry of a new leader has a higher term, and its time may let something expire.
    parts = at_once(accepted_commands[:1], accepted_commands[1:2], accepted_commands[2:])
    yield Ending(parts[:1], [*parts[1:], [(b"", max(WAITS_MS))]])

    yield from map(_ending, of_kinds[: trial.if_fast(trial.effort(30, 100, 400))])


def _ending(last: _Last) -> Ending:
    return Ending(at_once(last.earlier[:1]), at_once(last.earlier[1:], [last.command]))


def _commands(trial: Trial) -> tuple[list[bytes], list[_Last]]:
    """Return a list of commands that the machine accepts in that order, and some ways to end a log.

    The second list has, for each kind of command, a few commands with which a history may end. If
    only an engine is under test, it has just a put and a delete. For a `Machine`, the second list
    is empty, and the first has random commands, which the machine may also reject.
    """
    rng = Random(trial.seed)  # noqa: S311 - no secret

    # For a `Machine`, or if only an engine is under test, the library's own code applies the
    # entries. That code stores all kinds of command alike, so few endings are needed.
    if trial.logs_effects:
        return rng.choices(trial.commands, k=_DRAWN), []
    if trial.is_only_an_engine:
        puts = [encode_command(Put(key, b"1")) for key in (b"a", b"b")]
        return puts, [_Last(puts, puts[0]), _Last(puts, encode_command(Delete(b"a")))]

    examples = trial.given_examples
    kinds = by_kind([*examples, *trial.commands])
    kind_of = {command: kind[0] for kind in kinds for command in kind}
    kind_of |= {example: example for example in examples}  # `by_kind` can only guess the verbs

    drawn = rng.choices(trial.commands, k=_DRAWN)
    variants = [rng.choice(kind) for kind in kinds * 3]
    log = [command for command in [*examples, *drawn, *variants, *examples] if command]

    accepted_commands: list[bytes] = []
    earliest: dict[bytes, _Last] = {}
    latest: dict[tuple[bytes, bool], _Last] = {}
    for command, is_accepted in zip(log, are_accepted(trial, log), strict=True):
        last = _Last([*accepted_commands], command)
        latest[kind_of[command], is_accepted] = last

        # A machine may flush by itself after many entries, so a short history is kept too.
        if is_accepted and len(accepted_commands) >= 2:
            earliest.setdefault(kind_of[command], last)
        if is_accepted:
            accepted_commands.append(command)

    return accepted_commands, [*latest.values(), *earliest.values()]
