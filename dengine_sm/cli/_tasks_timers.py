"""`tasks` and `timers`: list, retry and cancel the work that an application has scheduled."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

import click

from dengine_sm._base.text import inputs
from dengine_sm.cli import _exit_codes
from dengine_sm.cli._app import command, example, main
from dengine_sm.cli._node_client import Ask, node_options
from dengine_sm.cli._output import print_result
from dengine_sm.cli._target import Use, json_option

if TYPE_CHECKING:
    from dengine_sm.client import Client

_TASK_ID = "6f1c2a9e-54d7-4b0a-9c3e-8d27f0b1a645"
_OF_A_FUNCTION = "--failed --function send_receipt"
_IDS_PER_COMMIT = 500
_MOST_PAGES = 100
"""How many pages of the task list `_functions_of` reads at most.

The limit keeps a long list from delaying a `retry` or `cancel` of given IDs.
"""
_NOT_FAILED = {"failing": "which the node retries by itself", "parked": "which are quarantined"}


@main.group(epilog=example("dengine-sm tasks list --target ./data --json"))
def tasks() -> None:
    """List, retry and cancel the tasks of an application; needs the role root.

    If one of the given IDs is wrong, `retry` and `cancel` change nothing. They print on stderr how
    many tasks of each function they have changed.
    """


@main.group(epilog=example("dengine-sm timers list --target ./data --json"))
def timers() -> None:
    """List, retry and cancel the timers of an application; needs the role root.

    If one of the given IDs is wrong, `retry` and `cancel` change nothing.
    """


def _add_list(group: click.Group, summary: str, *columns: str) -> None:
    @command(f"dengine-sm {group.name} list --json", group=group, name="list", help=summary)
    @node_options(Use.READ, needs_machine="A Machine needs it only to show arguments.")
    @json_option
    def list_jobs(as_json: bool, ask: Ask) -> None:
        kind = str(group.name)
        jobs = ask(lambda client: _read(client, kind), lambda data: data.jobs(kind))
        head = ["id", "state", "due", "call", *columns]
        rows: list[list[Any]] = []
        for job in jobs:
            rows.append([_call(job) if name == "call" else job.get(name) for name in head])
        print_result(as_json, jobs, [[*map(str.upper, head)], *rows])


async def _pages(client: Client, kind: str) -> AsyncIterator[list[dict[str, Any]]]:
    from dengine_sm._rpc.api.node_pb2 import ListJobsRequest, ListJobsResponse
    from dengine_sm.client._client import call_service

    request = ListJobsRequest(kind=kind)
    while True:
        page = await call_service(client, request, ListJobsResponse, writes=False)
        yield [*map(json.loads, page.items_json)]
        if not page.cursor:
            return
        request.after = page.cursor


async def _read(client: Client, kind: str) -> list[dict[str, Any]]:
    return [job async for page in _pages(client, kind) for job in page]


async def _functions_of(client: Client, ids: set[str]) -> dict[str, str]:
    """Return the function name of each task in `ids`, by the task's ID.

    A task that is not on the first `_MOST_PAGES` pages of the task list is left out.
    """
    functions: dict[str, str] = {}
    pages = 0
    async for page in _pages(client, "tasks"):
        functions |= {task["id"]: task["name"] for task in page if task["id"] in ids}
        pages += 1
        if len(functions) == len(ids) or pages == _MOST_PAGES:
            break
    return functions


def _select(listed: list[dict[str, Any]], functions: tuple[str, ...]) -> list[dict[str, Any]]:
    """Return the tasks of the given functions, and name each function that has no failed task."""
    failed = sorted({task["name"] for task in listed if task["state"] == "failed"})
    others = f"; functions with failed tasks: {', '.join(failed)}" if failed else ""
    for name in sorted({*functions}.difference(failed)):
        click.echo(f"no tasks of {name!r} are in the state failed{others}", err=True)
    return [task for task in listed if task["name"] in functions]


def _tell_counts(done: str, functions: Counter[str | None]) -> None:
    for name, count in functions.most_common():
        which = f"of {name}" if name else "whose function was not looked up"
        noun = "task" if count == 1 else "tasks"
        click.echo(f"{done} {count} {noun} {which}", err=True)


def _call(job: dict[str, Any]) -> str:
    return (
        f"{job['name']}({', '.join(f'{name}={value}' for name, value in job['arguments'].items())})"
    )


def _tell_what_is_left(kind: str, action: str, states: Counter[str]) -> None:
    """Print which tasks or timers a `retry --failed` or `cancel --failed` has left alone.

    `--failed` selects only the state `failed`. It leaves out the tasks or timers that the node
    still retries by itself, and the quarantined ones.
    """
    for state, meaning in _NOT_FAILED.items():
        if states[state]:
            click.echo(
                f"--failed leaves out {states[state]} in the state {state}, {meaning}; to {action} "
                f"them now, give their IDs, which '{kind} list' shows",
                err=True,
            )


_FUNCTION = click.Option(
    ["--function", "functions"],
    metavar="NAME",
    multiple=True,
    help="With --failed: only the tasks of this function, as `tasks list` names it; repeatable.",
)


def _add_change(group: click.Group, action: str, done: str, summary: str, *samples: str) -> None:
    kind = str(group.name)
    examples = [f"dengine-sm {kind} {action} {sample}" for sample in samples]
    params = [_FUNCTION] if group is tasks else []

    @command(*examples, group=group, name=action, help=summary, params=params)
    @click.argument("ids", metavar="[ID]...", nargs=-1)
    @click.option(
        "--failed",
        is_flag=True,
        help=f"In place of IDs: all {kind} in that state, {_IDS_PER_COMMIT} per commit.",
    )
    @node_options(Use.WRITE)
    @json_option
    def change_jobs(
        ids: tuple[str, ...], failed: bool, as_json: bool, ask: Ask, functions: tuple[str, ...] = ()
    ) -> None:
        if functions and not failed:
            raise click.UsageError("--function selects among the failed tasks: expected --failed")
        if failed == bool(ids):
            raise click.UsageError("expected either IDs or --failed")

        facts: list[dict[str, str]] = []
        names: dict[str, str] = {}

        async def change(client: Client, named: list[str]) -> None:
            from dengine_sm._rpc.api.node_pb2 import ChangeJobsRequest, ChangeJobsResponse
            from dengine_sm.client._client import call_service

            request = ChangeJobsRequest(kind=kind, action=action, ids=named)
            await call_service(client, request, ChangeJobsResponse)
            facts.extend({"id": id, "result": done} for id in named)

        async def change_failed(client: Client) -> None:
            # List all jobs first, so that a job that fails again is not retried a second time.
            failed_ids = []
            listed = await _read(client, kind)
            if functions:
                listed = _select(listed, functions)
            elif all(job["state"] != "failed" for job in listed):
                click.echo(f"no {kind} are in the state failed", err=True)

            names.update((job["id"], job["name"]) for job in listed)
            for job in listed:
                if action == "retry" and (reason := job.get("cannot_retry")):
                    facts.append({"id": job["id"], "result": "skipped", "reason": reason})
                elif job["state"] == "failed":
                    failed_ids.append(job["id"])

            for start in range(0, len(failed_ids), _IDS_PER_COMMIT):
                await change(client, failed_ids[start : start + _IDS_PER_COMMIT])

            _tell_what_is_left(kind, action, Counter(job["state"] for job in listed))

        async def change_given(client: Client) -> None:
            given = [*dict.fromkeys(map(inputs.printable, ids))]
            if group is tasks:
                names.update(await _functions_of(client, {*given}))
            await change(client, given)

        try:
            ask(change_failed if failed else change_given)
        finally:  # earlier commits stay if a later one fails
            rows = [(fact["id"], fact["result"], fact.get("reason")) for fact in facts]
            print_result(as_json, facts, rows)
            if group is tasks:
                _tell_counts(done, Counter(names.get(fact["id"]) for fact in facts))

        if any("reason" in fact for fact in facts):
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
_CANCEL_TASKS = "Delete tasks; one that is running runs on."
_RETRY_TIMERS = """Run failed or quarantined timers now.

--failed skips the timers that the code cannot run, says why, and then exits with code 1.
`timers list --json` has the same reason in `cannot_retry`."""

_add_list(tasks, _TASKS, "failures", "error")
_add_change(tasks, "retry", "retried", _RETRY_TASKS, _OF_A_FUNCTION, _TASK_ID)
_add_change(tasks, "cancel", "cancelled", _CANCEL_TASKS, _OF_A_FUNCTION, _TASK_ID)
_add_list(timers, _TIMERS, "schedule", "failures", "error")
_add_change(timers, "retry", "retried", _RETRY_TIMERS, "--failed")
_add_change(timers, "cancel", "cancelled", "Delete one-off timers, or dismiss failures.", "17 18")
