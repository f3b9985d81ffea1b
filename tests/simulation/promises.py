"""The promises of `docs/guarantees.md` and `docs/applications/tasks.md` that a seed checks."""

from enum import Enum

from simulation.world import current

CLOCKS_DIFFER_S = 0.15
"""How closely the nodes agree on the elapsed time, according to the guide on guarantees."""
LATE_READING_S = 20
"""The most by which a fault makes a host's reading of another clock late."""


class Promise(Enum):
    DURABLE = "an acknowledged command survives the loss of any nodes"
    ONCE = "a command is applied once, however often it is retried"
    ABSENT = "a command that was reported as not committed is absent"
    ATOMIC = "a read sees all changes of a command or none"
    SAME_STATE = "all nodes apply the same commands in the same order, with the same timestamps"
    FRESH_READ = "a read on any node sees every command that was acknowledged before it began"
    OUTLASTS = "a running node outlasts the faults of its log and of other nodes"
    SERVES = "a call fails only because of a fault"
    STARTS = "a node starts unless its log fails or its code is too old"
    ENDS = "every call ends"
    STOPS = "a stop keeps its time limit, whatever the log does"
    JOINS = "two snapshots and the log after the newer one are kept, for nodes that join"
    SAVES = "a healthy cluster publishes a snapshot promptly"
    QUIET = "a node leaves no exception for asyncio to log"
    RECOVERS = "every node writes again within 10 s after the faults have ended"
    OTHERS_GO_ON = "a host that fails again just after an outage pauses the others for under 2 s"
    CUT_OFF = "a node that cannot reach the log reports that"
    LOSS_STOPS = "a node stops if the servers have lost a record that it has read"
    MINORITY_STOPS = "of replicas that differ, the minority stops"
    DEPLOY = "a rolling deploy takes effect, and keeps every value"
    NOT_LOCKED_OUT = "an outage locks out no host that reconnects within 10 s"
    OLD_HOSTS_GO_ON = "neither a start nor a switch stops an old host that can be seen"
    NO_REPLAY = "code without the old rules replays no old entry, unless the log has its version"
    NO_ACCIDENT = "no start and no stop switches the log"
    ONE_SWITCH = "all hosts change to the new rules at one log index"
    SWITCHES = "the log switches a minute after the last old host has gone, or on request"
    ONE_STATE = "after a change of version, all hosts that serve have one state"

    KEY_KEPT = "an idempotency key gives the same answer until its retention has passed"
    TIMER_ONCE = "a timer's command takes effect exactly once, unless the timer is cancelled"
    TIMER_NOT_EARLY = "a timer never runs early"
    TIMERS_FIRST = "due timers run before the next command"
    PERIODIC_ONCE = "each run of a periodic command commits once"

    TASK_RUNS = "a task runs at least once"
    TASK_COMMITTED = "a task runs only if its command commits, and has not cancelled it"
    CONCURRENCY = "healthy hosts run no more tasks of a function at once than its concurrency"
    RATE_LIMIT = "a rate limit spaces the attempts"
    RETRY_NOT_EARLY = "a retry waits for its retry_delay or RetryAfter"
    ATTEMPTS = "a task fails for good after its attempts, of which RetryAfter uses none"
    ON_FAILURE_ONCE = "an on_failure command commits once when its task has failed"
    OUTCOME_LAST = "a task's outcome commits after the commands that its attempt has sent"
    ONLY_CRASHES_COUNT = "a host that lives is not counted as crashed"
    QUARANTINE = "a task that kills its process is quarantined"

    RIGHT_TIME = "one host's wrong clock dates no entry ahead"
    WRONG_CLOCK_SHOWN = "a host with a wrong clock serves on, and says so in its status"

    LEASE_NOT_EARLY = "leases and TTLs never expire early"
    LEASE_ENDS = "leases and TTLs expire"
    WATCH = "a watch receives every change once, in order"

    def check(self, holds, observed=""):
        """Fail the run unless the promise holds. The caller goes on, since it may be a command."""
        if not holds:
            current().world.cluster.fail(f"{self.name} is broken: {self.value}", observed)

    def check_equal(self, expected, observed):
        """Compare two dicts."""
        pairs = {key: (expected.get(key), observed.get(key)) for key in expected | observed}
        wrong = [f"{b} for {key}, instead of {a}" for key, (a, b) in pairs.items() if a != b]
        self.check(not wrong, "; ".join(wrong[:3]))

    def check_wait(self, least_s, began_s, ended_s):
        """Check that enough time has passed, apart from jumps of the log servers' own clock."""
        jumps = current().world.cluster.jumps
        least_s -= sum(by_s for at_s, by_s in jumps if began_s <= at_s <= ended_s)
        observed = f"{ended_s - began_s:.3f} s instead of {least_s:g}, from {began_s:.3f} on"
        self.check(ended_s - began_s >= least_s - CLOCKS_DIFFER_S, observed)
