"""`tasks` and `timers`: list, retry and cancel the work that an application has scheduled."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import click

from dengine_sm._base import inputs
from dengine_sm.cli._app import command, example, main
from dengine_sm.cli._ask import Ask, node_options, visitor_option
from dengine_sm.cli._output import print_result
from dengine_sm.cli._target import Use, json_option

if TYPE_CHECKING:
    from dengine_sm.client import Client

_TASK_ID = "6f1c2a9e-54d7-4b0a-9c3e-8d27f0b1a645"


@main.group(epilog=example("dengine-sm tasks list --target ./data --json"))
def tasks() -> None:
    """List, retry and cancel the tasks of an application; needs the role root."""


@main.group(epilog=example("dengine-sm timers list --target ./data --json"))
def timers() -> None:
    """List, retry and cancel the timers of an application; needs the role root."""


def _add_list(group: click.Group, summary: str, *columns: str) -> None:
    @command(f"dengine-sm {group.name} list --json", group=group, name="list", help=summary)
    @node_options(Use.READ)
    @visitor_option()
    @json_option
    def list_jobs(as_json: bool, ask: Ask) -> None:
        found = ask(lambda client: _read(client, str(group.name)))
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


def _add_change(group: click.Group, action: str, done: str, summary: str, sample: str) -> None:
    @command(f"dengine-sm {group.name} {action} {sample}", group=group, name=action, help=summary)
    @click.argument("ids", metavar="ID...", nargs=-1, required=True)
    @node_options(Use.WRITE)
    @json_option
    def change_jobs(ids: tuple[str, ...], as_json: bool, ask: Ask) -> None:
        from dengine_sm.api.node_pb2 import ChangeJobsRequest, ChangeJobsResponse
        from dengine_sm.client._client import call_service

        named = [*dict.fromkeys(map(inputs.printable, ids))]
        request = ChangeJobsRequest(kind=group.name, action=action, ids=named)
        ask(lambda client: call_service(client, request, ChangeJobsResponse))
        facts = [{"id": id, "result": done} for id in named]
        print_result(as_json, facts, [(id, done) for id in named])


_add_list(tasks, "List the tasks that have not succeeded.", "failures", "error")
_add_change(tasks, "retry", "retried", "Attempt failing, failed or parked tasks now.", _TASK_ID)
_add_change(tasks, "cancel", "cancelled", "Delete tasks; one that is running runs on.", _TASK_ID)
_add_list(
    timers, "List the timers, with those of periodic commands.", "schedule", "failures", "error"
)
_add_change(timers, "retry", "retried", "Run parked timers or failed periodic commands.", "17")
_add_change(timers, "cancel", "cancelled", "Delete one-off timers, or dismiss failures.", "17 18")
