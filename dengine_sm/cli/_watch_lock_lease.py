"""`watch`, `lock`, `elect` and `lease`: the commands that coordinate processes."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from dengine_sm._base.concurrency.retries import Backoff
from dengine_sm._base.system.platform import adopt_orphans, signal_at_parent_death
from dengine_sm.cli import _exit_codes
from dengine_sm.cli._app import command, main
from dengine_sm.cli._node_client import Ask, node_options
from dengine_sm.cli._output import answer_no, json_fields, print_result
from dengine_sm.cli._target import Use, json_option
from dengine_sm.cli._types import Seconds, WholeSeconds, parse_lease
from dengine_sm.errors import ClientError

if TYPE_CHECKING:
    from dengine_sm.client import Client
    from dengine_sm.client.coordination import Lock

_TERMINATE_S = 5.0
"""The time that the command under `lock` gets to end after a signal, before the next signal."""
_PAUSE_S = 0.05
"""The pause between checks of whether the command under `lock` has ended."""
_TTL = WholeSeconds(2, 9_000_000_000)


@command("dengine-sm watch greeting", "dengine-sm watch config/ --prefix")
@click.argument("key", type=os.fsencode)
@click.option("--prefix", "is_prefix", is_flag=True, help="All keys that begin with KEY.")
@click.option(
    "--revision",
    type=click.IntRange(0, 2**63 - 1),
    default=0,
    help="Begin with the changes of this one.",
)
@node_options(Use.FOLLOW)
@json_option
def watch(key: bytes, is_prefix: bool, revision: int, ask: Ask, as_json: bool) -> None:
    """Print changes until Ctrl-C.

    Each comes once, also when the connection breaks meanwhile.
    """

    async def follow(client: Client) -> None:
        selection = {"prefix": key} if is_prefix else {"key": key}
        async for event in client.watch(**selection, start_revision=revision):
            op = "delete" if event.entry is None else "put"
            value = {} if event.entry is None else {"value": event.entry.value}
            fields = {"op": op, "revision": event.revision, **json_fields(key=event.key, **value)}
            print_result(as_json, fields, [(op, event.key, *value.values())])

    ask(follow)


_ttl_option = click.option(
    "--ttl",
    type=_TTL,
    default=10,
    show_default=True,
    metavar="SECONDS",
    help="Time after which another one takes over if this process is gone.",
)


@command(
    "dengine-sm lock nightly -- ./backup.sh --full",
    "dengine-sm lock nightly --wait 0 -- ./backup.sh --full",
)
@click.argument("name")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@click.option(
    "--wait",
    "wait_s",
    type=Seconds(min=0),
    metavar="SECONDS",
    help="Give up after this time, with exit code 1; 0: at once if the lock is taken.",
)
@_ttl_option
@node_options(Use.FOLLOW)
@json_option
def lock(
    name: str, command: tuple[str, ...], wait_s: float | None, ttl: int, ask: Ask, as_json: bool
) -> None:
    """Run a command while holding a lock.

    Waits for the lock first. The command has the fencing token in DENGINE_SM_LOCK_TOKEN. Its exit
    code is returned. Without COMMAND, the lock is held until Ctrl-C.

    When the lock is lost, the command and its descendants get SIGTERM, and SIGKILL 5 s later. If
    dengine-sm itself is killed with SIGKILL, on Linux only the command gets SIGTERM.
    """

    async def hold(client: Client) -> int:
        async with client.lock(name, ttl=ttl, wait_s=wait_s) as held:
            if command:
                return await _run(command, held)
            return await _hold(held, as_json)

    try:
        code = _until_signal(ask, hold)
    except ClientError as exc:
        if exc.code == "TAKEN":
            answer_no(str(exc))
        raise

    raise click.exceptions.Exit(code)


@command("dengine-sm elect scheduler 10.0.0.5:80", "dengine-sm elect scheduler --listen")
@click.argument("name")
@click.argument("value", type=os.fsencode, default="")
@click.option("--listen", is_flag=True, help="Print who leads, whenever that changes.")
@_ttl_option
@node_options(Use.FOLLOW)
@json_option
def elect(name: str, value: bytes, listen: bool, ttl: int, ask: Ask, as_json: bool) -> None:
    """Become the leader, and stay it until Ctrl-C.

    Others see VALUE, such as an address.
    """

    async def lead(client: Client) -> int:
        election = client.election(name, ttl=ttl)
        if listen:
            async for leader in election.observe():
                fields = json_fields(key=leader.key, value=leader.value)
                fields["token"] = leader.create_revision
                print_result(as_json, fields, [(leader.key, leader.value)])
        async with election.campaign(value) as held:
            return await _hold(held, as_json)

    _until_signal(ask, lead)


def _until_signal(ask: Ask, work: Callable[[Client], Any]) -> int:
    """Run `work` with a client, and treat SIGTERM, SIGHUP and SIGQUIT like Ctrl-C.

    Each of these signals cancels the work, which thus releases its locks.
    """

    async def cancellable(client: Client) -> Any:
        task = asyncio.current_task()
        assert task is not None
        for stop_signal in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
            if signal.getsignal(stop_signal) != signal.SIG_IGN:  # `nohup` has set it to be ignored
                asyncio.get_running_loop().add_signal_handler(
                    stop_signal, task.cancel, stop_signal.name
                )
        return await work(client)

    try:
        code: int = ask(cancellable)
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None

    return code


async def _hold(held: Lock, as_json: bool) -> int:
    """Print the key of a held lock, wait until the lock is lost, and then raise `ClientError`."""
    print_result(as_json, json_fields(key=held.key) | {"token": held.token}, held.key)
    await held.wait_lost()
    raise _lost()


def _lost() -> ClientError:
    text = "the lock is lost: no server has answered in time, or its lease was revoked"
    return ClientError(text, code="LEASE_ENDED", outcome_known=False)


async def _run(command: tuple[str, ...], held: Lock) -> int:
    """Run a command while a lock is held, and return the command's exit code.

    If the lock is lost, end the command and its descendants, and raise `ClientError`.
    """
    ending = asyncio.create_task(asyncio.to_thread(_reap_until, _start(command, held.token)))
    losing = asyncio.create_task(held.wait_lost())
    wait = partial(asyncio.wait, [ending, losing], return_when=asyncio.FIRST_COMPLETED)
    has_finished = False
    try:
        await wait()
        has_finished = ending.done()
    except asyncio.CancelledError as exc:
        # Only Ctrl-C cancels without a signal's name. The terminal sends Ctrl-C to the command too,
        # so give the command time to clean up.
        if not exc.args:
            await wait(timeout=_TERMINATE_S)
        raise
    finally:
        losing.cancel()
        if not has_finished:
            await _end_children()

    if not held.is_held:
        raise _lost()

    code = await ending
    return code if code >= 0 else 128 - code


def _start(command: tuple[str, ...], token: int) -> subprocess.Popen[bytes]:
    """Start a command, which Linux terminates if this process is killed."""
    adopt_orphans()  # so that `_end_children` finds the command's orphans
    try:
        return subprocess.Popen(  # noqa: S603  # the user's own command
            command,
            env={**os.environ, "DENGINE_SM_LOCK_TOKEN": str(token)},
            preexec_fn=signal_at_parent_death(signal.SIGTERM),
        )
    except OSError as exc:
        click.echo(f"Error: cannot run {command[0]!r}: {exc.strerror}", err=True)
        raise click.exceptions.Exit(_exit_codes.NOT_RUN) from exc


def _reap_until(process: subprocess.Popen[bytes]) -> int:
    """Wait for a command and return its exit code; reap its orphaned descendants meanwhile."""
    while True:
        process_id, status = os.wait()
        if process_id == process.pid:
            process.returncode = os.waitstatus_to_exitcode(status)
            return process.returncode


async def _end_children() -> None:
    """Send SIGTERM to the command and its descendants, and SIGKILL if they do not end in time.

    It would be simpler to run the command in a process group of its own, and to signal that group.
    But the command would then lose the terminal.
    """
    from dengine_sm._base.system.processes import Descendants

    children = Descendants()
    children.send_signal(signal.SIGTERM)
    try:
        backoff = Backoff(_PAUSE_S, timeout_s=_TERMINATE_S)
        while children.running() and backoff.left_s() > 0:
            await backoff.pause()
    finally:
        children.send_signal(signal.SIGKILL)


@main.group()
def lease() -> None:
    """Manage leases, whose keys expire together after a TTL."""


_lease_id = click.argument("lease_id", metavar="ID", type=parse_lease)


async def _call(client: Client, method: str, **fields: Any) -> Any:
    from dengine_sm.client.coordination import call_lease

    return await call_lease(client.servers, method, **fields)


def _print_lease(lease_id: int, ttl: int, as_json: bool, **more: Any) -> None:
    row = f"{lease_id:x}", f"{ttl} s", *more.get("keys", ())
    print_result(as_json, {"lease": f"{lease_id:x}", "ttl": ttl, **more}, [row])


@command("dengine-sm lease grant 60", "dengine-sm put a 1 --lease 1f0c...", group=lease)
@click.argument("ttl", type=_TTL)
@node_options(Use.WRITE)
@json_option
def grant(ttl: int, ask: Ask, as_json: bool) -> None:
    """Create a lease that ends after TTL seconds; print its ID."""
    answer = ask(lambda client: _call(client, "LeaseGrant", TTL=ttl))
    print_result(as_json, {"lease": f"{answer.ID:x}", "ttl": answer.TTL}, f"{answer.ID:x}")


@command("dengine-sm lease keep-alive 1f0c... --once", group=lease, name="keep-alive")
@_lease_id
@click.option("--once", is_flag=True, help="Renew it once, instead of until Ctrl-C.")
@node_options(Use.FOLLOW)
@json_option
def keep_alive(lease_id: int, once: bool, ask: Ask, as_json: bool) -> None:
    """Renew a lease.

    Exit code 1 if it has ended.
    """

    async def renew(client: Client) -> None:
        from dengine_sm.client._servers import until_answered

        send_keep_alive = partial(_call, client, "LeaseKeepAlive", ID=lease_id)
        answer = await send_keep_alive()
        while answer.TTL:
            _print_lease(lease_id, answer.TTL, as_json)
            if once:
                return
            await asyncio.sleep(answer.TTL / 3)
            answer = await until_answered(send_keep_alive, longest_pause_s=min(1, answer.TTL / 10))
        answer_no(f"lease {lease_id:x} has ended")

    ask(renew)


@command("dengine-sm lease revoke 1f0c...", group=lease)
@_lease_id
@node_options(Use.WRITE)
def revoke(lease_id: int, ask: Ask) -> None:
    """End a lease, and delete its keys."""
    ask(lambda client: _call(client, "LeaseRevoke", ID=lease_id))


@command("dengine-sm lease timetolive 1f0c...", group=lease)
@_lease_id
@node_options(Use.READ)
@json_option
def timetolive(lease_id: int, ask: Ask, as_json: bool) -> None:
    """Print how long a lease lasts still, and its keys.

    Exit code 1 if it has ended.
    """
    answer = ask(lambda client: _call(client, "LeaseTimeToLive", ID=lease_id, keys=True))
    if answer.TTL < 0:
        answer_no(f"lease {lease_id:x} has ended")
    _print_lease(lease_id, answer.TTL, as_json, keys=[os.fsdecode(key) for key in answer.keys])


@command("dengine-sm lease list", group=lease, name="list")
@node_options(Use.READ)
@json_option
def list_leases(ask: Ask, as_json: bool) -> None:
    """List all leases."""
    for granted in ask(lambda client: _call(client, "LeaseLeases")).leases:
        print_result(as_json, {"lease": f"{granted.ID:x}"}, f"{granted.ID:x}")
