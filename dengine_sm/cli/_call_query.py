"""`call` and `query`: run a command or a query by its name."""

from __future__ import annotations

import os
import re
import sys
from contextlib import suppress
from typing import TYPE_CHECKING

import click

from dengine_sm._base.text.points_in_time import Moment
from dengine_sm.cli._app import command
from dengine_sm.cli._moment_options import branch_option, moment_option
from dengine_sm.cli._node_client import Ask, node_options
from dengine_sm.cli._output import json_fields, print_json
from dengine_sm.cli._target import Use, json_option
from dengine_sm.cli._terminal import terminal_of
from dengine_sm.contract import ReadConsistency
from dengine_sm.errors import ClientError, UnsupportedError

if TYPE_CHECKING:
    from dengine_sm.client import Client


def _utf8(word: str) -> str:
    try:
        return os.fsencode(word).decode() if re.search("[\ud800-\udfff]", word) else word
    except UnicodeError:
        raise ValueError(f"expected text in UTF-8, observed {os.fsencode(word)!r:.80}") from None


@command(
    "dengine-sm call",
    "dengine-sm call reserve order-1 chair 3 keep=10m",
    "dengine-sm call - < command.bin",
    "dengine-sm call 5 --target data/ --machine bank:Wallet --option cache_bytes=1MB",
)
@click.argument("name", default="", type=_utf8)
@click.argument("arguments", nargs=-1, type=_utf8)
@node_options(Use.WRITE, runs_code=True)
def call(name: str, arguments: tuple[str, ...], ask: Ask) -> None:
    """Run a command or query of an application, or a command of a custom state machine.

    Prints its result as JSON. Without NAME, it lists what there is. Give arguments in order, or as
    `name=value`; durations as 10m, 2h or 1.5s; lists, dicts and records as JSON. Negative
    numbers need their name, or `--` before the arguments.

    An argument is plain text if its parameter accepts that, and otherwise JSON. For an optional
    parameter, `null` is None, and `'"null"'` is the text.

    For a custom machine, NAME is the whole command, or `-` to read it from stdin, and the answer
    is printed as it is. Exit code 5 if the machine rejects the command.
    """

    async def run(client: Client) -> str | bytes:
        try:
            return await client.call(name, *arguments)
        except ClientError as exc:
            if exc.code not in ("NOT_FOUND", "PERMISSION_DENIED") or not await _is_custom(client):
                raise

        if arguments or not name:
            raise UnsupportedError(
                "a custom machine takes its command as one word, in quotes, or as - from stdin"
            )

        (result,) = await client.apply([sys.stdin.buffer.read() if name == "-" else name.encode()])
        if not result.succeeded:
            reason = (result.value or b"").decode(errors="backslashreplace")
            text = f"the command was rejected: {reason}".removesuffix(": ")
            raise ClientError(text, code="INVALID_ARGUMENT")

        return result.value or b""

    _print(ask(run))


async def _is_custom(client: Client) -> bool:
    """Ask the node whether it runs a custom state machine.

    `call` checks this before it sends its argument as raw bytes, because a key-value store would
    take those bytes for one of its own commands. If the request fails, the result is False.
    """
    from dengine_sm._rpc.api import node_pb2 as pb

    path = "/dengine_sm.v1.NodeService/ApplyInSession"
    question = pb.ApplyInSessionRequest(sequence=1)  # without a session, it commits nothing
    with suppress(ClientError):
        answer = await client.servers.call(path, question, pb.ApplyInSessionResponse, writes=False)
        return answer.result.outcome == pb.OUTCOME_APPLIED
    return False


def _print(answer: str | bytes) -> None:
    """Print an application's JSON result as a line, or a custom machine's answer as bytes.

    Bytes get a line break only on a terminal, so that a pipe receives them unchanged.
    """
    click.echo(answer, nl=isinstance(answer, str) or bool(terminal_of(sys.stdout)))


@command(
    "dengine-sm query free chair",
    "dengine-sm query 'invoice AND paid' --json",
    "dengine-sm query - < query.bin",
    "dengine-sm query 'owner 7' --at '10m ago' --target ./data --machine locks:Locks",
    "dengine-sm query total --target monday.tar --backend wallet --option cache_bytes=1MB",
)
@click.argument("name", type=_utf8)
@click.argument("arguments", nargs=-1, type=_utf8)
@click.option("--eventual", is_flag=True, help="Let a custom machine miss the newest commands.")
@moment_option("--at", "Ask a custom machine's earlier state.")
@branch_option
@node_options(Use.READ, runs_code=True)
@json_option
def query(
    name: str,
    arguments: tuple[str, ...],
    eventual: bool,
    at: Moment | None,
    branch: int | None,
    ask: Ask,
    as_json: bool,
) -> None:
    """Run a query of an application, or of a custom state machine.

    For an application, it works as `call` does, but refuses a command. For a custom machine, NAME
    is the whole query, or `-` to read it from stdin, and the answer is printed as it is.

    --at replays the log from the last snapshot before that moment, as `history --replay` does, and
    asks no running node. It prints no answer, and exits with 1, if the code raises, or answers a
    command differently than the service did. That includes the first answer after the moment, if
    only that one tests the state. The query's own answer is never recorded, so edited code may give
    another one than the service would have. With --json, `warning` names the changes that no
    recorded answer shows, and any other difference that the replay has seen.
    """
    data = sys.stdin.buffer.read() if name == "-" else name.encode()
    if at is not None:
        if eventual:
            raise click.UsageError("expected only one of --at and --eventual")

        from dengine_sm.cli._past import query_at

        earlier, warning = query_at(ask.target, data, arguments, at, branch)
        if as_json:
            print_json(json_fields(answer=earlier) | ({"warning": warning} if warning else {}))
        else:
            _print(earlier)
        return

    if branch is not None:
        raise click.UsageError("--branch: expected --at as well")

    consistency = ReadConsistency.EVENTUAL if eventual else ReadConsistency.LINEARIZABLE

    async def run(client: Client) -> str | bytes:
        refusal = None
        if not eventual and name != "-":
            try:
                return await client.call(name, *arguments, only_query=True)
            except ClientError as exc:
                # The server checks roles before the kind of machine, and a user who may read a
                # custom machine has no `call:` role. So PERMISSION_DENIED may mean a custom
                # machine, too.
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
    if as_json and isinstance(answer, bytes):
        print_json(json_fields(answer=answer))
    else:
        _print(answer)
