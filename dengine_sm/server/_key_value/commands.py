"""Commits the commands of clients, and refuses commands that the machine would misunderstand.

A custom machine may execute key-value commands without declaring it. So when the first key-value
command arrives, the server runs a trial: it applies a few commands to a machine in a temporary
directory, as the node's preflight check does.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from contextlib import suppress

from dengine_sm._adapters.traits import traits_of
from dengine_sm._base.call_format import names_machine
from dengine_sm._base.codec import decode_foreign
from dengine_sm._base.concurrency.loop_thread import run_in_new_loop
from dengine_sm._base.concurrency.threads import awaited, in_thread
from dengine_sm._base.format_names import MachineKind
from dengine_sm._base.signatures import attribute, offered
from dengine_sm._base.system.scratch import temporary_directory
from dengine_sm.contract import (
    ApplyResult,
    Entry,
    StateMachine,
    SupportsEvaluation,
    SupportsUsers,
    destroy_method,
)
from dengine_sm.errors import UnsupportedError
from dengine_sm.kv import CompareAndSwap, Delete, Put, decode_command, encode_command
from dengine_sm.kv._commands import NO_USERS
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of, machine_of

_CHANGE = re.compile(rb"[\x81-\x86][\x01-\x03\x07\x0a-\x0d]")
"""Matches the first bytes of an encoded `Change`, so that other commands need not be decoded."""
_KEYS = "key-value commands"
_KEY = b"dengine-sm"
_TRIED = (encode_command(Put(_KEY, b"1")), encode_command(Delete(_KEY)), b"\xff is no command")


class Commands:
    """Proposes encoded commands for all services of a server."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._source = core_of(node).source
        if (sample := machine_of(node)) is None:
            sample = self._source.sample()
        self._has_users = offered(sample, SupportsUsers) is not None
        self._evaluates = offered(sample, SupportsEvaluation) is not None

        is_builtin = traits_of(sample).kind is MachineKind.KEY_VALUE
        declared = attribute(sample, "has_key_value_commands")
        self._refuses_keys = declared is False
        # A machine that was given as an instance cannot have a trial, so it gets every command.
        is_untried = self._source.is_one_instance and not (self._evaluates or self._refuses_keys)
        self._has_keys = is_builtin or declared is True or is_untried

        self._is_trusted = self._has_keys or self._evaluates
        """Whether clients' commands go to the machine without a check that it understands them.

        This is true for a `Machine` and for a machine with key-value commands. Both are expected to
        reject a command that they do not know.
        """
        self._trial: asyncio.Future[bool] | None = None

    @property
    def has_keys(self) -> bool:
        """Whether the machine is known to execute key-value commands."""
        return self._has_keys

    def submit(self, command: bytes) -> asyncio.Future[ApplyResult]:
        """Propose a command, and return the future of its result; see `propose_many` for errors."""
        if self._has_keys:
            return self._node.submit(command)
        return asyncio.ensure_future(self.propose(command))

    async def propose(self, command: bytes) -> ApplyResult:
        """Commit one command; see `propose_many`."""
        return (await self.propose_many([command]))[0]

    async def propose_many(self, commands: Sequence[bytes]) -> Sequence[ApplyResult]:
        """Commit commands, which may be key-value commands or in the machine's own format.

        Before a custom machine gets its first key-value command, a temporary instance is tested
        with a few such commands. If that instance only rejects them, clients' commands are still
        passed on, because the machine may accept other keys than the one in the test.

        Raises:
            UnsupportedError: the machine would misunderstand a command. Also raised if it has
                rejected all commands, and each needs a feature that it is not known to have,
                unless a compare-and-swap among them has found another value.
        """
        needs = [] if self._is_trusted else [*map(self._need, commands)]
        if any(needs) and self._refuses_keys:
            raise self._refusal(max(needs))

        if any(needs):
            trial = self._trial = self._trial or asyncio.ensure_future(in_thread(self._is_safe))
            if not await asyncio.shield(trial):
                raise self._refusal(max(needs))

        results = await self._node.propose_many(commands)
        if any(result.succeeded for result in results):
            self._has_keys |= {*needs} == {_KEYS}
        elif commands and all(map(self._need, commands)) and not await self._is_mismatch(commands):
            reason = results[0].value and f" (it has rejected one with {results[0].value!r:.200})"
            raise self._refusal(self._need(commands[0]) + (reason or ""))

        return results

    async def _is_mismatch(self, commands: Sequence[bytes]) -> bool:
        """Tell whether a compare-and-swap was rejected because its key holds another value.

        Such a rejection is a valid result, and no sign that the machine lacks key-value commands.
        Only the first compare-and-swap whose key can be read is examined. For a `Machine`, the
        result is always False.
        """
        for command in commands if not self._evaluates else ():
            with suppress(Exception):  # `get` may expect keys of another form
                swap = decode_command(command)
                if isinstance(swap, CompareAndSwap):
                    return await self._node.read(swap.key) != swap.expected
        return False

    def _refusal(self, need: str) -> UnsupportedError:
        return UnsupportedError(f"the state machine {self._source.name!r} has no {need}")

    def _need(self, command: bytes) -> str:
        """Return the feature that a command requires, if the machine is not known to have it.

        The result, such as "key-value commands", completes the error "the state machine has no
        ...". It is empty if there is no such feature.
        """
        # `change_users` begins with this command, to read the stored users.
        if command == NO_USERS:
            return "" if self._has_users else "users: log in with the root_token"

        # A command for a `Machine` is a CBOR array of five or six items, which these bytes begin.
        if not self._evaluates and command.startswith((b"\x85", b"\x86")):
            with suppress(ValueError):
                if names_machine(item := decode_foreign(command)) and item[3]:
                    return "commands of a Machine"

        if not self._has_keys and _CHANGE.match(command):
            with suppress(ValueError):
                decode_command(command)
                return _KEYS

        return ""

    def _is_safe(self) -> bool:
        """Test on a temporary instance whether it is safe to send the machine key-value commands.

        It is safe if the machine executes or rejects them. It is unsafe if the machine raises, or
        if it even accepts bytes that are not a command. If the test cannot be run at all, the
        result is True, and the next key-value command repeats the test.
        """
        with suppress(Exception):
            return run_in_new_loop(self._try())
        self._trial = None  # the temporary directory may be full; the next command tries again
        return True

    async def _try(self) -> bool:
        with temporary_directory("dengine-sm-check-") as scratch:
            self._source.claim(scratch)
            machine = self._source.create(scratch)
            try:
                await awaited(machine.start())
                with suppress(Exception):  # such a command would stop the node
                    return await self._try_on(machine)
                return False
            finally:
                await awaited(machine.stop())
                if destroy := destroy_method(machine):
                    destroy()

    async def _try_on(self, machine: StateMachine) -> bool:
        applied = []
        for index, command in enumerate(_TRIED, 1):
            [result] = await machine.apply_chunk([Entry(index, 1, 1000, 1000, command)])
            applied.append(result.succeeded)
            with suppress(Exception):  # `get` may expect keys of another form
                self._has_keys |= machine.get(_KEY) is not None and machine.get(b"other") is None
            if self._has_keys:
                return True

        self._has_keys = any(applied) and not applied[-1]
        return not applied[-1]
