"""Which directory may write a backup: the list in the module's docstring, as cases."""

from pathlib import Path

import attrs
import pytest

from dengine_sm.contract import LogId
from dengine_sm.node._backup.layout import Branch
from dengine_sm.node._backup.ownership import Note, Seen, Verdict, decide, takeover_note

CONTINUE, BRANCH, REFUSE, WAIT = Verdict.CONTINUE, Verdict.BRANCH, Verdict.REFUSE, Verdict.WAIT

WRITER = Note("/backup", token="first", place="1-2", has_branch=True)
OTHER = Note("/backup", token="second", place="3-4")
NEWEST = Branch(2, "backup", WRITER.owner, "kv/3", 0, LogId.ZERO)
BACKUP = Seen(newest=NEWEST, end=(2, 10))
GROWN = Seen(newest=NEWEST, end=(2, 11))
DOWN = Seen(outage="it is down")
EMPTY = {"empty_dir": Path("/data")}


def restored(source=NEWEST, *, goes_back=False):
    note = takeover_note(source, 10, goes_back=goes_back)
    return attrs.evolve(note, target=OTHER.target, token=OTHER.token, place=OTHER.place)


def own(**facts):
    return attrs.evolve(BACKUP, **facts)


CASES = {
    "empty, has a backup": (
        *(OTHER, Seen(has_objects=True), EMPTY),
        *(REFUSE, "run: dengine-sm restore /backup --target /data --take-over"),
    ),
    "empty, out of reach": (OTHER, DOWN, EMPTY, REFUSE, "may be a lost disk: it is down"),
    "empty, empty": (OTHER, Seen(), EMPTY, BRANCH, ""),
    "has data, new": (OTHER, Seen(), {}, BRANCH, ""),
    "has data, remains of a backup": (OTHER, Seen(has_objects=True), {}, WAIT, "are gone"),
    "takes over, its backup": (restored(), BACKUP, {"format": "kv/4"}, BRANCH, ""),
    "takes over, grown": (restored(), GROWN, {}, REFUSE, "has grown since"),
    "takes over, a newer branch": (restored(), own(end=(3, 1)), {}, REFUSE, "has grown since"),
    "takes over with --until, grown": (restored(goes_back=True), GROWN, {}, BRANCH, ""),
    "takes over from a file, grown": (restored(None), GROWN, {}, BRANCH, ""),
    "takes over, another backup": (
        *(restored(attrs.evolve(NEWEST, backup_id="another")), BACKUP, {}),
        *(REFUSE, "restored from another backup"),
    ),
    "takes over, another machine": (restored(None), BACKUP, {"format": ""}, REFUSE, "'kv/3'"),
    "another one, the first's": (OTHER, BACKUP, {}, REFUSE, "another data directory writes"),
    "another one, out of reach": (OTHER, DOWN, {}, WAIT, "it is down"),
    "a copy, the first's": (attrs.evolve(WRITER, place="5-6"), BACKUP, {}, REFUSE, "a copy of it"),
    "a copy, not contacted": (WRITER, None, {"place": "5-6"}, REFUSE, "this is a copy"),
    "the writer's or a clone, not contacted": (WRITER, None, {"place": "1-2"}, WAIT, ""),
    "the writer's or a clone, the same entries": (WRITER, BACKUP, {}, CONTINUE, ""),
    "rolled back or a clone, other entries": (
        WRITER,
        own(foreign_index=7),
        {},
        REFUSE,
        "log index 7",
    ),
    "the writer's, purged in an outage": (WRITER, own(has_gap=True), {}, BRANCH, ""),
    "the writer's, out of reach": (WRITER, DOWN, {}, WAIT, "it is down"),
    "the writer's, emptied": (WRITER, Seen(), {}, WAIT, "are gone"),
    "refused before, its own": (attrs.evolve(WRITER, refusal="older"), BACKUP, {}, REFUSE, "older"),
}


@pytest.mark.parametrize(("note", "seen", "facts", "verdict", "reason"), CASES.values(), ids=CASES)
def test_which_directory_may_write(note, seen, facts, verdict, reason):
    decision = decide(note, seen, **facts)

    assert decision.verdict is verdict
    assert reason in decision.reason if reason else not decision.reason


@pytest.mark.parametrize(("is_restorable", "expected"), [(True, (2, 10)), (False, (0, 0))])
def test_a_takeover_continues_the_history_if_that_leads_to_its_state(is_restorable, expected):
    note = takeover_note(NEWEST, 10, goes_back=False, is_restorable=is_restorable)

    assert (note.parent, note.fork) == expected
