"""The runs of `test_peers_network.py`. Each changes the network, and so is a program of its own."""

import signal
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path

from dengine_sm_etcd._peers.addresses import normalized
from dengine_sm_etcd._peers.directory import Directory, is_locked
from dengine_sm_etcd._peers.sockets import backlogs

from benchmarks.peers_network_hosts import Hosts, until
from dengine_sm._rpc import RpcError
from dengine_sm._rpc.etcd import pb

VOTES = "its member votes"
NO_MAJORITY = "waits for a majority"
RECOVERY_S = 45
"""Without a restart, a member with a new address stays out for 90 s or more."""


def started(directory, size=3, **settings):
    hosts = Hosts(directory, size, **settings)
    hosts.start(*hosts.names)
    hosts.make_leader("host2")
    until_last_logged(hosts, "host1", VOTES)
    return hosts


def until_last_logged(hosts, host, text):
    until(lambda: hosts.log(host).endswith(f"{text}\n"), f"{text!r} from {host}", RECOVERY_S)


def has_stuck_connections(member):
    """The router lacks the hosts' addresses, so here `stuck_connections` would name them all."""
    return any(one.attempts >= 5 for one in backlogs(member.pid).values())


def greeting_of(hosts, host):
    return hosts.ask(lambda cluster: cluster.greet(normalized(host)), 30)


def put(hosts, host, key, size_bytes, timeout_s=30):
    request = pb.PutRequest(key=key.encode(), value=bytes(size_bytes))
    hosts.ask(lambda cluster: cluster.call(normalized(host), request), timeout_s)


@contextmanager
def dropping(hosts, *rules):
    """Let the router drop the packets between hosts that match any of some rules of nftables."""
    hosts.run("nft add table inet faults")
    hosts.run("nft add chain inet faults path '{ type filter hook forward priority 0; }'")
    for rule in rules:
        hosts.run(f"nft add rule inet faults path '{rule} drop'")
    yield
    hosts.run("nft delete table inet faults")


@contextmanager
def paused(hosts, *names):
    members = [*map(hosts.member, names)]
    for member in members:
        member.send_signal(signal.SIGSTOP)
    yield
    for member in members:
        member.send_signal(signal.SIGCONT)


@contextmanager
def slow_link(hosts, host, rate):
    hosts.run(f"tc qdisc add dev {host} root tbf rate {rate} burst 64k latency 500ms")
    yield
    hosts.run(f"tc qdisc delete dev {host} root")


def move_an_applications_keeper(directory):
    hosts = Hosts(directory, ipv6=True, binds=False)
    hosts.start("host2", "host3")
    hosts.start_writer("host1", hosts.url("host1"))
    hosts.until_writes()
    until_last_logged(hosts, "host1", VOTES)
    member = hosts.member("host1")
    keeper = member.parent()
    before = greeting_of(hosts, "host1")
    record = Directory(directory / "host1").record.read_bytes()

    hosts.publish_names(without="host1")
    hosts.change_address("host1")
    until(lambda: "waits for another" in hosts.log("host1"), "the failed lookup")
    assert hosts.member("host1") == member

    hosts.publish_names()
    hosts.until_all_vote()
    hosts.until_writes()
    until_last_logged(hosts, "host1", VOTES)

    after = greeting_of(hosts, "host1")
    assert f"its keeper listens on [{hosts.addresses['host1']}]:9379" in hosts.log("host1")
    assert hosts.member("host1").parent() == keeper
    assert is_locked(directory / "host1")
    assert Directory(directory / "host1").record.read_bytes() == record
    assert after.counts[after.disk_id] >= before.counts[before.disk_id]
    assert hosts.restarts() == {"host1": 1}
    hosts.run(f"{sys.executable} -m dengine_sm.cli peers status '{hosts.url('host1')}'", "host1")


def restart_stuck_members(directory):
    hosts = started(directory)

    # The second time, the member has no streams, because the others still wait on their old ones.
    for restarts in (1, 2):
        logged = hosts.log("host1").count(VOTES)
        hosts.change_address("host1")
        hosts.publish_names()

        until(lambda: hosts.restarts().get("host1") == restarts, "the restart", 25)  # noqa: B023
        before_restart = hosts.log("host1").rpartition("restarts its member")[0]
        assert before_restart.count(VOTES) == logged
        assert NO_MAJORITY in before_restart.rpartition(VOTES)[2]
        until_last_logged(hosts, "host1", VOTES)
        assert hosts.ask(lambda cluster: cluster.votes(normalized("host1")), 30)

    assert "its Raft connections to host2:9379" in hosts.log("host1")
    assert hosts.restarts() == {"host1": 2}

    # It has sent only to the leader, so its connections to the third host are dead, but idle.
    hosts.change_address("host1")
    hosts.publish_names()
    hosts.kill("host2")
    until(lambda: hosts.restarts()["host1"] == 3, "the restart", RECOVERY_S)
    until_last_logged(hosts, "host1", VOTES)

    hosts.start("host2")
    hosts.until_all_vote()
    restarts = hosts.restarts()
    with hosts.cut("host3"):
        member = hosts.member("host3")
        until(lambda: has_stuck_connections(member), "stuck connections")
        time.sleep(5)  # for a look of its keeper, whose greetings time out
        assert hosts.restarts() == restarts
    hosts.until_all_vote()


def spare_members(directory, size="3", family="ipv4"):
    """The first host loses its majority in most of these faults, so only its streams spare it."""
    hosts = started(directory, int(size), ipv6=family == "ipv6")
    hosts.start_writer("host1", hosts.client_url)
    hosts.until_writes()
    majority = hosts.names[1 : len(hosts.names) // 2 + 2]

    with paused(hosts, *majority):
        until_last_logged(hosts, "host1", NO_MAJORITY)
        time.sleep(15)
    hosts.until_all_vote()

    with dropping(hosts, "numgen random mod 100 < 5"):
        time.sleep(20)
        with paused(hosts, *majority):
            time.sleep(10)
        hosts.until_writes()

    hosts.make_leader("host2")
    with slow_link(hosts, "host1", "200kbit"):
        for number in range(4):
            put(hosts, "host2", f"slow-{number}", 200_000)
        until_last_logged(hosts, "host1", NO_MAJORITY)
        time.sleep(15)
    hosts.make_leader("host2")

    # The leader's host loses power. The other keepers answer, but most members are paused.
    with hosts.cut("host2"):
        hosts.kill("host2")
        with paused(hosts, *majority[1:]):
            until(lambda: has_stuck_connections(hosts.member("host1")), "stuck connections")
            time.sleep(12)
        hosts.until_writes()
        assert hosts.restarts() == {}


def spare_a_receiver(directory, size="3", family="ipv4"):
    """A member receives 60 MB over a slow link that loses packets, while another host is down."""
    hosts = started(directory, int(size), ipv6=family == "ipv6")
    hosts.kill("host1")

    async def fill(cluster):  # with so many entries, the leader has to send its whole state
        for number in range(3000):
            request = pb.PutRequest(key=b"%d" % number, value=bytes(20_000))
            await cluster.call(normalized("host2"), request)

    hosts.ask(fill, 30)

    with slow_link(hosts, "host1", "16mbit"), dropping(hosts, "numgen random mod 100 < 5"):
        hosts.start("host1")
        began_s = time.monotonic()
        state = directory / "host1/etcd/member/snap"
        until(lambda: [*state.glob("tmp*")], "the transfer")
        with hosts.cut("host3"):
            until(lambda: hosts.role("host1"), "host1 to vote", 200)
            print(f"the transfer took {time.monotonic() - began_s:.0f} s")
            assert hosts.restarts() == {}


def drop_large_packets(directory):
    """All hosts use jumbo frames, and the path of the first one drops them."""
    hosts = Hosts(directory)
    for host in hosts.names:
        hosts.run(f"ip link set {host} mtu 9000")
        hosts.run("ip link set eth0 mtu 9000", host)
    hosts.start(*hosts.names)
    hosts.make_leader("host2")

    with dropping(
        hosts, *(f'{side} "host1" meta length > 4000' for side in ("iifname", "oifname"))
    ):
        ended_s = time.monotonic() + 80
        while time.monotonic() < ended_s:
            with suppress(RpcError):
                put(hosts, "host1", "large", 8000, timeout_s=1)
            time.sleep(0.5)

        # The second restart waits 30 s, and the third would wait 60 s more.
        assert hosts.restarts() in ({"host1": 1}, {"host1": 2})


if __name__ == "__main__":
    globals()[sys.argv[1]](Path(sys.argv[2]), *sys.argv[3:])
