"""Runs a test class that was written for the kit of the first 0.1 preview with today's checks."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import pytest
from hypothesis.strategies import SearchStrategy

from dengine_sm._base.deprecation import removal, warn
from dengine_sm._compat.contract import Durability
from dengine_sm._compat.plugins import OldFactory
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance.workload import Workload
from dengine_sm.contract import Entry, Outcome, Survives
from dengine_sm.kv import Limits
from dengine_sm.plugins import Backend, find

_DECLARATIONS = ("durability", "keeps_state_in_memory", "detects_damage")


@attrs.define
class _ApplicationModel:
    application: Any
    look: Callable[[Any], Any]
    time_ms: int = 0

    def apply(self, entry: Entry) -> Any:
        self.time_ms = max(self.time_ms, entry.time_ms)
        if not entry.data:
            return Outcome.APPLIED, None
        return self.application.apply(attrs.evolve(entry, time_ms=self.time_ms))

    def observe(self) -> Any:
        return self.look(self.application)

    def len(self) -> Any:
        return self.application.len()


@attrs.frozen
class ApplicationWorkload:
    """A workload for an `ApplicationStateMachine`; a second application serves as the model."""

    name: str
    application_factory: Callable[[], Any]
    strategy: SearchStrategy[bytes]
    look: Callable[[Any], Any]
    is_key_value: bool = False
    look_is_atomic: bool = False

    def commands(self) -> SearchStrategy[bytes]:
        """Return the Hypothesis strategy that generates the commands."""
        return self.strategy

    def model(self) -> _ApplicationModel:
        """Return a new application, wrapped as the model that the kit compares a machine with."""
        return _ApplicationModel(self.application_factory(), self.look)

    def observe(self, machine: Any) -> Any:
        """Read the state."""
        return self.look(machine)

    def observe_at_once(self, machine: Any) -> tuple[Any, None] | None:
        """Read the machine's state; return None if the workload cannot read it atomically."""
        return (self.look(machine), None) if self.look_is_atomic else None


class _Model:
    def __init__(self, workload: Any) -> None:
        self._model = workload.model()
        self.apply = self._model.apply

    def state(self) -> dict[str, Any]:
        return {"len()": self._model.len(), "observe()": self._model.observe()}


class _NeverAdvanced:
    """Wraps an old machine, so that `update_last_applied` cannot move it past the applied entries.

    Version 1 of the contract required a machine to accept such a higher log id, but today's kit
    would report that as a fault. No node passes a higher id, so the wrapper lowers it to
    `last_applied()`. It does the same for `persist_last_applied`.
    """

    def __init__(self, create: Callable[[Path], Any], directory: Path) -> None:
        self._machine = create(directory)

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._machine, name)
        if name in ("update_last_applied", "persist_last_applied"):
            return lambda last: member(min(last, self._machine.last_applied()))
        return member


def _observe(workload: Any, machine: Any) -> Any:
    at_once = workload.observe_at_once(machine)
    return workload.observe(machine) if at_once is None else at_once[0]


def _is_old(workload: object) -> bool:
    return hasattr(workload, "observe_at_once")


def _declares(cls: type, name: str) -> bool:
    own = [base for base in cls.__mro__ if base.__module__ != "dengine_sm.conformance._suite"]
    return any(name in vars(base) for base in own)


def check_class(cls: Any, tests: Collection[str]) -> None:
    """Warn of the deprecated attributes of a test class, and refuse those that no longer work."""
    if "conformance_subject" in vars(cls):
        raise TypeError(removal("overriding conformance_subject", "override the fixture subject"))
    for name in vars(cls).keys() & _DECLARATIONS:
        warn(f"{cls.__name__}.{name}", "declare survives, and deselect checks with -k")
    for name in vars(cls).get("known_failures", ()):
        if not re.match(r"test_[a-z]+_\d+_", name):
            raise TypeError(f"{cls.__name__}.known_failures: {name!r} is not a test of the kit")
        advice = "use pytest.mark.xfail in pytest_collection_modifyitems"
        if name not in tests:
            advice = "the kit no longer has that test, so name the one that fails now"
        warn(f"{cls.__name__}.known_failures[{name!r}]", advice)


def subject_for(request: pytest.FixtureRequest, subject: Subject) -> Subject:
    """Apply a test class's deprecated attributes: skip or mark the test, and adapt its subject."""
    cls, clause = request.cls, request.function.clause
    if reason := cls.known_failures.get(request.function.__name__):
        request.applymarker(pytest.mark.xfail(reason=reason, strict=True))
    declared = cls
    if name := "installed" in request.fixturenames and request.config.getoption(
        "--dengine-sm-state-machine"
    ):
        factory = find(Backend, name).factory
        declared = factory if isinstance(factory, OldFactory) else cls
    if clause == "SNAP-4" and declared.keeps_state_in_memory:
        pytest.skip("not bound: the backend declares keeps_state_in_memory")
    if clause == "READ-4" and not declared.detects_damage:
        pytest.skip("not bound: the backend declares detects_damage = False")
    if _is_old(subject.workload) and clause in {"APPLY-2", "READ-1"}:
        _require_atomic_read(subject)
    if _is_old(subject.workload) and clause == "APPLY-2":
        subject = attrs.evolve(subject, create=partial(_NeverAdvanced, subject.create))
    is_declared = _declares(cls, "survives") or _declares(cls, "subject")
    survives = None if is_declared else _old_promise(cls, subject)
    if survives is None and not _is_old(subject.workload):
        return subject
    return _adapted(subject, survives or subject.survives)


def _require_atomic_read(subject: Any) -> None:
    with tempfile.TemporaryDirectory() as directory:
        machine = subject.create(Path(directory))
        machine.start()
        try:
            if subject.workload.observe_at_once(machine) is None:
                pytest.skip("the workload cannot read the state atomically")
        finally:
            machine.stop()


def _old_promise(cls: Any, subject: Subject) -> Survives | None:
    """Return which failures the state must survive in a test class for the first preview's kit.

    That is a power loss, unless the class declares its `durability` as transient. The result is
    None if the class, its workload and its machine use nothing of the old API.
    """
    machine = None
    # A failure to create the machine is left for the kit's checks to report.
    with tempfile.TemporaryDirectory() as directory, suppress(Exception):
        machine = subject.create(Path(directory))
    is_old = _is_old(subject.workload) or getattr(machine, "_external", None) is not None
    if not is_old and not any(_declares(cls, name) for name in _DECLARATIONS):
        return None
    is_transient = getattr(cls.durability, "value", cls.durability) == "transient"
    return Survives.NOTHING if is_transient else Survives.POWER_LOSS


def _adapted(subject: Subject, survives: Survives) -> Subject:
    workload: Any = subject.workload
    if _is_old(workload):
        reads = {"observe()": partial(_observe, workload)}
        workload = Workload(workload.name, workload.commands(), reads, partial(_Model, workload))
    load = partial(_load, subject.load, survives) if subject.load else None
    return Subject(subject.create, survives, workload, load)


def _load(load: Callable[[], Subject], survives: Survives) -> Subject:
    return _adapted(load(), survives)


@pytest.fixture
def conformance_subject(
    self: object, open_state_machine: object, request: pytest.FixtureRequest
) -> Any:
    """Return the fixture `subject` under its deprecated name, with a warning."""
    warn("the fixture conformance_subject", "use subject")
    return request.getfixturevalue("subject")


def adapt_suite(suite: Any) -> None:
    """Give `StateMachineTests` the class attributes and the fixture of the first 0.1 preview.

    The attribute `limits` has no effect, because the kit reads the limits from the machine itself.
    """
    tests = suite.StateMachineTests
    refuse_replaced = vars(tests)["__init_subclass__"].__func__

    def init_subclass(cls: type, /, **keywords: Any) -> None:
        check_class(cls, [check.__name__ for check in suite.CHECKS.values()])
        refuse_replaced(cls, **keywords)

    tests.__init_subclass__ = classmethod(init_subclass)
    tests._adapted = staticmethod(subject_for)
    tests.conformance_subject = conformance_subject
    tests.durability, tests.limits, tests.known_failures = Durability.ON_FLUSH, Limits(), {}
    tests.keeps_state_in_memory, tests.detects_damage = False, True
