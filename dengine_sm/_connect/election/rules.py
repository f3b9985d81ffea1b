"""Decides which process hosts the node of a directory, and whether its code is deployed.

Every process follows the same rules. One that serves counts as having sent a command. What they
infer from the commands and queries of other processes is frozen, as in `inferred_service.py`.

- Newer code takes the node over, but only after its process has sent a command, or has needed its
  own code for a query. A script that only reads leaves a running service alone.
- Code with another schema checks its deploy before it challenges the host; see `preparation.py`.
- The host deploys its code when a process with that code has sent a command, or when no process
  has other code. A timer that is due is reason enough, unless the deploy loses something.
- A process sets the retention at most once, so no reconnect or takeover brings an old one back.
  A longer one also takes effect when its process hosts, and no live process has other code.
- When an older worker takes over, its schedules return, unless a newer live process declares the
  stored ones. Only a newer process edits a schedule that a live process declares.
- A call of `serve()` takes the node over once, so that its start deploys, unless the host has
  deployed the same code in that way, or has a higher version or a subclass. In a rollback that
  gives way, only the first worker does so.
- A client never claims the node, that is, never asks to host it.
- A host that is not the service leaves the node to a process that is, or that can become it.
- A host whose code would answer other processes wrongly gives way to them.

`decide` changes nothing and does no I/O of its own. `WorkerState` reports events to it, and the
`ElectionLoop` carries out the actions that it returns.
"""

from __future__ import annotations

from enum import Enum, StrEnum, auto
from typing import Protocol, TypeAlias, assert_never

import attrs

from dengine_sm._connect.election.fingerprint import CodeFingerprint, GivesWay


@attrs.frozen
class Candidate:
    """This process, as far as the election is concerned."""

    code: CodeFingerprint
    may_run_node: bool = True
    """False if this process cannot open the storage."""
    is_client: bool = False
    """Whether it has yet to call `serve()`, or has `host=False`."""
    primary: CodeFingerprint | None = None
    """The code of another process that hosts, while this one sends its calls there."""
    failure: Exception | None = None
    """The reason why this process could not start the node, or deploy its code."""
    is_starting: bool = False
    is_superseded: bool = False
    """Whether another process should host next."""
    is_outranked: bool = False
    """Whether this process has left the node to the service."""
    insists: bool = False
    """Whether a call needs this code although it awaits a deploy, so that it must not give way."""
    has_set_retention: bool = False
    warned_of: CodeFingerprint | None = None
    """The other code that answers this process's queries, once the log has said so."""

    @property
    def has_other_code(self) -> bool:
        """Whether another process hosts, with other code."""
        return self.primary is not None and self.code.is_edit_of(self.primary)

    @property
    def has_newer_code(self) -> bool:
        """Whether another process hosts, with older code."""
        if self.primary is None or not self.code.is_edit_of(self.primary):
            return False
        return attrs.evolve(self.code, gives_way=GivesWay.NO).is_newer_than(self.primary)


class Others(Protocol):
    """The live processes. Each answer reads files, so `decide` asks only where it has to."""

    def have_other_schema(self) -> bool:
        """Tell whether any of them has, or may have, another schema or other schedules."""
        ...

    def have_commanded(self) -> bool:
        """Tell whether this one, or one with its schema and schedules, has sent a command."""
        ...


class Happened(StrEnum):
    """An event without data. The deployer reports the last seven by their values."""

    NODE_STARTING = auto()
    NODE_START_ENDED = auto()
    NODE_SERVING = auto()
    CHALLENGED = auto()
    """A standby has asked this process to step down."""
    OUTRANKED = auto()
    """This process hosts and is not the service, but a standby is, or can become it."""
    PRIMARY_LOST = auto()
    """The connection to the other process that hosted has ended."""
    NODE_FREE = auto()
    """The last host, which may be this process, has released the directory."""
    COMMAND_CALLED = auto()
    QUERY_FORWARDED = auto()
    PRIMARY_ANSWERS = auto()
    """The host gets a query of this process, or takes over the queries sent to the one before."""
    OWN_CODE_NEEDED = auto()
    """A command is about to be sent, or the host could not answer a query."""
    STARTED_OUTDATED = auto()
    """The stored schema has something that this code does not know."""
    STARTED_WITH_DROPS = auto()
    """Deploying this code would drop stored data."""
    UP_TO_DATE = auto()
    """After a deploy, this code knows the whole stored schema."""
    DEPLOY_POSSIBLE = auto()
    """Commands have arrived, and they also run correctly without a deploy."""
    DEPLOY_NEEDED = auto()
    """This code cannot run a command or a timer correctly without a deploy."""
    TIMER_DUE = auto()
    """No command has asked for the deploy, but a timer is due or this code has a new schedule."""
    LOSS_POSSIBLE = auto()
    """Such a deploy could drop data, begin a version, or end a schedule with a missed run."""


@attrs.frozen
class PrimaryMet:
    """Another process hosts, and has sent its code."""

    code: CodeFingerprint
    must_deploy: bool = False
    """Whether a call of `serve()` in this process waits for its deploy."""
    gave_way_ns: int = 0
    """When the last live worker began to serve that has this process's code, and gives way."""


@attrs.frozen
class SuccessorAnnounced:
    """The host steps down for a process with this code."""

    code: CodeFingerprint


@attrs.frozen
class Failed:
    """This process could not start the node, or deploy its code."""

    error: Exception


@attrs.frozen
class RetentionCompared:
    """This process declares a retention, and has compared it with the stored one."""

    is_settled: bool
    """Whether the two are equal, or a newer live process declares the stored one."""
    is_longer: bool
    is_deploying: bool = False
    """Whether commands are deploying this process's code."""


Event: TypeAlias = Happened | PrimaryMet | SuccessorAnnounced | Failed | RetentionCompared


class Action(Enum):
    """What this process does next."""

    NOTHING = auto()
    FOLLOW = auto()
    """Send calls to the host."""
    CHALLENGE = auto()
    """Ask the host to step down, and hold calls back so that its older code does not run them."""
    HOLD_CALLS = auto()
    """Hold calls back without a challenge, because this process could not take over."""
    REJOIN = auto()
    """Hang up, and meet the host again with the new claim."""
    STEP_DOWN = auto()
    DEPLOY = auto()
    STORE_RETENTION = auto()
    WARN = auto()
    """Log that other code runs this process's queries."""
    COMPETE = auto()
    """Try to take the directory's lock at once."""
    DEFER = auto()
    """Pause, so that other processes try the lock first."""
    DEFER_LONGER = auto()
    """Pause for longer, so that even those that defer try first."""


Decision: TypeAlias = tuple[Candidate, Action]


def decide(own: Candidate, others: Others, event: Event) -> Decision:
    """Return the state of this process after an event, and what it has to do."""
    match event:
        case Happened.COMMAND_CALLED | Happened.OWN_CODE_NEEDED | Happened.QUERY_FORWARDED if (
            own.is_client
        ):
            return own, Action.NOTHING
        case Happened.COMMAND_CALLED:
            return (own, Action.NOTHING) if own.code.has_commanded else _claim(own)
        case Happened.OWN_CODE_NEEDED:
            return _insist(own)
        case Happened.QUERY_FORWARDED:
            is_later_version = own.primary is not None and own.code.version > own.primary.version
            return _insist(own) if is_later_version else (own, Action.NOTHING)
        case Happened.PRIMARY_ANSWERS:
            other, known = own.primary if own.has_other_code else None, own.warned_of
            is_news = other is not None and (known is None or other.is_edit_of(known))
            return attrs.evolve(own, warned_of=other), Action.WARN if is_news else Action.NOTHING

        case PrimaryMet(primary, True, gave_way_ns) if gave_way_ns > primary.loaded_ns and (
            own.code.is_edit_of(primary)
        ):
            # That worker has deployed this code, and a start here would give way too.
            code = attrs.evolve(own.code, gives_way=GivesWay.OUTDATED)
            return decide(attrs.evolve(own, code=code), others, PrimaryMet(primary))
        case PrimaryMet(primary, must_deploy):
            if must_deploy and own.code.is_edit_of(primary):  # that may have started since the call
                own = attrs.evolve(own, code=own.code.served())
            own = attrs.evolve(own, is_superseded=primary.supersedes(own.code))
            is_needed = (
                must_deploy and own.may_run_node and not (primary.is_served or own.is_superseded)
            )
            if not (is_needed or own.code.supersedes(primary)):
                return attrs.evolve(own, primary=primary, failure=None), Action.FOLLOW
            # Code that cannot start interrupts the service only once.
            can_start = own.may_run_node and own.failure is None
            return own, Action.CHALLENGE if can_start else Action.HOLD_CALLS
        case SuccessorAnnounced(successor):
            # A reader with the successor's code would lose the node to the earlier host again.
            defers = successor.supersedes(own.code) or not own.code.has_commanded
            return attrs.evolve(own, is_superseded=defers), Action.NOTHING
        case Happened.PRIMARY_LOST:
            return attrs.evolve(own, primary=None), Action.NOTHING
        case Happened.NODE_FREE:
            # The pause is finite, because the successor may die before it hosts.
            if own.is_outranked and not own.code.has_commanded:
                return own, Action.DEFER_LONGER
            is_second = own.is_superseded or own.failure is not None
            gives_way = bool(own.code.gives_way) and others.have_other_schema()
            return own, (Action.COMPETE, Action.DEFER, Action.DEFER_LONGER)[is_second + gives_way]

        case Happened.NODE_STARTING | Happened.NODE_START_ENDED:
            return attrs.evolve(own, is_starting=event is Happened.NODE_STARTING), Action.NOTHING
        case Happened.NODE_SERVING:
            return attrs.evolve(
                own, failure=None, is_superseded=False, is_outranked=False, warned_of=None
            ), Action.NOTHING
        case Happened.CHALLENGED:
            return attrs.evolve(own, is_superseded=True), Action.STEP_DOWN
        case Happened.OUTRANKED:
            return attrs.evolve(own, is_outranked=True), Action.STEP_DOWN
        case Failed(error):
            return attrs.evolve(own, failure=error), Action.NOTHING

        case Happened.STARTED_OUTDATED:
            return _give_way(own, others, GivesWay.OUTDATED)
        case Happened.UP_TO_DATE:
            return _give_way(own, others, GivesWay.NO)
        case Happened.DEPLOY_POSSIBLE | Happened.TIMER_DUE:
            return own, Action.DEPLOY if _may_deploy(others) else Action.NOTHING
        case Happened.LOSS_POSSIBLE:
            return own, Action.DEPLOY if others.have_commanded() else Action.NOTHING
        case RetentionCompared():
            return _set_retention(own, others, event)
        case Happened.STARTED_WITH_DROPS if _may_deploy(others):
            return own, Action.NOTHING  # only a command may make a rollback impossible
        case Happened.DEPLOY_NEEDED if _may_deploy(others):
            return own, Action.DEPLOY
        case Happened.STARTED_WITH_DROPS | Happened.DEPLOY_NEEDED:
            return _give_way(own, others, GivesWay.AWAITS_DEPLOY)
    assert_never(event)


def _may_deploy(others: Others) -> bool:
    return others.have_commanded() or not others.have_other_schema()


def _set_retention(own: Candidate, others: Others, event: RetentionCompared) -> Decision:
    """Store the retention with this process's deploy. A shorter one loses data, as a drop does."""
    done = attrs.evolve(own, has_set_retention=True)
    if event.is_settled or own.has_set_retention or own.is_client:
        return done, Action.NOTHING
    is_harmless = event.is_longer and own.primary is None and not others.have_other_schema()
    if not own.has_other_code and (own.code.has_commanded or event.is_deploying or is_harmless):
        return done, Action.STORE_RETENTION
    return own, Action.NOTHING


def _give_way(own: Candidate, others: Others, reason: GivesWay) -> Decision:
    """Rank this code below other code, and leave the node to a process that has such code."""
    if own.is_starting and (own.insists or reason == own.code.gives_way):
        return own, Action.NOTHING  # otherwise no process might ever host
    own = attrs.evolve(own, code=attrs.evolve(own.code, gives_way=reason), insists=False)
    if reason and others.have_other_schema():
        return attrs.evolve(own, is_superseded=True), Action.STEP_DOWN
    return own, Action.NOTHING


def _insist(own: Candidate) -> Decision:
    """Claim the node for a call that needs this code, even if this process has given way."""
    if own.primary is not None and own.code.gives_way == GivesWay.AWAITS_DEPLOY:
        code = attrs.evolve(own.code, gives_way=GivesWay.NO)
        return _claim(attrs.evolve(own, code=code, insists=True))
    return (own, Action.NOTHING) if own.primary is None or own.code.has_commanded else _claim(own)


def _claim(own: Candidate) -> Decision:
    """Stop counting as a process that only reads, and have the host's rank compared again."""
    own = attrs.evolve(own, code=attrs.evolve(own.code, has_commanded=True))
    if own.primary is not None and (own.has_other_code or own.code.supersedes(own.primary)):
        return attrs.evolve(own, primary=None, is_superseded=False), Action.REJOIN
    return own, Action.NOTHING
