"""Deprecated: the backend `memory` is in `dengine_sm.builtin`."""

from dengine_sm._compat.names import old_names
from dengine_sm.backends import _ADVICE

old_names(__name__, {"create_memory": ("dengine_sm._compat.factories:create_memory", _ADVICE)})
