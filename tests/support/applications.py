"""Applications for tests: one ready class, classes from text, and nodes that run them."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import copy_context
from datetime import timedelta
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec
from itertools import count
from pathlib import Path
from textwrap import dedent
from typing import Any

import attrs

from dengine_sm import Machine, Node, NodeBuilder, NodeConfig, Rejected, Timer, command, query
from dengine_sm.application._types.misfits import IS_REPLAYING
from dengine_sm.config import NodeSection, StateMachineSection

MINUTE = timedelta(minutes=1)

IMPORTS = """\
import dataclasses, os, uuid
from datetime import *
from decimal import Decimal
from enum import *
from typing import Annotated, Literal, NamedTuple
import attrs
from dengine_sm import Machine, Rejected, StoredAs, Table, Timer, command, query, table
"""
_numbers = count()


@attrs.frozen
class Hold:
    item: str
    quantity: int
    ends: Timer


class OutOfStock(Rejected):
    left: int


type("OutOfStock", (Rejected,), {"__module__": "another"})  # the name alone does not tell


class Inventory(Machine, version=1):
    stock: dict[str, int]
    holds: dict[str, Hold]

    @command
    def add(self, item: str, quantity: int = 1) -> int:
        """Put items into the stock."""
        self.stock[item] = self.stock.get(item, 0) + quantity
        return self.stock[item]

    @command
    def reserve(self, order: str, item: str, quantity: int, keep: timedelta) -> int:
        left = self.stock.get(item, 0)
        if left < quantity:
            raise OutOfStock(left=left)
        self.stock[item] = left - quantity
        self.holds[order] = Hold(item, quantity, self.call_later(keep, Inventory.release, order))
        return left - quantity

    @command
    def release(self, order: str) -> None:
        if hold := self.holds.pop(order, None):
            self.cancel(hold.ends)
            self.stock[hold.item] += hold.quantity

    @query
    def free(self, item: str) -> int:
        return self.stock.get(item, 0)


def program(*sources: str) -> Any:
    """Return a new module, so that a test can edit the text of its classes."""
    # Since Python 3.15, a traceback warns of a module without a loader.
    module = module_from_spec(ModuleSpec(f"program_{next(_numbers)}", Loader()))
    sys.modules[module.__name__] = module
    text = "\n".join([IMPORTS, *map(dedent, sources)])
    exec(compile(text, "program.py", "exec", dont_inherit=True), vars(module))
    return module


def replayed(function: Any) -> Any:
    """Call a function by the rules of the logged calls of `machine NAME/1`."""
    context = copy_context()
    context.run(IS_REPLAYING.set, True)
    return context.run(function)


@contextmanager
def python(*arguments: str, stdin: int | None = None) -> Iterator[Any]:
    """Run a process that can import this module; it ends with the block."""
    path = filter(None, [str(Path(__file__).parents[1]), os.environ.get("PYTHONPATH")])
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(path)}
    words = [sys.executable, "-u", *arguments]
    with subprocess.Popen(
        words, stdin=stdin, stdout=subprocess.PIPE, text=True, env=environment
    ) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def at_the_end_of_the_stack() -> Iterator[None]:
    """Ignore the `RecursionError`s that cbor2 and finalizers report and go on from."""
    hook, sys.unraisablehook = sys.unraisablehook, lambda _: None
    try:
        yield
    finally:
        sys.unraisablehook = hook


def config_of(data_dir: Path, **section: Any) -> NodeConfig:
    return NodeConfig(
        node=NodeSection(data_dir=data_dir), state_machine=StateMachineSection(**section)
    )


def builder(machine: Any, data_dir: Path, **section: Any) -> NodeBuilder:
    return NodeBuilder(config_of(data_dir, **section)).state_machine(machine)


def node_of(machine: Any, data_dir: Path, **section: Any) -> Node:
    return builder(machine, data_dir, **section).build()


def application_of(node: Node) -> Any:
    """Return the state machine of a running node."""
    return node._core.manager.machine


def rows_of(node: Node) -> dict[bytes, bytes]:
    with application_of(node).state.pinned() as rows:
        return dict(rows.scan(b"", None))
