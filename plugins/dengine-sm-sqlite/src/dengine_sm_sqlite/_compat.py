"""Deprecated names of d706cf8."""

from functools import partial

from dengine_sm.plugin_support import standalone_machine
from dengine_sm_sqlite import SQLiteEngine

create_sqlite = partial(standalone_machine, SQLiteEngine)
