"""What a keeper says about its member, in its log and in its greetings."""

from __future__ import annotations

import logging

logger = logging.getLogger("dengine_sm.peers")


class Health:
    """The state of one host's member. Each change is logged once."""

    def __init__(self, host: str) -> None:
        self._host = host
        self.problem = "its keeper is starting"
        """Why the member does not vote; empty if it does."""
        self.warning = ""
        """What else an operator should know."""
        self.has_member = False
        """Whether a member runs or is being started, and has not been failing."""
        self.failures = 0
        """How many starts have failed since the member last answered."""

    def report(self, problem: str, *, has_member: bool, warning: str = "") -> None:
        """Replace the state, and log it if the problem or the warning has changed."""
        if (problem, warning) != (self.problem, self.warning):
            level = logging.INFO if has_member and not warning else logging.WARNING
            logger.log(level, "%s: %s", self._host, problem or warning or "its member votes")
        self.problem = problem
        self.warning = warning
        self.has_member = has_member

    def report_failure(self, cause: Exception) -> None:
        """Report and count a start that has failed."""
        self.failures += 1
        self.report(f"its member cannot run: {cause}", has_member=False)

    def report_no_majority(self) -> None:
        """Report a running member that does not vote, unless its last start has failed.

        The cause of a failed start stays visible until a start succeeds.
        """
        if not self.failures:
            self.report("its member runs, and waits for a majority", has_member=True)
