"""Name lookups, late records and the text of a secret file, for the bundled logs."""

from dengine_sm._base.system import lookups
from dengine_sm._base.text.inputs import decode
from dengine_sm.log._records import delayed_record

__all__ = ["decode", "delayed_record", "lookups"]
