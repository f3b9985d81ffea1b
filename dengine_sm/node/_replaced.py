"""The error of an instance whose backup another instance has taken over (`auto_restore`)."""

from __future__ import annotations

from dengine_sm.errors import CommitLogError


class ReplacedError(CommitLogError):
    """This instance accepts no more writes, but the instance that has replaced it does."""
