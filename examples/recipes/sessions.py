"""Sessions that outlast a stall of the service, because they expire on a clock of their own.

`elapsed_ms` runs on during a slow command, a slow `save` or an outage of the log, while no owner
gets an answer to its heartbeat. The clock of these sessions advances only at empty entries, and by
at most a second at each. A node awaits the result of one such entry before it appends the next, as
an owner does with its heartbeats. So a stall of any length costs a session about two seconds.

    dengine-sm run --machine sessions:Sessions --target data/
    dengine-sm call 'open worker-7f3a'
    dengine-sm call 'beat worker-7f3a'
    dengine-sm query live

- Give each session a new name, and stop its owner's work once a heartbeat is rejected.
- Let `TTL_MS` exceed the interval of the heartbeats by two seconds.
- An owner has to try another host when its own is silent, because the other hosts keep the time.
- While any session exists, the node appends two entries a second, so the service and its backup are
  never idle. A session ends up to `TICK_MS` late, and later on an overloaded service.
- A client's first command, and a retry that the node skips, can add an empty entry too. A steady
  stream of those during a stall advances the clock.
- To move existing sessions from `elapsed_ms` to this clock, raise your machine's version. At its
  first entry, set `clock_ms` and `ticked_ms` to `elapsed_ms`, and sort the sessions by their ends.
"""

import json
import re
from collections import OrderedDict
from pathlib import Path

from dengine_sm import Rejected, SimpleStateMachine

TTL_MS = 3000
TICK_MS = 500
LONGEST_STEP_MS = 1000


class Sessions(SimpleStateMachine):
    """Takes the commands `open NAME` and `beat NAME`. Any query lists the live sessions."""

    snapshot_format = "sessions/1"
    has_reproducible_snapshots = True

    def __init__(self) -> None:
        self.ends_ms: OrderedDict[str, int] = OrderedDict()
        """When each session ends on the sessions' clock, with the earliest first."""
        self.clock_ms = 0
        """The sessions' clock at the last tick."""
        self.ticked_ms = 0
        """The `elapsed_ms` of the last tick."""
        self.due_ms = TICK_MS
        """The `elapsed_ms` from which the next tick is due."""

    def now_ms(self) -> int:
        """Return the time on the sessions' clock, which is never faster than `elapsed_ms`."""
        step_ms = min(self.entry.elapsed_ms - self.ticked_ms, LONGEST_STEP_MS)
        return self.clock_ms + step_ms

    def apply(self, command: bytes) -> bytes:
        """Open or renew a session, and return the number of live sessions."""
        # This only undoes what `on_deadline` has done at this entry, so it may precede a rejection.
        # A tick has to stay due: under load, its entry has the same time as the commands before it.
        self.due_ms = self.ticked_ms + TICK_MS

        parsed = re.fullmatch(rb"(open|beat) ([!-~]{1,200})", command)
        if parsed is None:
            raise Rejected("expected 'open NAME' or 'beat NAME', with up to 200 ASCII characters")
        name = parsed[2].decode()
        if parsed[1] == b"beat" and name not in self.ends_ms:
            raise Rejected(f"the session {name!r} is not live; open a new one")

        self.ends_ms[name] = self.now_ms() + TTL_MS
        self.ends_ms.move_to_end(name)
        return b"%d" % len(self.ends_ms)

    def next_deadline(self) -> int | None:
        """Ask for ticks while any session exists."""
        return self.due_ms if self.ends_ms else None

    def on_deadline(self) -> None:
        """At an empty entry, advance the sessions' clock, and end the sessions that are over."""
        if self.entry.data:  # a command is no tick, because it gets its time during a stall too
            self.due_ms = self.entry.elapsed_ms + 1  # this method must not leave a deadline due
            return

        self.clock_ms = self.now_ms()
        self.ticked_ms = self.entry.elapsed_ms
        self.due_ms = self.ticked_ms + TICK_MS
        while self.ends_ms and next(iter(self.ends_ms.values())) <= self.clock_ms:
            self.ends_ms.popitem(last=False)

    def query(self, query: bytes) -> bytes:
        """Return the names of the live sessions, as a JSON list."""
        return json.dumps(sorted(self.ends_ms)).encode()

    def save(self, path: Path) -> None:
        """Write the sessions in their order, and the clock."""
        path.write_text(json.dumps([self.ends_ms, self.clock_ms, self.ticked_ms, self.due_ms]))

    def load(self, path: Path) -> None:
        """Read what `save` wrote."""
        ends_ms, self.clock_ms, self.ticked_ms, self.due_ms = json.loads(path.read_text())
        self.ends_ms = OrderedDict(ends_ms)
