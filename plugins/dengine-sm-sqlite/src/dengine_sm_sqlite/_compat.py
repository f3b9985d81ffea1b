"""Deprecated names of d706cf8."""

from functools import partial

from dengine_sm._compat.factories import create_on
from dengine_sm_sqlite import SQLiteEngine

create_sqlite = partial(create_on, SQLiteEngine)
