"""The commit log `embedded`, which keeps its entries in local files.

`segments.py` describes the format. Other packages import from here.
"""

# ruff: noqa: F401 - every import is an export

from dengine_sm.log._embedded.reader import SyncedEnd, Tail
from dengine_sm.log._embedded.recovery import (
    check_log,
    elapsed_at,
    last_readable,
    read_sound,
    recover,
)
from dengine_sm.log._embedded.segments import (
    check_version,
    create_log,
    create_segment,
    data_loss,
    first_id,
    is_unfinished,
    read_segment,
    segment_paths,
    time_at,
)
from dengine_sm.log._embedded.writer import FileLog, FileLogOptions
