"""The gRPC calls that run the commands and queries of an application."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

from dengine_sm._base.reporting import tracing
from dengine_sm._base.watched_rows import ReadSet
from dengine_sm._rpc import RpcError, Status
from dengine_sm._rpc.api import node_pb2 as node_pb
from dengine_sm.application._model.operations import Parsed, Query
from dengine_sm.application.failures import CommandFailed, Rejected
from dengine_sm.application.text import describe, message_of, parse_arguments, shown_result, to_json
from dengine_sm.errors import DEngineError
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of, read_machine
from dengine_sm.server._application.encoded_query import run_query
from dengine_sm.server._key_value.errors import InvalidRequestError
from dengine_sm.server._key_value.quota import Space
from dengine_sm.server._results import command_result

T = TypeVar("T")


async def call_machine(
    node: Node, request: node_pb.CallMachineRequest, space: Space
) -> node_pb.CallMachineResponse:
    """Run a command or query by name, with texts as arguments.

    If the request has an encoded query, run that instead. If it has neither such a query nor a
    name, describe the machine's class.
    """
    operations = node.machine_class.operations
    if request.query:
        result = await run_query(node, request.query)
        return node_pb.CallMachineResponse(result=command_result(result))

    if not request.name:
        return node_pb.CallMachineResponse(text=describe(node.machine_class))

    call: Any = operations.get(request.name)
    if call is None:
        known = ", ".join(operations)
        raise InvalidRequestError(f"no command or query {request.name!r}: expected {known}")

    if request.only_query and not isinstance(call, Query):
        raise InvalidRequestError(f"{request.name!r} is a command, and may change the state")

    try:
        arguments = parse_arguments(call, request.arguments)
        if isinstance(call, Query):
            text = await show_query(
                node, call, arguments, lambda value: to_json(shown_result(call, value))
            )
        else:
            if space.is_limited:
                space.admit(request.ByteSize())
            result = await node.execute(call, Parsed(arguments))
            try:
                text = to_json(shown_result(call, result))
            except TypeError as exc:
                text = f"the command is committed, but its result has no JSON: {exc}"
                raise RpcError(Status.INTERNAL, text) from exc
    except Rejected as exc:
        text = "its fields have no JSON"
        with suppress(TypeError, ValueError):
            text = message_of(exc)
        raise InvalidRequestError(f"{type(exc).__name__}: {text}") from exc
    except CommandFailed as exc:
        text = f"{type(exc).__name__}: {exc}\n{exc.traceback[-1000:]}"
        raise InvalidRequestError(text) from exc
    except TypeError as exc:
        raise InvalidRequestError(f"{request.name}: {exc}") from exc

    return node_pb.CallMachineResponse(text=text)


async def watch_query(node: Node, query: bytes, call: Any) -> None:
    """Send the result of an encoded query, and send it again whenever it has changed."""
    sent = None
    read = ReadSet()
    while True:
        index = node.last_applied.index
        if sent is None or await read_machine(
            node, lambda application: application.has_changed(read)
        ):
            result = await run_query(node, query, read)
            if result != sent:
                sent = result
                await call.send(command_result(result))
        await core_of(node).watched_queries.of_machine.next_change(read, index)


async def show_query(node: Node, call: Any, arguments: list[Any], show: Callable[[Any], T]) -> T:
    """Run a query whose arguments were parsed from text, and return `show(result)`.

    `show` is called in the query's thread.
    """
    try:
        return await read_machine(
            node,
            tracing.bound(
                lambda application: show(application.run_query(call, [Parsed(arguments)], {}))
            ),
        )
    except Exception as exc:
        if isinstance(exc, DEngineError) and not isinstance(exc, CommandFailed):
            raise
        raise (exc if type(exc) is CommandFailed else call.failure_of(exc)) from None
