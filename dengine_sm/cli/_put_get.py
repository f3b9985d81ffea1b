"""`put`, `get`, `delete`, `cas` and `scan`: the commands on keys and values."""

from __future__ import annotations

import os

import click

from dengine_sm.cli._app import command
from dengine_sm.cli._node_client import Ask, node_options
from dengine_sm.cli._output import answer_no, json_fields, print_json, print_result
from dengine_sm.cli._target import Use, json_option
from dengine_sm.cli._types import Seconds, parse_lease

# os.fsencode gives the bytes that the shell passed, valid UTF-8 or not.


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
    ask.counts_downtime = True
    value = ask(lambda client: client.get(key))
    if as_json:
        value_fields = {"value": None} if value is None else json_fields(value=value)
        print_json(json_fields(key=key) | value_fields)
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
    ask.counts_downtime = True
    # Read one entry more than the limit, to know whether there are more.
    entries = ask(lambda client: client.scan(prefix, limit=limit + 1)).entries
    facts = [json_fields(key=key, value=value) for key, value in entries[:limit]]
    print_result(as_json, facts, entries[:limit])
    if len(entries) > limit:
        click.echo(f"there are more than {limit} entries; raise --limit or use dump", err=True)
