"""`plan`: what deploying a `Machine` class would do."""

from __future__ import annotations

from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import attrs
import click
from click.core import ParameterSource

from dengine_sm._base import inputs
from dengine_sm._connect.target import Directory
from dengine_sm.application import Machine
from dengine_sm.application._internal import Change, Limits, Plan, plan_of
from dengine_sm.cli import _exit_codes
from dengine_sm.cli._app import command
from dengine_sm.cli._backup import fetch_backup
from dengine_sm.cli._history_options import Past, past_options
from dengine_sm.cli._loading import import_machine, load_node_config
from dengine_sm.cli._output import print_result, progress_display
from dengine_sm.cli._target import config_options, json_option, machine_option, target_url
from dengine_sm.cli._types import InputFile, LogUrl
from dengine_sm.config import HistorySection
from dengine_sm.errors import ConfigError, StorageError

if TYPE_CHECKING:
    from dengine_sm._history.source import LogRange

_SHOWN_PROBLEMS = 20


@command(
    "dengine-sm plan --machine shop:Shop --from ./data",
    "dengine-sm plan --machine shop:Shop monday.tar --json --require-rollback",
    "dengine-sm plan --machine shop:Shop --target 127.0.0.1:9081",
)
@click.argument("source", type=InputFile(exists=True, takes_url=True), required=False)
@machine_option("The class to deploy.", required=True)
@click.option(
    "--require-rollback",
    is_flag=True,
    help="Exit with code 1 also if the deploy could not be rolled back.",
)
@past_options
@config_options
@json_option
def plan(
    source: Path | LogUrl | None,
    machine: str,
    require_rollback: bool,
    past: Past,
    as_json: bool,
    **options: Any,
) -> None:
    """Say what deploying a Machine class would do, and change nothing.

    SOURCE is another way to give --from. Without either, --config or --data-dir name the data, or
    else the node at --target is asked for a backup. Every row that a converter or a new index
    concerns is checked. Exit code 1 if the deploy would fail.
    """
    from dengine_sm.cli._dump import rows_of

    context = click.get_current_context()
    has_target = context.get_parameter_source("target") is ParameterSource.COMMANDLINE
    path = source or context.params["path"]
    is_place = (isinstance(path, LogUrl) or (path and path.is_dir())) and not Past(path).continuous
    # With a directory or a URL as the source, --config only says which log and limits it has.
    is_configured = options["data_dir"] or (options["config_file"] and not is_place)
    if sum(map(bool, [source, context.params["path"], has_target, is_configured])) > 1:
        raise click.UsageError(
            "expected only one of SOURCE, --from, --target, and --config or --data-dir"
        )
    if is_place or not (path or is_configured):
        path, options["data_dir"] = None, path or target_url()
    elif isinstance(path, Path) and path.suffix.lower() == ".toml":
        path, options["config_file"] = None, path
    if not issubclass(cls := import_machine(machine), Machine):
        raise ConfigError(f"--machine: expected a Machine, observed {cls.__name__}")
    settings = load_node_config(**options).state_machine.options if options["config_file"] else {}
    limits = Limits(settings.get("max_key_bytes"), settings.get("max_value_bytes"))
    with ExitStack() as stack:
        in_place = _read_in_place(stack, options, cls.data_name)
        if in_place is None and path is None:
            assert past.ask is not None
            path = Path(stack.enter_context(TemporaryDirectory(prefix="dengine-sm-")), "backup")
            fetch_backup(path, machine, past.ask, options)
        log_range, scratch = in_place or stack.enter_context(Past(path).log_range(None, None))
        rows = stack.enter_context(rows_of(log_range, scratch, cls))
        shown = stack.enter_context(progress_display(counts_bytes=False))
        task = shown.add_task("checking", total=None)

        def report(name: str, count: int, total: int) -> None:
            shown.update(task, description=f"checking {name}", completed=count, total=total)

        found = plan_of(cls, rows, limits, report)
    if options["config_file"]:  # only `connect` stores a retention, and the default replaces none
        directory = Directory(load_node_config(**options), is_configured=True)
        old, new = directory.stored_history(), directory.config.history
        if new not in (old, HistorySection()) and directory.socket.parent.is_dir():
            text = f"changes the retention from {attrs.asdict(old)} to {attrs.asdict(new)}"
            found.changes.append(Change("retention", "history", text))
    print_result(as_json, _facts(found), "\n".join(map(inputs.printable, _lines(found))))
    if found.problems or (require_rollback and not found.can_roll_back):
        context.exit(_exit_codes.NEGATIVE)


def _read_in_place(
    stack: ExitStack, options: dict[str, Any], data_name: str
) -> tuple[LogRange, Path] | None:
    """Return the configured log's range up to the present, with a temporary directory.

    None means that a node has to make a backup. It can read the log of any plugin, and it explains
    why a directory is of no use to a class.
    """
    from dengine_sm._history.source import NoHistoryError

    if options["config_file"] or options["data_dir"]:
        past = Past(None, config=load_node_config(**options, require_data=True))
        with suppress(NoHistoryError, StorageError):
            log_range, scratch = stack.enter_context(past.log_range(None, None))
            if log_range.data_name == data_name:
                return log_range, scratch
    return None


def _facts(found: Plan) -> dict[str, Any]:
    return {
        "can_deploy": not found.problems,
        "can_roll_back": found.can_roll_back,
        "changes": [*map(attrs.asdict, found.changes)],
        "waiting": [*map(attrs.asdict, found.waiting)],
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
        "These wait until the nodes with other code have stopped:": [*map(str, found.waiting)],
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
