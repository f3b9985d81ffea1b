"""Name lookups, late records, secret files, threads and uploads, for the bundled logs."""

from dengine_sm._base.concurrency.own_threads import claim
from dengine_sm._base.system import lookups
from dengine_sm._base.text.inputs import decode
from dengine_sm.log._records import delayed_record
from dengine_sm.log._upload_window import UploadWindow

__all__ = ["UploadWindow", "claim", "decode", "delayed_record", "lookups"]
