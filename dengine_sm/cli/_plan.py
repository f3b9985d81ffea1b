"""`plan`: what deploying a `Machine` class would do."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import attrs
import click
from click.core import ParameterSource

from dengine_sm._base import inputs
from dengine_sm.application import Machine
from dengine_sm.cli import _exit_codes
from dengine_sm.cli._app import example
from dengine_sm.cli._backup import fetch_backup
from dengine_sm.cli._output import _progress, print_result
from dengine_sm.cli._run import import_machine, load_node_config
from dengine_sm.cli._target import Ask, config_options, json_option, machine_option, node_options
from dengine_sm.cli._types import InputFile
from dengine_sm.errors import ConfigError

if TYPE_CHECKING:
    from dengine_sm.application._internal import Plan

_SHOWN_PROBLEMS = 20


@click.command(
    epilog=example(
        "dengine-sm plan --machine shop:Shop ./data",
        "dengine-sm plan --machine shop:Shop monday.tar --json --require-rollback",
        "dengine-sm plan --machine shop:Shop --target 127.0.0.1:9081",
    )
)
@click.argument("source", type=InputFile(exists=True), required=False)
@machine_option("The class to deploy.", required=True)
@click.option(
    "--require-rollback",
    is_flag=True,
    help="Exit with code 1 also if the deploy could not be rolled back.",
)
@node_options
@config_options
@json_option
def plan(
    source: Path | None,
    machine: str,
    require_rollback: bool,
    ask: Ask,
    as_json: bool,
    **options: Any,
) -> None:
    """Say what deploying a Machine class would do, and change nothing.

    SOURCE is a backup, or a data directory that is stopped or that `connect` hosts. Without it,
    --config or --data-dir name such a directory, or else the node at --target is asked for a
    backup. Every row that a converter or a new index concerns is checked. Exit code 1 if the
    deploy would fail.
    """
    context = click.get_current_context()
    has_target = context.get_parameter_source("target") is ParameterSource.COMMANDLINE
    is_backup = source is not None and not source.is_dir()
    places = [
        source,
        has_target,
        options["data_dir"] or (options["config_file"] and (is_backup or not source)),
    ]
    if sum(map(bool, places)) > 1:
        raise click.UsageError("expected only one of SOURCE, --target, and --config or --data-dir")
    if source is not None and not is_backup:
        options["data_dir"] = source
    if not issubclass(cls := import_machine(machine), Machine):
        raise ConfigError(f"--machine: expected a Machine, observed {cls.__name__}")
    with TemporaryDirectory(prefix="dengine-sm-") as name:
        file = source if source and is_backup else Path(name, "backup.tar")
        if not is_backup:
            fetch_backup(file, machine, ask, options)
        found = _plan_of(file, cls, Path(name), options)
    print_result(as_json, _facts(found), "\n".join(map(inputs.printable, _lines(found))))
    if found.problems or (require_rollback and not found.can_roll_back):
        context.exit(_exit_codes.NEGATIVE)


def _plan_of(file: Path, machine: Any, scratch: Path, options: dict[str, Any]) -> Plan:
    from dengine_sm._history.source import InBackup, range_of
    from dengine_sm.application._internal import Limits, plan_of
    from dengine_sm.cli._dump import rows_of

    log_range = range_of(InBackup(file, scratch), None, None)
    settings = load_node_config(**options).state_machine.options if options["config_file"] else {}
    limits = Limits(settings.get("max_key_bytes"), settings.get("max_value_bytes"))
    with (
        rows_of(log_range, scratch, machine) as rows,
        _progress(counts_bytes=False) as shown,
    ):
        task = shown.add_task("checking", total=None)

        def report(name: str, count: int, total: int) -> None:
            shown.update(task, description=f"checking {name}", completed=count, total=total)

        return plan_of(machine, rows, limits, report)


def _facts(found: Plan) -> dict[str, Any]:
    return {
        "can_deploy": not found.problems,
        "can_roll_back": found.can_roll_back,
        "changes": [*map(attrs.asdict, found.changes)],
        "problems": found.problems,
        "warnings": found.warnings,
        "newer_data": found.unknown,
    }


def _lines(found: Plan) -> list[str]:
    problems = found.problems[:_SHOWN_PROBLEMS]
    if len(found.problems) > _SHOWN_PROBLEMS:
        problems.append("more; --json lists them")
    sections = {
        "Changes:": [*map(str, found.changes)],
        "This is earlier code. It keeps what newer code has stored in:": found.unknown,
        "Warnings:": found.warnings,
        "Problems:": problems,
    }
    lines = [
        line
        for head, items in sections.items()
        if items
        for line in (head, *(f"  {one}" for one in items))
    ]
    if found.problems:
        return [*lines, "The deploy would fail, and change nothing."]
    if not found.changes:
        return [*lines, "The deploy would work, and leave the schema as it is."]
    way_back = "can be" if found.can_roll_back else "CANNOT be"
    return [*lines, f"The deploy would work, and {way_back} rolled back."]
