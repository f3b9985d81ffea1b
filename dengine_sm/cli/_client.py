"""Commands that ask a node, such as `put` and `call`."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, NoReturn

import attrs
import click

from dengine_sm._base import inputs
from dengine_sm._locations.parsing import Kind
from dengine_sm.cli import _exit_codes
from dengine_sm.cli._app import command
from dengine_sm.cli._ask import Ask, node_options, visitor_option
from dengine_sm.cli._output import json_fields, print_json, print_result
from dengine_sm.cli._target import Use, json_option
from dengine_sm.cli._types import Seconds
from dengine_sm.contract import ReadConsistency
from dengine_sm.errors import ClientError, UnsupportedError

if TYPE_CHECKING:
    from dengine_sm.client import Client

# os.fsencode gives the bytes that the shell passed, valid UTF-8 or not.


def parse_lease(text: str) -> int:
    """Return the number of a lease, which is written as `etcdctl` does."""
    if re.fullmatch("(0x)?[0-7]?[0-9a-f]{1,15}", clean := inputs.unquote(text).lower()):
        return int(clean, 16)
    raise ValueError(f"expected an ID as 'dengine-sm lease grant' prints it, observed {text!r}")


@command("dengine-sm put greeting hello --ttl 60")
@click.argument("key", type=os.fsencode)
@click.argument("value", type=os.fsencode)
@click.option(
    "--ttl",
    "ttl_s",
    type=Seconds(0.001, 9_000_000_000),
    metavar="SECONDS",
    help="Time until the key is gone; without it the key stays.",
)
@click.option(
    "--lease",
    type=parse_lease,
    default="0",
    metavar="ID",
    help="The key goes with this lease.",
)
@node_options(Use.WRITE)
@json_option
def put(key: bytes, value: bytes, ttl_s: float | None, lease: int, ask: Ask, as_json: bool) -> None:
    """Set a key.

    Returns once that is committed and applied.
    """
    ttl_ms = None if ttl_s is None else round(ttl_s * 1000)
    ask(lambda client: client.put(key, value, ttl_ms, lease=lease))
    if as_json:
        print_json(json_fields(key=key, value=value))


@command("dengine-sm get greeting")
@click.argument("key", type=os.fsencode)
@node_options(Use.READ)
@json_option
def get(key: bytes, ask: Ask, as_json: bool) -> None:
    """Print a value.

    Exit code 1 if the key is absent.
    """
    value = ask(lambda client: client.get(key))
    if as_json:
        found = {"value": None} if value is None else json_fields(value=value)
        print_json(json_fields(key=key) | found)
    elif value is not None:
        click.echo(value)
    if value is None:
        answer_no(f"key {os.fsdecode(key)!r} is absent")


@command("dengine-sm delete greeting")
@click.argument("key", type=os.fsencode)
@node_options(Use.WRITE)
@json_option
def delete(key: bytes, ask: Ask, as_json: bool) -> None:
    """Delete a key.

    Succeeds also when it is absent.
    """
    ask(lambda client: client.delete(key))
    if as_json:
        print_json(json_fields(key=key))


@command(
    "dengine-sm cas leader --absent --new node-1",
    "dengine-sm cas leader --expected node-1 --delete",
)
@click.argument("key", type=os.fsencode)
@click.option("--expected", type=os.fsencode, metavar="V", help="Only if the key holds this.")
@click.option("--absent", is_flag=True, help="Only if the key is absent.")
@click.option("--new", type=os.fsencode, metavar="V", help="The value to set.")
@click.option("--delete", "is_delete", is_flag=True, help="Delete the key instead.")
@node_options(Use.WRITE)
@json_option
def cas(
    key: bytes,
    expected: bytes | None,
    absent: bool,
    new: bytes | None,
    is_delete: bool,
    ask: Ask,
    as_json: bool,
) -> None:
    """Compare and swap.

    Exit code 1 if the key did not hold what was expected.
    """
    if absent == (expected is not None):
        raise click.UsageError("expected exactly one of --expected and --absent")
    if is_delete == (new is not None):
        raise click.UsageError("expected exactly one of --new and --delete")
    swapped = ask(lambda client: client.compare_and_swap(key, expected, new))
    if as_json:
        print_json({**json_fields(key=key), "swapped": swapped})
    if not swapped:
        answer_no(f"key {os.fsdecode(key)!r} does not hold what was expected; nothing changed")


@command("dengine-sm scan config/ --limit 20")
@click.argument("prefix", type=os.fsencode, default="")
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    default=1000,
    show_default=True,
    help="Print at most this many entries; `dump` prints all.",
)
@node_options(Use.READ)
@json_option
def scan(prefix: bytes, limit: int, ask: Ask, as_json: bool) -> None:
    """List keys and values.

    With PREFIX, only keys that begin with it. All are read at one point in time.
    """
    # One more than asked, to know whether there is more.
    entries = ask(lambda client: client.scan(prefix, limit=limit + 1)).entries
    facts = [json_fields(key=key, value=value) for key, value in entries[:limit]]
    print_result(as_json, facts, entries[:limit])
    if len(entries) > limit:
        click.echo(f"there are more than {limit} entries; raise --limit or use dump", err=True)


def _utf8(word: str) -> str:
    try:
        return os.fsencode(word).decode() if re.search("[\ud800-\udfff]", word) else word
    except UnicodeError:
        raise ValueError(f"expected text in UTF-8, observed {os.fsencode(word)!r:.80}") from None


@command("dengine-sm call", "dengine-sm call reserve order-1 chair 3 keep=10m")
@click.argument("name", default="", type=_utf8)
@click.argument("arguments", nargs=-1, type=_utf8)
@node_options(Use.WRITE)
@visitor_option(runs_code=True)
def call(name: str, arguments: tuple[str, ...], ask: Ask) -> None:
    """Run a command or query of an application.

    Prints its result as JSON. Without NAME, it lists what there is. Give arguments in order, or as
    `name=value`; durations as 10m, 2h or 1.5s; lists, dicts and records as JSON. Negative
    numbers need their name, or `--` before the arguments.
    """
    click.echo(ask(lambda client: client.call(name, *arguments)))


@command(
    "dengine-sm query free chair",
    "dengine-sm query 'invoice AND paid' --json",
    "dengine-sm query - < query.bin",
)
@click.argument("name", type=_utf8)
@click.argument("arguments", nargs=-1, type=_utf8)
@click.option("--eventual", is_flag=True, help="Let a custom machine miss the newest commands.")
@node_options(Use.READ)
@visitor_option(runs_code=True)
@json_option
def query(name: str, arguments: tuple[str, ...], eventual: bool, ask: Ask, as_json: bool) -> None:
    """Run a query of an application, or of a custom state machine.

    For an application, it works as `call` does, but refuses a command. For a custom machine, NAME
    is the whole query, or `-` to read it from stdin, and the answer is printed as it is.
    """
    data = sys.stdin.buffer.read() if name == "-" else name.encode()
    consistency = ReadConsistency.EVENTUAL if eventual else ReadConsistency.LINEARIZABLE

    async def run(client: Client) -> str | bytes:
        refusal = None
        if not eventual and name != "-":
            try:
                return await client.call(name, *arguments, only_query=True)
            except ClientError as exc:
                # The server checks roles first, and a custom machine's readers have no `call:`.
                if exc.code not in ("NOT_FOUND", "PERMISSION_DENIED"):
                    raise
                if arguments and exc.code == "NOT_FOUND":
                    raise UnsupportedError(f"{exc}; a custom query is one word, in quotes") from exc
                refusal = exc if exc.code == "PERMISSION_DENIED" else None
        if arguments:
            raise refusal or click.UsageError("expected a custom query as one word, in quotes")
        try:
            return await client.query_bytes(data, consistency=consistency)
        except ClientError as exc:
            raise refusal or exc from None

    answer = ask(run)
    if isinstance(answer, str):
        click.echo(answer)  # an application's result is JSON already
    elif as_json:
        print_json(json_fields(answer=answer))
    else:
        click.echo(answer, nl=sys.stdout.isatty())


@command("dengine-sm status --json", "dengine-sm status --target data/")
@node_options(Use.READ)
@json_option
def status(ask: Ask, as_json: bool) -> None:
    """Describe a node; of a shared log, also its live nodes; of a stopped node, its data."""
    found = ask(lambda client: client.status()) if ask.target.kind is Kind.SERVERS else _status(ask)
    machine = found["machine"] or {}
    if "building" in machine and not as_json:
        machine["building"] = [f"index {name}" for name in machine["building"]]
    if "deploy_progress" in machine and not as_json:
        machine["deploy_progress"] = [*map(_progress_line, machine["deploy_progress"])]
    for kind in () if as_json else machine.keys() & {"tasks", "timers"}:
        machine[kind] = _job_lines(machine[kind])
    _print(found, as_json)


def _status(ask: Ask) -> dict[str, Any]:
    from dengine_sm.cli import _visit
    from dengine_sm.cli._loading import MissingCodeError

    try:
        found = ask(lambda client: client.status(), lambda data: data.status())
    except MissingCodeError as exc:
        return _visit.describe(ask.target, exc.format)
    if found["machine"]:
        found["machine"] = _visit.with_starting_nodes(found["machine"], ask.target)
    if ask.has_read_copy:
        return _visit.of_copy(found, ask.target.data())
    return _visit.without_visitor(found)


def _progress_line(check: dict[str, Any]) -> str:
    by = f"node {check['node']}" if "node" in check else f"process {check['process']}"
    return f"{check['field']}: {by} has checked {check['checked']} of {check['rows']} rows"


def _job_lines(jobs: dict[str, Any]) -> list[str]:
    """Summarize tasks or timers, with the states that their lists show."""
    if "states" not in jobs:  # a node of 0.3.0
        error = f", such as {jobs['error']:.200}" if "error" in jobs else ""
        return [f"{jobs['pending']} pending, {jobs['failing']} of them failing{error}"]
    lines = [", ".join(f"{count} {state}" for state, count in jobs["states"].items())]
    lines += ["{state}: {name} {id}: {error:.200}".format_map(one) for one in jobs["examples"]]
    if names := jobs.get("waiting_for_code"):
        lines.append(f"waiting for code: {names}")
    return lines


@command("dengine-sm snapshot --timeout 60")
@node_options(Use.WRITE)
@visitor_option()
@json_option
def snapshot(ask: Ask, as_json: bool) -> None:
    """Take a snapshot now."""
    taken = ask(lambda client: client.take_snapshot())
    _print({**attrs.asdict(taken), "checksum": taken.checksum.hex()}, as_json)


@command("dengine-sm defrag --timeout 10m")
@node_options(Use.WRITE)
@json_option
def defrag(ask: Ask, as_json: bool) -> None:
    """Give unused disk space back.

    The node rebuilds its state beside the old one, and serves meanwhile. That needs room for a
    snapshot and a second copy of the state; the node's log shows the progress.
    """
    if ask.target.kind is Kind.LOG:
        each = "run it for each node: dengine-sm defrag --target HOST:PORT"
        ask.target.require(Kind.DIRECTORY, advice={Kind.LOG: each})
    before, after = ask(lambda client: client.defragment())
    _print({"before_bytes": before, "after_bytes": after}, as_json)


def answer_no(reason: str) -> NoReturn:
    """End with the exit code that says no."""
    click.echo(reason, err=True)
    raise click.exceptions.Exit(_exit_codes.NEGATIVE)


def _print(answer: dict[str, Any], as_json: bool) -> None:
    print_result(as_json, answer, _flat(answer))


def _flat(answer: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in answer.items():
        if isinstance(value, dict):
            yield from _flat(value, f"{prefix}{name}.")
        elif isinstance(value, list):  # such as the nodes of a shared log
            yield from ((prefix + name, item) for item in value)
        else:
            yield prefix + name, value
