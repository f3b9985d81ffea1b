"""Deprecated names of d706cf8."""

from functools import partial

from dengine_sm._compat.factories import create_on
from dengine_sm_lmdb import LMDBEngine

create_lmdb = partial(create_on, LMDBEngine)
