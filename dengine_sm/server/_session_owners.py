"""Keeps a user out of the sessions of others, which hold the answer of their last command.

To a user without the role `root`, a foreign session looks like an expired one. The *owner* of a
session is the user whose login has opened it. The owner is written into a number that the log has
anyway, so no command is needed that a node of 0.15.0 would apply differently:

- The node chooses the ids of a `Machine`'s and a custom machine's sessions. The id of an owner's
  session ends with a hash of its other bits and of the owner's name. A user may use only such ids,
  and the ids below `GUARDED_SESSION`, which sessions have in a `Machine`'s data of 0.14.0.
- The key-value store counts its ids upwards. So the server puts a hash of the owner's name into the
  high bits of each sequence number, and an empty transaction stores that hash before the client
  gets the id. A session that was opened without a login has no owner.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Collection, Sequence
from hashlib import sha256
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from dengine_sm import kv
from dengine_sm._adapters.capabilities import Capabilities
from dengine_sm._base.call_format import GUARDED_SESSION, names_machine
from dengine_sm._base.codec import encode, split_foreign
from dengine_sm._base.concurrency.threads import awaited
from dengine_sm._base.format_names import MachineKind
from dengine_sm._base.signatures import offered
from dengine_sm._rpc import Call, RpcError, Status
from dengine_sm._rpc.api import node_pb2 as node_pb
from dengine_sm.contract import ApplyResult, Outcome, ReadConsistency, SupportsEvaluation
from dengine_sm.errors import DEngineError, ProposalOutcomeUnknown
from dengine_sm.kv import (
    InSession,
    OpenSession,
    Transaction,
    decode_command,
    encode_command,
)
from dengine_sm.kv._sessions import last_sequences
from dengine_sm.kv._users import ROOT
from dengine_sm.log._envelopes import SESSION_UNKNOWN, Envelope
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of
from dengine_sm.server._calls import commands_of
from dengine_sm.server._results import command_result
from dengine_sm.server._session_batches import envelopes_of, open_sessions

if TYPE_CHECKING:
    from dengine_sm.server._access import Access

Run: TypeAlias = Callable[[Any, Call], Any]
"""Returns the response to a request, or an awaitable of it."""

_OWNED = 1 << 62
"""The bit that is set in an id or a sequence number that has the hash of an owner."""
_ID_HASH_BITS = 16
_RANDOM_BITS = 62 - _ID_HASH_BITS
_SEQUENCE_BITS = 36
_OWNER_HASH_BITS = 62 - _SEQUENCE_BITS
_SEQUENCES = 1 << _SEQUENCE_BITS
_NO_SESSION = (1 << 63) - 1
"""A command that is moved into this session is rejected as that of an expired session."""

_OPEN_SESSION = encode_command(OpenSession())
_IN_SESSION = b"\x84\x05"
"""The first bytes of each `InSession`; the key-value store accepts only one encoding."""


class _Caller(NamedTuple):
    name: str
    is_root: bool


def guarded(node: Node, access: Access, method: str, run: Run) -> Run:
    """Wrap the function of a gRPC method, so that it refuses the sessions of other users."""
    if (apply := _GUARDS.get(method)) is None:
        return run

    def run_as_caller(request: Any, call: Call) -> Any:
        granted = access.granted(call)
        if granted is None:
            raise RpcError(Status.UNAUTHENTICATED, "the login is no longer valid")
        if not granted:
            return run(request, call)

        name, roles, *_ = granted
        return apply(node, _Caller(name, ROOT in roles), request, lambda: run(request, call))

    return run_as_caller


def _apply_commands(
    node: Node, caller: _Caller, request: node_pb.ApplyCommandsRequest, run: Callable[[], Any]
) -> Any:
    core = core_of(node)
    machine = core.running().machine
    # The kind is tested first, so that no other machine's server imports the key-value store.
    if core.traits.kind is MachineKind.KEY_VALUE and isinstance(machine, kv.KeyValueStateMachine):
        starts = (_OPEN_SESSION, _IN_SESSION)
        if any(command.startswith(starts) for command in request.commands):
            return _apply_to_keys(node, caller, request, run)
    elif not caller.is_root and offered(machine, SupportsEvaluation) is not None:
        commands = commands_of(request, has_keys=False)
        request.commands[:] = [_for_machine(caller.name, command) for command in commands]
    return run()


def _apply_in_session(
    node: Node, caller: _Caller, request: node_pb.ApplyInSessionRequest, run: Callable[[], Any]
) -> Any:
    if caller.is_root:
        return run()
    if not request.sequence:
        return _open_for_custom(node, caller.name, request.command)
    if not request.session_id or _is_id_of(caller.name, request.session_id):
        return run()

    refusal = command_result(ApplyResult(0, Outcome.REJECTED, SESSION_UNKNOWN))
    return node_pb.ApplyInSessionResponse(result=refusal, is_refusal=True).SerializeToString()


def _open_sessions(
    node: Node, caller: _Caller, request: node_pb.OpenSessionsRequest, run: Callable[[], Any]
) -> Any:
    if caller.is_root:
        return run()
    return open_sessions(node, request, lambda: _new_id(caller.name))


def _apply_in_sessions(
    node: Node, caller: _Caller, request: node_pb.ApplyInSessionsRequest, run: Callable[[], Any]
) -> Any:
    if caller.is_root:
        return run()

    for position, envelope in enumerate(envelopes_of(request)):
        session_id, sequence, _ = envelope.unwrap()
        if not _is_id_of(caller.name, session_id):
            request.envelopes[position] = Envelope.of(_NO_SESSION, sequence)
    return run()


_GUARDS: dict[str, Callable[..., Any]] = {
    "ApplyCommands": _apply_commands,
    "ApplyInSession": _apply_in_session,
    "OpenSessions": _open_sessions,
    "ApplyInSessions": _apply_in_sessions,
}


def _hash_of(text: str, bits: int) -> int:
    digest = sha256(text.encode(errors="surrogatepass")).digest()
    return int.from_bytes(digest, "big") % (1 << bits)


# Owners in ids


def _id_for(owner: str, random_part: int) -> int:
    owner_hash = _hash_of(f"{random_part} {owner}", _ID_HASH_BITS)
    return _OWNED | random_part << _ID_HASH_BITS | owner_hash


def _new_id(owner: str) -> int:
    return _id_for(owner, secrets.randbits(_RANDOM_BITS))


def _is_id_of(owner: str, session_id: int) -> bool:
    random_part = (session_id >> _ID_HASH_BITS) % (1 << _RANDOM_BITS)
    return session_id == _id_for(owner, random_part)


async def _open_for_custom(node: Node, owner: str, command: bytes) -> Any:
    opening = Envelope.of(0, 0, command)
    result = await core_of(node).propose_envelope(opening, new_id=_new_id(owner))
    # Opening reaches no machine, so each rejection is the node's.
    is_refusal = not result.succeeded
    return node_pb.ApplyInSessionResponse(result=command_result(result), is_refusal=is_refusal)


def _for_machine(user: str, command: bytes) -> bytes:
    """Return a user's request to a `Machine`, changed so that it reaches no foreign session."""
    if command == _OPEN_SESSION:
        return encode(["open", _new_id(user)])

    def may_use(session_id: int) -> bool:
        return session_id < GUARDED_SESSION or _is_id_of(user, session_id)

    try:
        item, suffix = split_foreign(command)
    except ValueError:
        return command

    match item:
        case ["close", list(sessions)] if all(type(session) is int for session in sessions):
            return encode(["close", [*filter(may_use, sessions)]])
        case [*call, int(session_id), int(sequence)] if names_machine(item) is not None:
            if not may_use(session_id):
                return encode([*call, _NO_SESSION, sequence]) + suffix
    return command


# Owners in sequence numbers


async def _apply_to_keys(
    node: Node, caller: _Caller, request: node_pb.ApplyCommandsRequest, run: Callable[[], Any]
) -> Any:
    own_base = _OWNED | _hash_of(caller.name, _OWNER_HASH_BITS) << _SEQUENCE_BITS
    commands = commands_of(request, has_keys=True)
    in_sessions = _in_sessions(commands)
    bases = await _bases_of(node, {command.session_id for command in in_sessions.values()})

    for position, command in in_sessions.items():
        base = bases.get(command.session_id)
        if base is None or not (caller.is_root or base in (0, own_base)):
            moved = InSession(_NO_SESSION, command.sequence, command.command)
        else:
            # A session that has no owner yet may get one before this command is applied. The
            # limit ensures that the command is then rejected.
            _require_below(_SEQUENCES if base else _OWNED, command.sequence)
            moved = InSession(command.session_id, base + command.sequence, command.command)
        request.commands[position] = encode_command(moved)

    response = await awaited(run())
    if _OPEN_SESSION not in commands:
        return response  # it may be encoded already

    opened_ids = [
        int.from_bytes(result.value, "big")
        for command, result in zip(commands, response.results, strict=True)
        if command == _OPEN_SESSION and result.outcome == node_pb.OUTCOME_APPLIED
    ]
    if opened_ids:
        await _claim(node, opened_ids, own_base)
    return response


def _in_sessions(commands: Sequence[bytes]) -> dict[int, InSession]:
    """Decode the valid `InSession` commands; return them by their positions."""
    found = {}
    for position, data in enumerate(commands):
        try:
            command = decode_command(data) if data.startswith(_IN_SESSION) else None
        except ValueError:
            continue
        if isinstance(command, InSession):
            found[position] = command
    return found


async def _bases_of(node: Node, session_ids: Collection[int]) -> dict[int, int]:
    """Return the owner's part of the sequence numbers of each open session; 0 without an owner."""

    def read(can: Capabilities) -> dict[int, int]:
        machine: Any = can.machine
        return {
            session_id: sequence - sequence % _SEQUENCES if sequence & _OWNED else 0
            for session_id, sequence in last_sequences(machine, session_ids).items()
        }

    if not session_ids:
        return {}

    # An owner never changes, so only a session without one needs a linearizable read.
    reads = core_of(node).reads
    bases = await reads.run(ReadConsistency.EVENTUAL, read)
    if all(map(bases.get, session_ids)):
        return bases
    return await reads.run(ReadConsistency.LINEARIZABLE, read)


def _require_below(limit: int, sequence: int) -> None:
    if sequence >= limit:
        text = (
            f"expected a sequence number below {limit}, observed {sequence}; open a new session, "
            "and count from 1. Nothing was proposed"
        )
        raise RpcError(Status.INVALID_ARGUMENT, text)


async def _claim(node: Node, session_ids: Sequence[int], base: int) -> None:
    """Give new sessions their owner."""
    claims = [InSession(session_id, base, Transaction()) for session_id in session_ids]
    try:
        await node.propose_many([*map(encode_command, claims)])
    except DEngineError as exc:
        text = f"the commands are committed, but their new sessions cannot be used: {exc}"
        raise ProposalOutcomeUnknown(text) from exc
