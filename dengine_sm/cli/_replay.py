"""`verify --replay`: tries a custom machine's new code on the commands that its log retains."""

from __future__ import annotations

import click

from dengine_sm._base.text.inputs import printable
from dengine_sm._base.text.points_in_time import Moment
from dengine_sm._tools.replay import Replayed, replay_answers
from dengine_sm.cli import _exit_codes
from dengine_sm.cli._output import print_result, progress_bar
from dengine_sm.cli._target import Target
from dengine_sm.cli._temporary_state import second_state
from dengine_sm.config import with_switches
from dengine_sm.errors import ConfigError
from dengine_sm.log._local_metadata import readable
from dengine_sm.plugins._loader.source import MachineSource
from dengine_sm.plugins._locations.parsing import Kind


def verify_replay(
    target: Target,
    source: MachineSource,
    since: Moment | None,
    as_json: bool,
    branch: int | None = None,
) -> None:
    """Replay the target's log with the code in `source`, and print how the answers compare.

    Exit with an error code if an answer differs, if the replay fails, if a start would be refused
    for lack of the old rules, or if nothing was compared. Comparing only rejections counts as
    nothing, unless every replayed command was compared.
    """
    data = target.data()
    if data.kind not in (Kind.DIRECTORY, Kind.LOG, Kind.BACKUP):
        raise ConfigError(
            f"--replay: {data} is {data.kind.value}, which has no recorded answers; expected the "
            "service's data directory, its log's URL, or its continuous backup"
        )
    if branch and data.kind is not Kind.BACKUP:
        raise click.UsageError("--branch: expected a continuous backup")

    data.require_data()

    config = with_switches(target.config())
    where = config if data.kind is Kind.LOG else data
    accepted_until = config.node.accept_replay_until
    with second_state(source), progress_bar("replaying") as advance:
        outcome = replay_answers(where, source, since, advance, branch, accepted_until)

    code = _exit_codes.OK
    problem = ""
    difference = outcome.difference
    if difference or outcome.failure or outcome.refusal:
        code = _exit_codes.NEGATIVE
        problem = "\n".join(filter(None, _failures(outcome)))
    elif not outcome.compared or (
        outcome.compared < outcome.replayed and not outcome.has_compared_value
    ):
        code = _exit_codes.NOT_COMPARED
        problem = _why_nothing(outcome, since)

    facts = {
        "path": str(data),
        "replayed": outcome.replayed,
        "compared": outcome.compared,
        "without_answer": outcome.without_value,
        "difference": difference
        and {
            "first": difference.first,
            "last": difference.last,
            "host": readable(difference.node) or None,
        },
        "left_out_until": outcome.left_out_until or None,
        "problem": problem or None,
    }

    noun = "command" if outcome.replayed == 1 else "commands"
    commands = f"{outcome.replayed} {noun}"
    text = (
        f"{source.name!r} has replayed {commands}, and compared the answers of {outcome.compared}"
    )
    if outcome.without_value:
        text += f"; {outcome.without_value} return no answer"
    if outcome.left_out_until:
        text += (
            f"\nthe commands up to the log index {outcome.left_out_until} are left out: this code "
            "does not replay them as their earlier version did. A later snapshot has them, so only "
            "a restore to that time needs the earlier code"
        )
    text += f"\n{problem or 'they are the same as the recorded ones'}"
    # After a failure, the counts are left out, because they end before the failed command.
    print_result(as_json, facts, problem if outcome.failure else text)
    if code:
        raise click.exceptions.Exit(code)


def _failures(found: Replayed) -> list[str]:
    refusal = found.refusal and f"a start of this code would be refused: {found.refusal}"
    if (diff := found.difference) is None:
        return [found.failure, refusal]

    host = f"the host {printable(readable(diff.node))}" if diff.node else "the service"
    skip = f"--since {found.next_snapshot}"
    if not found.next_snapshot:
        skip = "--since with the log index of the next snapshot"
    advice = "If you have changed a rule, raise the number in snapshot_format."
    if found.earlier_version:
        host += f" with {found.earlier_version!r}"
        advice = (
            "If you have changed that rule on purpose, that is to be expected: this code does not "
            "list that version in same_commands_as, so it starts only after a clean stop of all "
            "old hosts."
        )
    if found.claims_earlier_rules:
        advice = (
            "This code lists that version in same_commands_as, so it has to keep the old rule "
            "while the entry's format names that version."
        )

    return [
        f"this code answers a command at {diff.place} differently than {host} did; "
        f"'dengine-sm history --since {diff.first} --until {diff.last}' shows it. {advice} "
        "Otherwise apply is not deterministic, or "
        f"this is an earlier incident, which you can skip: add {skip}",
        found.failure,
        refusal,
    ]


def _why_nothing(found: Replayed, since: Moment | None) -> str:
    what = "nothing but rejections" if found.compared else "nothing"
    return f"{what} was compared: {_cause(found, since)}"


def _cause(found: Replayed, since: Moment | None) -> str:
    if found.other_version:
        return (
            f"the commands are those of {found.other_version!r}, and this code replays only its "
            "own version, and the earlier ones in readable_formats"
        )

    if not found.replayed:
        where = f"from {since} on" if since else "that this code can replay"
        return f"the log retains no command {where}"

    if found.without_value + found.compared == found.replayed:
        return "apply returns no answers; let it return what the command has changed"
    return (
        "no answer to these commands is recorded. A shared log has none from releases before "
        "0.8.0, and a continuous backup none from releases before 0.15.0"
    )
