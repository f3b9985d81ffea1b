"""The table of `why_due`: each reason, and the nearest facts that do not give it."""

import math

import pytest

from dengine_sm.node._snapshots.when_due import (
    Handover,
    Leaving,
    Reason,
    Serving,
    Stopping,
    why_due,
)

serving = Serving(
    snapshot_index=10,
    snapshot_bytes=50,
    is_required=False,
    is_shared=False,
    first_index=1,
    log_bytes=0,
    min_log_bytes=100,
    store_share=0,
    max_bytes=math.inf,
    is_store_full=False,
    age_s=0,
    max_age_s=0,
    replay_s=0,
    cost_s=0,
)._replace
leaving = Leaving(
    applied_index=20,
    saved_index=10,
    replayed_index=10,
    received_index=10,
    hosts=[],
    workers=[],
    has_joined=False,
    run_s=0,
)._replace
SCRIPT = {"hosts": [True], "has_joined": True}

TABLE = {
    "nothing was written": (serving(), None),
    "a change of version has no snapshot": (serving(is_required=True), Reason.REQUIRED),
    "a change of version comes first": (
        serving(is_required=True, is_store_full=True),
        Reason.REQUIRED,
    ),
    "the store is full": (serving(is_store_full=True), Reason.SPACE),
    "the log takes over a third": (serving(max_bytes=90, log_bytes=31), Reason.SPACE),
    "answers take over a third": (serving(store_share=0.34), Reason.SPACE),
    "both take a third": (serving(max_bytes=90, log_bytes=30, store_share=1 / 3), None),
    "the log begins too late": (serving(first_index=12), Reason.LOST),
    "the log begins after the snapshot": (serving(first_index=11), None),
    "a shared log has the lost snapshot": (serving(first_index=12, is_shared=True), None),
    "the log exceeds min_log_bytes": (serving(log_bytes=101), Reason.LOG_GROWTH),
    "the log has min_log_bytes": (serving(log_bytes=100), None),
    "the log is as large as the snapshot": (serving(log_bytes=200, snapshot_bytes=200), None),
    "answers are no growth of the log": (serving(store_share=0.3), None),
    "over a quarter of the retained time": (serving(age_s=26, max_age_s=100), Reason.AGE),
    "a quarter of the retained time": (serving(age_s=25, max_age_s=100), None),
    "no time is retained": (serving(age_s=26), None),
    "a replay takes over 5 s": (serving(replay_s=5.1), Reason.SLOW_REPLAY),
    "a replay takes 5 s": (serving(replay_s=5), None),
    "a replay takes four snapshots": (serving(replay_s=8, cost_s=2), None),
    "a regular reason comes first": (serving(replay_s=9, age_s=26, max_age_s=100), Reason.AGE),
    "a successor would replay over 1 s": (Handover(1.1, 0), Reason.SLOW_REPLAY),
    "a successor would replay for 1 s": (Handover(1, 0), None),
    "a successor would replay longer than a save": (Handover(2.1, 6), Reason.SLOW_REPLAY),
    "a successor would replay as long as a save": (Handover(2, 6), None),
    "a stop with an overdue snapshot": (Stopping(True, False), Reason.OVERDUE),
    "a stop during a rebuild": (Stopping(True, True), None),
    "a stop without an overdue snapshot": (Stopping(False, False), None),
    "a stop with unsaved commands": (leaving(), Reason.STOP),
    "a stop after a snapshot": (leaving(saved_index=20), None),
    "a host has another format, but all is saved": (leaving(saved_index=20, hosts=[False]), None),
    "a worker with the same code waits": (leaving(workers=[True]), None),
    "a worker waits after a replay": (leaving(workers=[True], replayed_index=11), None),
    "a worker with other code waits too": (leaving(workers=[True, False]), Reason.STOP),
    "a host has another format": (leaving(workers=[True], hosts=[False]), Reason.STOP),
    "a service leaves equal hosts": (leaving(hosts=[True]), Reason.STOP),
    "a script leaves equal hosts": (leaving(**SCRIPT), Reason.STOP_UNLESS_HOST_LIVES),
    "a script has run for a minute": (leaving(**SCRIPT, run_s=60), Reason.STOP),
    "a script has commands of others": (leaving(**SCRIPT, received_index=11), Reason.STOP),
    "a canary": (leaving(hosts=[True], replayed_index=11), Reason.STOP_UNLESS_HOST_LIVES),
    "the last host has replayed": (leaving(replayed_index=11), Reason.STOP),
}


@pytest.mark.parametrize(("facts", "reason"), TABLE.values(), ids=TABLE)
def test_the_facts_give_the_reason(facts, reason):
    assert why_due(facts) is reason


def test_the_table_has_every_reason():
    assert {reason for _, reason in TABLE.values()} == {*Reason, None}
