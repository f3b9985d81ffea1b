"""Opens the past of a custom state machine, and tells how far its recorded answers confirm it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import NoReturn, TypeVar

import click

from dengine_sm._adapters.traits import traits_of
from dengine_sm._base.format_names import MachineKind, kind_of
from dengine_sm._base.installation import installed_entry_points
from dengine_sm._base.system.scratch import temporary_directory
from dengine_sm._base.text.inputs import printable
from dengine_sm._base.text.points_in_time import Moment
from dengine_sm._tools.history.source import LogRange, read_errors
from dengine_sm._tools.missing_options import source_for_tool
from dengine_sm._tools.past import Findings, OtherRulesError, Past
from dengine_sm._tools.replay_loop import open_history, require_separate_states
from dengine_sm.cli._history_options import explain_end
from dengine_sm.cli._import_class import (
    MissingCodeError,
    import_machine,
    require_backend,
    with_noted_backend,
)
from dengine_sm.cli._output import answer_no, progress_bar
from dengine_sm.cli._target import Target
from dengine_sm.cli._temporary_state import second_state
from dengine_sm.errors import ConfigError
from dengine_sm.log._answer_comparison import Told
from dengine_sm.log._local_metadata import readable
from dengine_sm.node._backup.reader import despite_expiry
from dengine_sm.node._state.data_directory import stored_by
from dengine_sm.plugins import GROUP
from dengine_sm.plugins._loader.load import ON
from dengine_sm.plugins._loader.source import MachineSource
from dengine_sm.plugins._locations.parsing import Kind

T = TypeVar("T")

QUERIES_ARE_UNCONFIRMED = "a query's answer is never recorded, so it is unconfirmed"

_WAYS = {
    MachineKind.APPLICATION: (
        "a Machine. 'dengine-sm history --field NAME --key KEY' lists its changes, "
        "'dengine-sm dump --at MOMENT' prints an earlier state, and connect(..., readonly=True, "
        "at=MOMENT) runs its queries there"
    ),
    MachineKind.KEY_VALUE: (
        "a key-value store. 'dengine-sm history --key KEY' lists its writes, and 'dengine-sm dump "
        "--at MOMENT' prints an earlier state"
    ),
}
"""How to ask the past of the built-in machines."""


def with_past(target: Target, branch: int | None, option: str, work: Callable[[Past], T]) -> T:
    """Return what `work` makes of a target's past; errors name `option` as what has asked for it.

    `work` is called again if a continuous backup loses objects while they are read.
    """
    data = target.data()
    if data.kind is Kind.SERVERS:
        raise ConfigError(
            f"{option}: {data} is the address of a server, which sends no recorded answers; give "
            "as --target its data directory, its .toml file, its log's URL, or its backup"
        )
    if branch is not None and data.kind is not Kind.BACKUP:
        raise click.UsageError("--branch: expected a continuous backup")

    data.require_data()
    where = target.config() if data.kind is Kind.LOG else data

    def attempt() -> T:
        with (
            ExitStack() as handlers,  # they have to outlast the removal of the directory
            temporary_directory() as scratch,
            read_errors(),
            open_history(where, scratch, branch) as history,
        ):
            if history.format and (way := _WAYS.get(kind_of(history.format))):
                raise ConfigError(f"{option}: expected a custom state machine, observed {way}")

            source = _code_for(target, history.format, option)
            handlers.enter_context(second_state(source))
            return work(Past(history, source))

    return despite_expiry(attempt)


def _code_for(target: Target, format: str, option: str) -> MachineSource:
    """Load the machine that the command line or the configuration names, or the stored one."""
    data = target.data()
    require_backend(target.plugin, data)
    config = target.config_of_data()

    stored = ""
    if data.kind is Kind.DIRECTORY:
        config = with_noted_backend(config)
        stored = stored_by(data.path).partition(ON)[0]

    if target.plugin.machine is not None:
        chosen = import_machine(target.plugin.machine)
    elif config.state_machine.is_given("backend"):
        chosen = config.state_machine.backend
    elif stored in installed_entry_points(GROUP).names:
        chosen = stored
    else:
        reason = (
            f"and {option} runs its code; add --machine MODULE:CLASS or --backend NAME, or give as "
            "--target a .toml file that names its backend"
        )
        raise MissingCodeError(data, format, reason=reason)

    source = source_for_tool(config, chosen)
    if not traits_of(source.sample()).is_versioned_by_node:
        raise ConfigError(f"{option}: {source.name!r} is no custom state machine")
    require_separate_states(source, option)
    return source


def query_at(
    target: Target, query: bytes, more_words: Sequence[str], moment: Moment, branch: int | None
) -> tuple[bytes, str]:
    """Return a query's answer at a moment, and the warning about it, which may be empty."""

    def ask(past: Past) -> tuple[bytes, str]:
        if more_words:  # this is checked late, because a `Machine` needs other advice
            raise click.UsageError("expected a custom query as one word, in quotes")

        log_range = past.range_at(moment)
        explain_end(log_range, moment)
        with progress_bar("replaying") as report:
            answer, findings = past.ask(log_range, query, report)

        require_agreement(findings, log_range, past, "--at")
        assert answer is not None
        click.echo(f"{summary_of(findings)}; {QUERIES_ARE_UNCONFIRMED}", err=True)
        warnings = [*doubts_of(findings), *gaps_of(findings, log_range)]
        warn(warnings)
        return answer, "; ".join(warnings)

    return with_past(target, branch, "--at", ask)


def require_agreement(findings: Findings, log_range: LogRange, past: Past, end_option: str) -> None:
    """End the command if the replay has not reached the service's state at the end of its range.

    `end_option` is the option with which the user chooses that end.
    """
    if (difference := findings.difference) is not None:
        doubt = "from there on is not"
        if difference.first > log_range.last.index:
            doubt = (
                f"at log index {log_range.last.index}, which no earlier answer shows, may not be"
            )

        advice = "Use the code that ran then"
        snapshot = findings.next_snapshot
        if snapshot and end_option == "--at":
            advice += f", or ask from the next snapshot on: --at {snapshot}"
        elif 0 < snapshot < log_range.last.index:
            advice += f", or go on after the next snapshot: --since {snapshot + 1}"
        _fail(f"{_differs(difference)}, so its state {doubt} the service's. {advice}")

    if findings.failure:
        _fail(findings.failure)

    if (entry := findings.other_rules) is not None:
        end = entry.log_index - 1
        has_entries = end_option == "--at" or end > log_range.first.index
        raise OtherRulesError(entry, past.own_version, f"{end_option} {end}" if has_entries else "")


def _differs(told: Told) -> str:
    host = f"the host {readable(told.node)}" if told.node else "the service"
    return f"this code answers a command at {told.place} differently than {host} did"


def _fail(reason: str) -> NoReturn:
    answer_no(printable(f"error: {reason}"))


def summary_of(findings: Findings) -> str:
    """Say how many answers of a replay without a difference were compared."""
    return (
        f"recorded answers agree with {findings.compared} of {findings.replayed} replayed commands"
    )


def doubts_of(findings: Findings) -> list[str]:
    """Return a warning for each difference that has not failed the replay."""
    doubts = []
    if (objection := findings.objection) is not None:
        if objection.is_outvoted:
            reason = "That host was outvoted, and its state was dropped"
        else:
            reason = "Nothing shows whose answers the callers have got"
        doubts.append(f"{_differs(objection.told)}. {reason}, so these answers are unconfirmed")

    if (later := findings.later_difference) is not None:
        doubts.append(f"later on, {_differs(later)}, so its state may already be wrong here")
    return doubts


def gaps_of(findings: Findings, log_range: LogRange) -> list[str]:
    """Return a warning of the changes that no recorded answer shows, if there are any."""
    gaps = []
    if findings.may_have_deadlines:
        gaps.append("what has happened at deadlines")
    if uncompared := findings.replayed - findings.compared:
        gaps.append(f"what {uncompared} of the replayed commands did")
    if findings.last_value < log_range.last.index:
        gaps.append(f"the state after log index {findings.last_value}")
    if not gaps:
        return []
    return [f"no recorded answer shows {', or '.join(gaps)}, so edited code may go unnoticed"]


def warn(warnings: Sequence[str]) -> None:
    """Print warnings."""
    for warning in warnings:
        click.echo(printable(f"warning: {warning}"), err=True)
