"""`tasks` and `timers`: list, retry and cancel the work that an application has scheduled."""

from __future__ import annotations

import json
from collections import Counter
from typing import TYPE_CHECKING, Any

import click

from dengine_sm._base import inputs
from dengine_sm.cli import _exit_codes
from dengine_sm.cli._app import command, example, main
from dengine_sm.cli._node_client import Ask, node_options, temporary_node_option
from dengine_sm.cli._output import print_result
from dengine_sm.cli._target import Use, json_option

if TYPE_CHECKING:
    from dengine_sm.client import Client

_TASK_ID = "6f1c2a9e-54d7-4b0a-9c3e-8d27f0b1a645"
_IDS_PER_COMMIT = 500
_NOT_FAILED = {"failing": "which the node retries by itself", "parked": "which are quarantined"}


@main.group(epilog=example("dengine-sm tasks list --target ./data --json"))
def tasks() -> None:
    """List, retry and cancel the tasks of an application; needs the role root.

    If one of the given IDs is wrong, `retry` and `cancel` change nothing.
    """


@main.group(epilog=example("dengine-sm timers list --target ./data --json"))
def timers() -> None:
    """List, retry and cancel the timers of an application; needs the role root.

    If one of the given IDs is wrong, `retry` and `cancel` change nothing.
    """


def _add_list(group: click.Group, summary: str, *columns: str) -> None:
    @command(f"dengine-sm {group.name} list --json", group=group, name="list", help=summary)
    @node_options(Use.READ)
    @temporary_node_option(needed_by="A Machine needs it only to show arguments.")
    @json_option
    def list_jobs(as_json: bool, ask: Ask) -> None:
        kind = str(group.name)
        found = ask(lambda client: _read(client, kind), lambda data: data.jobs(kind))
        head = ["id", "state", "due", "call", *columns]
        rows = [[_call(one) if name == "call" else one.get(name) for name in head] for one in found]
        print_result(as_json, found, [[*map(str.upper, head)], *rows])


async def _read(client: Client, kind: str) -> list[dict[str, Any]]:
    from dengine_sm.api.node_pb2 import ListJobsRequest, ListJobsResponse
    from dengine_sm.client._client import call_service

    request, found = ListJobsRequest(kind=kind), []
    while True:
        page = await call_service(client, request, ListJobsResponse, writes=False)
        found += [*map(json.loads, page.items_json)]
        if not page.cursor:
            return found
        request.after = page.cursor


def _call(job: dict[str, Any]) -> str:
    return f"{job['name']}({', '.join(f'{k}={v}' for k, v in job['arguments'].items())})"


def _tell_what_is_left(kind: str, action: str, states: Counter[str]) -> None:
    """Print which tasks or timers a `retry --failed` or `cancel --failed` has left alone.

    `--failed` selects only the state `failed`, not those that are still retried or are quarantined.
    A note is also printed if nothing was in the state `failed`.
    """
    notes = [] if states["failed"] else [f"no {kind} are in the state failed"]
    for state, meaning in _NOT_FAILED.items():
        if states[state]:
            notes.append(
                f"--failed leaves out {states[state]} in the state {state}, {meaning}; to {action} "
                f"them now, give their IDs, which '{kind} list' shows"
            )
    for note in notes:
        click.echo(note, err=True)


def _add_change(group: click.Group, action: str, done: str, summary: str, sample: str) -> None:
    kind = str(group.name)

    @command(f"dengine-sm {kind} {action} {sample}", group=group, name=action, help=summary)
    @click.argument("ids", metavar="[ID]...", nargs=-1)
    @click.option(
        "--failed",
        is_flag=True,
        help=f"In place of IDs: all {kind} in that state, {_IDS_PER_COMMIT} per commit.",
    )
    @node_options(Use.WRITE)
    @json_option
    def change_jobs(ids: tuple[str, ...], failed: bool, as_json: bool, ask: Ask) -> None:
        if failed == bool(ids):
            raise click.UsageError("expected either IDs or --failed")
        facts: list[dict[str, str]] = []

        async def change(client: Client, named: list[str]) -> None:
            from dengine_sm.api.node_pb2 import ChangeJobsRequest, ChangeJobsResponse
            from dengine_sm.client._client import call_service

            request = ChangeJobsRequest(kind=kind, action=action, ids=named)
            await call_service(client, request, ChangeJobsResponse)
            facts.extend({"id": id, "result": done} for id in named)

        async def change_failed(client: Client) -> None:
            # List all jobs first, so that a job that fails again is not retried a second time.
            named, listed = [], await _read(client, kind)
            for one in listed:
                if action == "retry" and (reason := one.get("cannot_retry")):
                    facts.append({"id": one["id"], "result": "skipped", "reason": reason})
                elif one["state"] == "failed":
                    named.append(one["id"])
            for start in range(0, len(named), _IDS_PER_COMMIT):
                await change(client, named[start : start + _IDS_PER_COMMIT])
            _tell_what_is_left(kind, action, Counter(one["state"] for one in listed))

        given = [*dict.fromkeys(map(inputs.printable, ids))]
        try:
            ask(change_failed if failed else lambda client: change(client, given))
        finally:  # earlier commits stay if a later one fails
            rows = [(one["id"], one["result"], one.get("reason")) for one in facts]
            print_result(as_json, facts, rows)
        if any("reason" in one for one in facts):
            click.get_current_context().exit(_exit_codes.NEGATIVE)


_LISTS = """With --json, each argument is JSON text of at most 500 characters. Without a running
node, the arguments are shown only with --machine."""
_TASKS = f"""List the tasks that have not succeeded.

Prints the id, state, next attempt, call, number of failures and last error of each. {_LISTS}"""
_TIMERS = f"""List the timers, with those of periodic commands.

Prints the id, state, due time, call, schedule, number of failures and last error of each. The
state is pending, failed, parked, or waiting for code. {_LISTS}"""
_RETRY_TASKS = """Attempt failing, failed or quarantined tasks now.

The count of failures stays, so a task at its limit gets one more attempt."""
_RETRY_TIMERS = """Run failed or quarantined timers now.

--failed skips the timers that the code cannot run, says why, and then exits with code 1.
`timers list --json` has the same reason in `cannot_retry`."""

_add_list(tasks, _TASKS, "failures", "error")
_add_change(tasks, "retry", "retried", _RETRY_TASKS, _TASK_ID)
_add_change(tasks, "cancel", "cancelled", "Delete tasks; one that is running runs on.", _TASK_ID)
_add_list(timers, _TIMERS, "schedule", "failures", "error")
_add_change(timers, "retry", "retried", _RETRY_TIMERS, "--failed")
_add_change(timers, "cancel", "cancelled", "Delete one-off timers, or dismiss failures.", "17 18")
