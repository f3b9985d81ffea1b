"""Name lookups, late records, the text of a secret file and uploads, for the bundled logs."""

from dengine_sm._base.system import lookups
from dengine_sm._base.text.inputs import decode
from dengine_sm.log._records import delayed_record
from dengine_sm.log._upload_window import UploadWindow

__all__ = ["UploadWindow", "decode", "delayed_record", "lookups"]
