"""Watches the attributes of a custom machine, so that a trial install notices a lost one.

`_adapters/simple/losses.py` has the rule. The `Runner` of a four-method machine keeps its own
watch, and this module keeps one for a machine with the whole contract, if its state is in memory. A
machine whose state survives a restart has no watch: its attributes are buffers and handles as often
as state, and it usually starts with stored data, so that its empty state is unknown.
"""

from __future__ import annotations

import weakref
from contextlib import suppress
from functools import partial

from dengine_sm._adapters.simple.adapter import Adapter
from dengine_sm._adapters.simple.losses import WATCHES, Watch
from dengine_sm._adapters.traits import traits_of
from dengine_sm._base.concurrency.threads import in_thread
from dengine_sm.contract import LogId, StateMachine, Survives
from dengine_sm.plugins._loader.source import MachineSource


async def watch_empty(source: MachineSource, machine: StateMachine) -> None:
    """Begin to watch a node's machine that has just started with the empty state."""
    if not source.is_one_instance:
        await begin_watch(machine, source.survives)


async def begin_watch(machine: StateMachine, survives: Survives) -> None:
    """Begin to watch an empty machine, if it is of the kind that this module watches."""
    if isinstance(machine, Adapter) or not traits_of(machine).is_versioned_by_node:
        return

    if survives is Survives.NOTHING:
        with suppress(TypeError):  # a class with slots may allow no weak reference
            weakref.finalize(machine, WATCHES.pop, id(machine), None).atexit = False
            WATCHES[id(machine)] = await in_thread(Watch, machine)


def note_install(machine: StateMachine) -> None:
    """Tell a machine's watch that the empty machine has installed what earlier commands did."""
    if watch := WATCHES.get(id(machine)):
        watch.origins.note(machine, by_commands=True)


def before_pin(machine: StateMachine) -> None:
    """Tell a machine's watch that the machine is about to pin its state for a snapshot.

    This must not suspend, or the kit's cancellation of a snapshot would come before the pin. Its
    cost follows the size of the empty state.
    """
    if watch := WATCHES.get(id(machine)):
        watch.before_save(machine)


async def after_pin(machine: StateMachine, last_included: LogId) -> None:
    """Tell a machine's watch that the machine has pinned its state, and has applied no more."""
    if watch := WATCHES.get(id(machine)):
        await in_thread(watch.after_save, machine, last_included)


async def losses_of(machine: StateMachine, writer: StateMachine) -> list[str]:
    """Describe the attributes that `machine` lacks after it has installed `writer`'s snapshot."""
    if isinstance(machine, Adapter) and isinstance(writer, Adapter):
        return await machine.runner.thread.run(partial(machine.runner.losses, writer.runner))

    if id(machine) not in WATCHES or id(writer) not in WATCHES:
        return []
    watch = WATCHES[id(machine)]
    return await in_thread(watch.losses, machine, WATCHES[id(writer)], machine.last_applied())
