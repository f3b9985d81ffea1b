"""The mark of an open state is a file that no forked child may keep."""

from dengine_sm.storage._seal_and_scrub import mark_open


def test_a_closed_mark_does_not_fail_the_hook_of_a_fork(tmp_path):
    (mark := mark_open(tmp_path)).close()

    assert mark.fileno() == -1  # the hook asks each file that is not collected yet
