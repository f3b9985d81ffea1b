"""The errors of a node whose answers differ from those that callers have got (NODE-12)."""

from __future__ import annotations

from collections.abc import Iterable

from dengine_sm.contract import LogId
from dengine_sm.errors import StateDivergenceError
from dengine_sm.log._answer_comparison import Told
from dengine_sm.log._local_metadata import readable

_CAUSES = (
    "Either the code or an option has changed, or the state machine is not deterministic (it may "
    "depend on the order of a set, hash(), the clock or random numbers), or its snapshots lose a "
    "part of the state"
)


class AnswersDifferError(StateDivergenceError):
    """A custom machine has answered differently than callers were told.

    Unlike differing snapshots, this leaves no file that blocks later starts, because each start
    finds the difference again.
    """


class OutvotedError(AnswersDifferError):
    """A host has no majority for its answers, so it stops."""


class WrongStoredStateError(AnswersDifferError):
    """A reused state has answered differently than another host; the next start rebuilds it."""


def replay_difference(recorded: Told) -> str:
    """Describe a replay that has not given the answers with the checksum `recorded`."""
    what = f"the entry at log index {recorded.first}"
    if recorded.first < recorded.last:
        what = f"one of the entries at log indexes {recorded.first} to {recorded.last}"

    than = f"the node {readable(recorded.node)} gave" if recorded.node else "its caller got"
    return f"the replay of {what} gave another answer than {than}"


def refused_replay(recorded: Told, last: LogId, *, is_shared: bool) -> AnswersDifferError:
    """Return the error for a replay with another answer; `last` is the log's last entry."""
    beside_hosts = ""
    if is_shared:
        beside_hosts = (
            "If a host with the right code still serves, accept nothing: run 'dengine-sm snapshot' "
            "against that host, and start this one again. "
        )

    return AnswersDifferError(
        f"{replay_difference(recorded)}, so that state is neither served nor saved, and nothing is "
        f"lost. {_CAUSES}. {beside_hosts}To keep every acknowledged command, start the earlier "
        "code and options once, and stop them cleanly; their snapshot makes the replay "
        "unnecessary, so correct their save first if they log that it was discarded. If 0.14.0 or "
        "an earlier release has replayed these commands with other code, perhaps no code matches "
        f"all recorded answers. To go on with the replayed state instead, {_accepting(last)}",
        log_id=LogId(last.term, recorded.first),
    )


def wrong_stored_state(recorded: Told, last: LogId) -> WrongStoredStateError:
    """Return the error for a state that has got an entry wrong before its node was killed."""
    return WrongStoredStateError(
        f"the stored state has answered a command at {recorded.place} differently than the host "
        f"{readable(recorded.node)}, so the next start rebuilds it",
        log_id=LogId(last.term, recorded.first),
    )


def undecided_vote(disputed: Told, last: LogId) -> AnswersDifferError:
    """Return the error for a replay that meets a vote which no published snapshot covers."""
    return AnswersDifferError(
        f"hosts have answered a command at {disputed.place} differently, and no host has "
        "published its state since. If any host still serves, accept nothing, and start this "
        "host again when that one has published: a majority does so at once, and a host of 0.14.0 "
        "at a clean stop. If all have stopped, decide which host is right, and start that one "
        f"first, with its data directory or cache: {_accepting(last)}. The other hosts then load "
        "its state",
        log_id=LogId(last.term, disputed.first),
    )


def outvoted(own: Told, votes: set[Told], last: LogId, *, is_tie: bool) -> OutvotedError:
    """Return the error for a host that has lost the vote on its answers `own`."""
    advice = "The majority publishes its state, which this host loads at its next start"
    if is_tie:
        advice = (
            "No answer has a majority, so these hosts stop, and keep their states. If a host of "
            "0.14.0 still serves and is right, stop it cleanly, which publishes its state. "
            f"Otherwise decide which host is right, and start that one first: {_accepting(last)}. "
            "The other hosts then load its state"
        )

    return OutvotedError(
        f"{dispute(own, votes)}. {_CAUSES}; correct that before this host starts again. If you "
        f"have changed a rule, raise the number in snapshot_format. {advice}",
        log_id=LogId(last.term, own.first),
    )


def differing_client(own: Told, others: set[Told], last: LogId) -> AnswersDifferError:
    """Return the error for a temporary node whose answers `own` are not those of the hosts."""
    return AnswersDifferError(
        f"{dispute(own, others)}. {_CAUSES}. This process is a client, so it stops only itself; "
        "run it with the code and options of the service",
        log_id=LogId(last.term, own.first),
    )


def dispute(own: Told, votes: Iterable[Told]) -> str:
    """Describe which hosts have answered like this node, and which have not."""
    agreeing = {own.node}
    differing: set[str] = set()
    for told in votes:
        side = agreeing if told.checksum == own.checksum else differing
        side.add(told.node)

    return (
        f"hosts have answered a command at {own.place} differently: {_listed(agreeing)} against "
        f"{_listed(differing)}, where this node is {readable(own.node)}"
    )


def _listed(nodes: set[str]) -> str:
    return " and ".join(sorted(map(readable, nodes))) or "a client"


def _accepting(last: LogId) -> str:
    return (
        f"set [node] accept_replay_until = {last.index}, or "
        f"DENGINE_SM__NODE__ACCEPT_REPLAY_UNTIL={last.index}, for one start"
    )
