"""The notes that the processes of a directory put into the status."""

from dengine_sm.node import _process_notes
from dengine_sm.node._process_notes import CheckNote, with_local_checks


def test_a_note_that_is_replaced_during_a_read_is_still_shown(tmp_path, monkeypatch):
    def replace_first(descriptor, **options):
        monkeypatch.undo()
        note.show({"checked": 2})
        _process_notes.lock(descriptor, **options)

    (note := CheckNote(tmp_path)).show({"checked": 1})
    monkeypatch.setattr(_process_notes, "lock", replace_first)

    shown = with_local_checks({}, tmp_path).get("deploy_progress", [])
    note.clear()

    assert [one["checked"] for one in shown] == [2]
