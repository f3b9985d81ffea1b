"""The `dengine-sm` command; see `dengine-sm --help`."""

from __future__ import annotations

import click

from dengine_sm._base.deprecation import loaded
from dengine_sm.cli._app import CommandGroup, example
from dengine_sm.cli._backup import backup, restore, verify
from dengine_sm.cli._client import (
    call,
    cas,
    defrag,
    delete,
    get,
    put,
    query,
    scan,
    snapshot,
    status,
)
from dengine_sm.cli._cluster import cluster
from dengine_sm.cli._config import config
from dengine_sm.cli._conformance import conformance
from dengine_sm.cli._coordination import elect, lease, lock, watch
from dengine_sm.cli._exit_codes import MEANINGS
from dengine_sm.cli._export import export
from dengine_sm.cli._history import history
from dengine_sm.cli._jobs import tasks, timers
from dengine_sm.cli._load import dump, load
from dengine_sm.cli._new import new
from dengine_sm.cli._plan import plan
from dengine_sm.cli._plugins import backends, check
from dengine_sm.cli._purge import purge
from dengine_sm.cli._run import record, recover, run
from dengine_sm.cli._user import user

__all__ = ["cluster", "main"]


@click.group(
    cls=CommandGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog=example("dengine-sm run", "dengine-sm put greeting hello")
    + "\n\b\nExit codes:\n"
    + "".join(f"{code:>5}  {meaning}\n" for code, meaning in MEANINGS.items()),
)
@click.version_option(package_name="dengine-sm", prog_name="dengine-sm")
def main() -> None:
    """Run a replicated state machine, and talk to a running one.

    If the node requires authentication, set DENGINE_SM_TOKEN to a token.
    """


for _command in (
    *(run, recover, record, put, get, delete, cas, scan, call, query, load, dump, status, snapshot),
    *(defrag, purge, tasks, timers, history),
    *(watch, lock, elect, lease),
    *(backup, verify, restore, export, plan, cluster),
    *(backends, check, conformance, new, config, user),
):
    main.add_command(_command)

loaded(__name__)
