"""`history --replay`: lists what each entry has done to a custom state machine."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterator, Sequence
from datetime import tzinfo
from functools import partial

import attrs
import click

from dengine_sm._base.text.inputs import printable
from dengine_sm._base.text.points_in_time import Moment, shown
from dengine_sm._tools.history.source import LogPosition, LogRange
from dengine_sm._tools.past import Past
from dengine_sm._tools.past_steps import Answer, Step
from dengine_sm.cli._history_commands import (
    SHOWN_CHARACTERS,
    Json,
    entry_facts,
    entry_lines,
    is_upkeep,
    masked_text,
    shortened,
)
from dengine_sm.cli._history_options import explain_end, explain_range, moment_before
from dengine_sm.cli._output import print_json, print_note, progress_display
from dengine_sm.cli._past import (
    QUERIES_ARE_UNCONFIRMED,
    doubts_of,
    gaps_of,
    require_agreement,
    summary_of,
    warn,
)
from dengine_sm.cli._terminal import terminal_of
from dengine_sm.errors import QueryError

_HEAD = f"LOG INDEX  {'TIME':29}  COMMAND -> ANSWER"
_CONTEXT_CHARACTERS = 40
"""How much of two long answers a listing shows before their first difference."""
_UNRECORDED = (
    "no recorded answer shows what this entry has changed, so edited code may go unnoticed"
)


@attrs.define
class Listing:
    """What the command line asks of `history --replay`, and how far that is printed."""

    since: Moment | None
    until: Moment | None
    query: bytes | None
    limit: int
    """0 prints each step as soon as the next one is known."""
    has_upkeep: bool
    as_json: bool

    _newest: deque[tuple[Step, bool]] = attrs.field(init=False, factory=deque)
    """The latest steps, which are not printed yet, and whether each is confirmed."""
    _has_more: bool = attrs.field(init=False, default=False)
    _printed_to: int = attrs.field(init=False, default=0)

    def print_from(self, past: Past) -> None:
        """Replay the entries and print them; a second call prints no entry again."""
        log_range = past.range_between(self.since and moment_before(self.since), self.until)
        self._explain(log_range)
        self._newest.clear()
        self._has_more = False

        with progress_display() as progress:
            report = partial(progress.advance, progress.add_task("replaying", total=None))

            def on_step(step: Step, is_confirmed: bool) -> None:
                if not self._is_wanted(step):
                    return
                self._newest.append((step, is_confirmed))
                if len(self._newest) <= max(1, self.limit):
                    return

                oldest = self._newest.popleft()
                if self.limit:
                    self._has_more = True
                    return
                if not self._printed_to and terminal_of(sys.stdout):
                    progress.live.stop()  # the printed entries show the progress instead
                self._print(*oldest)

            answer, findings = past.trace(log_range, self.query, on_step, report)

        if self._has_more:
            print_note(f"these are the newest {self.limit} entries that match; --limit 0 lists all")
        doubts = doubts_of(findings)
        while self._newest:
            step, is_confirmed = self._newest.popleft()
            self._print(step, is_confirmed, () if self._newest else doubts)

        require_agreement(findings, log_range, past, "--until")
        if not self._printed_to:
            self._explain_nothing(answer)

        caveat = "" if self.query is None else f"; {QUERIES_ARE_UNCONFIRMED}"
        print_note(summary_of(findings) + caveat)
        warn([*doubts, *gaps_of(findings, log_range)])

    @property
    def _zone(self) -> tzinfo | None:
        return (self.since or self.until or Moment()).zone

    def _explain(self, log_range: LogRange) -> None:
        explain_end(log_range, self.until)
        explain_range(log_range, self.since, self.until)
        is_moved = log_range.first.index == log_range.snapshot_index != log_range.oldest.index
        if is_moved and log_range.first != log_range.last and self._was_asked_for(log_range.first):
            print_note(
                f"the replay begins after {log_range.first.shown(self._zone)}, because this code "
                "does not have the rules of the earlier version"
            )

    def _was_asked_for(self, position: LogPosition) -> bool:
        since = self.since or Moment()
        return position.index >= (since.index or 0) and position.time_ms >= (since.time_ms or 0)

    def _explain_nothing(self, answer: Answer) -> None:
        if self.query is None:
            print_note("no entry matches")
        elif isinstance(answer, str):  # the machine has refused the query in every state
            raise QueryError(answer)
        else:
            print_note(
                printable(f"no entry changes the answer: {shortened(masked_text(answer)[0])}")
            )

    def _is_wanted(self, step: Step) -> bool:
        if step.log_index <= self._printed_to:
            return False
        has_news = step.has_command or step.reaches_deadline or step.change is not None
        return has_news or self.has_upkeep or not is_upkeep(step.stored)

    def _print(self, step: Step, is_confirmed: bool, doubts: Sequence[str] = ()) -> None:
        is_first = not self._printed_to
        self._printed_to = step.log_index

        time = shown(step.time_ms, self._zone)
        facts = _facts_of(step, is_confirmed)
        if self.as_json:
            if doubts:
                facts["warning"] = "; ".join(filter(None, [*doubts, facts.get("warning")]))
            when = {"position": step.log_index, "position_before": step.log_index - 1, "time": time}
            print_json(when | facts)
            return

        if is_first:
            click.echo(_HEAD)
        start = f"{step.log_index:>9}  {time:29}"
        for line in [*_lines(facts, is_confirmed)] or [""]:
            click.echo(f"{start}  {printable(line)}".rstrip())
            start = " " * len(start)


def _facts_of(step: Step, is_confirmed: bool) -> Json:
    """Describe a step. No field that the recorded answers leave open passes for a confirmed one."""
    facts = entry_facts(step.stored, step.session_entry)
    facts["deadline"] = step.reaches_deadline

    if step.has_command:
        facts["outcome"] = "applied" if step.succeeded else "rejected"
        name = "answer" if step.succeeded else "unconfirmed_reason"
        facts |= _text_fields(name, step.value)
        facts["confirmed" if step.change is None else "answer_confirmed"] = is_confirmed

    if step.change is not None:
        before, after = step.change
        facts |= _text_fields("before", before) | _text_fields("after", after)
        facts["confirmed"] = False

    has_confirmed_value = is_confirmed and step.succeeded and step.value is not None
    if step.reaches_deadline or (step.change is not None and not has_confirmed_value):
        facts["warning"] = _UNRECORDED
    return facts


def _text_fields(name: str, answer: Answer | None) -> Json:
    """Return the fields for an answer, or for the text of a query's error."""
    if answer is None:
        return {name: None}
    if isinstance(answer, str):
        error, _ = masked_text(answer.encode())
        return {name: None, f"{name}_error": error}

    text, encoding = masked_text(answer)
    return {name: text, f"{name}_encoding": encoding}


def _lines(facts: Json, is_confirmed: bool) -> Iterator[str]:
    lines = entry_lines(facts)
    if "outcome" in facts:
        lines[-1] += f"  -> {_outcome(facts, is_confirmed)}"

    if facts["deadline"]:
        yield "(on_deadline)"
        if not facts["command"] and "version" not in facts:
            lines.clear()
    yield from lines

    if "before" in facts:
        before, after = _from_difference(_answer(facts, "before"), _answer(facts, "after"))
        yield f"  query (unconfirmed): {shortened(before)} => {shortened(after)}"


def _outcome(facts: Json, is_confirmed: bool) -> str:
    mark = "" if is_confirmed else "(unconfirmed) "
    if facts["outcome"] == "applied":
        return mark + shortened(_answer(facts, "answer"))

    reason = facts["unconfirmed_reason"]
    return f"{mark}REJECTED" + (f" (unconfirmed reason: {shortened(reason)})" if reason else "")


def _answer(facts: Json, name: str) -> str:
    if (error := facts.get(f"{name}_error")) is not None:
        return f"(error: {error})"
    text: str | None = facts[name]
    return "(no answer)" if text is None else text or "(empty)"


def _from_difference(before: str, after: str) -> tuple[str, str]:
    """Cut the common beginning of two texts, if it would hide their difference."""
    pairs = enumerate(zip(before, after, strict=False))
    differing = (position for position, (old, new) in pairs if old != new)
    common = next(differing, min(len(before), len(after)))
    if common <= SHOWN_CHARACTERS - _CONTEXT_CHARACTERS:
        return before, after
    start = common - _CONTEXT_CHARACTERS
    return f"…{before[start:]}", f"…{after[start:]}"
