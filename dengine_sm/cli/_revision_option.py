"""The option `--bump-revision` of `restore`, `cluster seed` and `recover`."""

from __future__ import annotations

import click

from dengine_sm.log._revision_entry import LARGEST

bump_option = click.option(
    "--bump-revision",
    type=click.IntRange(0, LARGEST),
    metavar="N",
    help="Add N to the revision of a key-value store; 0 makes an exact copy. By default, the "
    "revision rises to the clock's microseconds, so that no fencing token repeats.",
)
