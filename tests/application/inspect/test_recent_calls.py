"""The calls on the status page, whose notes are decoded late."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.effort import EFFORT

from dengine_sm import Machine, command
from dengine_sm._base.codec import encode
from dengine_sm.application._inspect import recent_calls
from dengine_sm.application._runtime.calls import ERASE


class Notes(Machine):
    @command
    def add(self, text: str) -> None: ...


EFFECTS = st.lists(
    st.sampled_from([[], [b"a report"], [ERASE], ["call"], ["call", b""] * 7, [b"no " + ERASE]]),
    max_size=60,
)


@settings(max_examples=30 * EFFORT, derandomize=True)
@given(EFFECTS, st.sampled_from([0, 300, 1 << 18]))
def test_the_last_calls_since_a_purge_are_shown(effects, unread_bytes):
    recent, expected = recent_calls.RecentCalls(Notes), []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(recent_calls, "_UNREAD_BYTES", unread_bytes)
        for index, commands in enumerate(effects):
            logged = [
                Notes.add.fields([f"{index}/{at}"], {}) if one == "call" else one
                for at, one in enumerate(commands)
            ]
            recent.add([(index, encode([0, 0, logged])), (index, b"\xff")])
            expected += [one[2][0] for one in logged if type(one) is list]
            if ERASE in commands:
                expected.clear()
                assert "add" not in repr(vars(recent))

    shown = [one["arguments"]["text"].strip('"') for one in recent.shown()]
    assert shown == expected[::-1][:50]


@pytest.mark.parametrize("later", [Notes.add.fields(["later"], {}), b"a report"])
def test_a_purge_early_in_a_long_chunk_erases_the_calls_before_it(later):
    recent = recent_calls.RecentCalls(Notes)
    recent.add([(1, encode([0, 0, [Notes.add.fields(["erased"], {})]]))])
    chunk = [ERASE, *[later] * recent_calls.RECENT_CALLS]
    recent.add([(index, encode([0, 0, [one]])) for index, one in enumerate(chunk, 2)])

    assert "erased" not in repr([vars(recent), recent.shown()])
