"""Deprecated names of d706cf8."""

from functools import partial

from dengine_sm.plugin_support import standalone_machine
from dengine_sm_lmdb import LMDBEngine

create_lmdb = partial(standalone_machine, LMDBEngine)
