"""The limits on input that several layers share; `docs/reference/limits.md` lists all limits.

Each is checked where input arrives. None applies to stored entries, because a replay has to give
what the first run gave.
"""

MOST_KEYS = 1_000_000
"""The most keys of one read."""

MOST_COMMANDS = 250_000
"""The most commands of one request."""

MOST_OPERATIONS = 250_000
"""The most comparisons and operations of a transaction, with those of nested transactions."""

MOST_RESULT_BYTES = 32 << 20
"""The largest result of a command of a `Machine` or a custom state machine."""

RESULT_NOT_SENT = "has run, but its result is too large to send"
"""Part of the error for a custom state machine's result past `MOST_RESULT_BYTES`."""
