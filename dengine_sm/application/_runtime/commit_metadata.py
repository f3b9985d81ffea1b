"""The notes of an effect, which record the commands and timers that have produced the effect.

The notes are for the *history*, which `dengine-sm history` shows. Applying an effect ignores them.
They are two CBOR items; the notes that 0.2.0 has logged have only the first:

    [wall-clock time, elapsed time, [command, ...]]
    [[signature id, ...], [outcome, ...], [[number of next command, timer's call, outcome], ...]]

The second item has three lists: the signatures of the called commands, the outcome of each
command, and the timers that ran. An outcome is one of the following, by how the command or timer
has ended:

    [number, ...]   it succeeded, and wrote the effect's rows that have these positions
    true            it succeeded, and nothing else wrote a field
    text            it raised an exception of the class with this name
    false           it was refused
    null            it succeeded without user code: it is not a call, or it repeats an earlier call

A command's *signature* has the names and shapes of its parameters. It is stored in the row
`CALL_SIGNATURE` + id, by the first effect that needs it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, TypeAlias

from dengine_sm._base.codec import encode
from dengine_sm.application._containers.layout import CALL_SIGNATURE, CONVERTING, TASK_SIGNATURES
from dengine_sm.application._model.definition import MachineClass
from dengine_sm.application._model.marks import declared_marks, marks_for, store_marks
from dengine_sm.application._model.task_lookup import defined_tasks, task_marks
from dengine_sm.application._model.task_tables import Tasks
from dengine_sm.application._model.timers import _signature
from dengine_sm.application._runtime.calls import Call
from dengine_sm.storage._overlay import Overlay

Run: TypeAlias = tuple[tuple[int, ...], bytes, Iterable[bytes] | str]
"""What the history needs to know about one run of a command or timer, as three items.

The first is the run's random seed, a tuple whose item 1 is the request's position in the batch. The
second is a timer's encoded call, or b"" for a command. The third is the keys of the rows that the
run wrote or, if it raised, the name of the exception's class.
"""


class Notes:
    """Writes the rows with which the history can show calls without the application's code.

    These rows hold the parameters of each command, and the names of all fields and parameters that
    are marked `Secret`.
    """

    def __init__(self, newest: MachineClass) -> None:
        self._newest = newest
        self._stored: dict[tuple[int, str], bytes] = {}
        """The id of each command signature that is known to be stored already, by the version of
        the class and the command's name.
        """
        self.marks = declared_marks(newest)
        """All marks that this process has seen; `mark_secrets` stores those that are missing."""
        self._tasks_seen: tuple[int, bytes | None] | None = None
        """Changes when the process defines a task, or the data gets a task's signature."""

    def read_marks(self, rows: Overlay, cached: Overlay | Mapping[bytes, bytes | None]) -> None:
        """Remember the marks that apply to `rows`.

        `cached` has the rows of the marks, the schema and the tasks' signatures. It spares each
        command their reads, which are round trips for an engine on a database server.

        Call it before a deploy too, which may replace the stored name of a marked record.
        """
        if not (marks := marks_for(self._newest, cached)) <= self.marks:
            self.marks |= marks

        tasks_seen = defined_tasks(), cached.get(TASK_SIGNATURES)
        if tasks_seen != self._tasks_seen:
            self.marks |= task_marks(Tasks(rows).signatures())
            self._tasks_seen = tasks_seen

    def mark_secrets(self, rows: Overlay, requests: Sequence[Call | bytes]) -> None:
        """Store the names of the fields and parameters that are marked with `Secret`."""
        if self.marks and (requests or rows.changes):
            store_marks(rows, self.marks)

    def sign(self, rows: Overlay, requests: Sequence[Call | bytes]) -> list[bytes]:
        """Return the signature id of each command that `requests` call.

        A signature has a command's parameters and their types, which the history needs to show a
        call. Signatures that are not in `rows` yet are added.
        """
        ids = []
        for called in {
            (request.version, request.name): 0 for request in requests if type(request) is Call
        }:
            if id := self._stored.get(called) or self._add(rows, *called):
                ids.append(id)
        return ids

    def _add(self, rows: Overlay, version: int, name: str) -> bytes:
        operation = getattr(self._newest.versions.get(version), "operations", {}).get(name)
        if operation is None:
            return b""
        id, signature = _signature(operation)
        if rows.get(CALL_SIGNATURE + id) is None:
            # The id is not cached yet. If this effect loses a conflict, the row is not stored.
            rows.update({CALL_SIGNATURE + id: encode(signature)})
        else:
            self._stored[version, name] = id
        return id


def outcomes_of(
    answers: Sequence[tuple[bool, Any]], runs: Sequence[Run], changes: Mapping[bytes, Any]
) -> tuple[list[Any], list[Any]]:
    """Return how each request and each timer of a batch has ended, for the history.

    The result is one list for the requests and one for the timers, in the form that the module's
    docstring describes.
    """
    outcomes: list[Any] = [None if succeeded else False for succeeded, _ in answers]
    timers = []
    number_of = None
    if len(runs) > 1 or CONVERTING in changes:
        number_of = dict(zip(changes, range(len(changes)), strict=True)).get

    for seed, timer, keys_or_error in runs:
        outcome: Any
        if type(keys_or_error) is str:
            outcome = keys_or_error
        elif number_of:
            outcome = [*map(number_of, keys_or_error)]  # type: ignore[arg-type]  # keys
        else:
            outcome = True

        if timer:
            timers.append((seed[1], timer, outcome))
        else:
            outcomes[seed[1]] = outcome

    return outcomes, timers
