"""Hosts in network namespaces of their own, which reach the servers through a router.

The program that uses this runs under `ISOLATED`, and its own namespace is that of the servers. The
namespaces have no names, so the kernel removes them and their links with their last process.

The router drops packets without an ICMP message. Both ends of a connection therefore see what they
see on a real network: silence, retransmissions and TCP's back-off.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess

ISOLATED = "unshare", "--net", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc"
"""Runs a program off the network. When it ends or is killed, so are all of its processes."""
SERVERS = "192.0.2.1"
_PORTS = 2000


def why_unavailable():
    """Return why this computer cannot run the namespaces, or None if it can."""
    if missing := [one for one in ("ip", "ss", "unshare", "nsenter") if not shutil.which(one)]:
        return f"needs {', '.join(missing)}; on Debian: apt-get install iproute2 util-linux"
    if os.getuid() != 0:
        return "needs root, to create network namespaces"
    probe = "ip link add type veth && ip rule add sport 1 blackhole && "
    probe += "echo 1 >/proc/sys/net/ipv4/ip_forward"
    done = subprocess.run(
        [*ISOLATED, "sh", "-c", probe], capture_output=True, text=True, check=False
    )
    return f"cannot set up a network namespace: {done.stderr.strip()}" if done.returncode else None


class Namespace:
    """The network namespace of a process."""

    def __init__(self, pid):
        self.pid = pid
        self.enter = "nsenter", f"--net=/proc/{pid}/ns/net"
        """Runs the rest of a command in the namespace."""

    def run(self, *commands):
        script = " && ".join(commands)
        return subprocess.check_output([*self.enter, "sh", "-c", script], text=True)


class Network:
    """The router, with the servers on one of its links and a host on each of the others."""

    def __init__(self):
        servers = Namespace(os.getpid())
        (loopback,) = json.loads(servers.run("ip -json link show lo"))
        assert "UP" not in loopback["flags"], f"this changes the network; run it under {ISOLATED}"
        self._holders = []
        self._links = 0
        self._router = self._new_namespace()
        # The reverse path filter would turn a one-way cut into a full one.
        settings = {"ip_forward": 1, "conf/all/rp_filter": 0, "conf/default/rp_filter": 0}
        self._router.run(*(f"echo {on} >/proc/sys/net/ipv4/{key}" for key, on in settings.items()))
        self._attach(servers)
        self._servers = servers
        self._spare_addresses = (f"198.51.100.{number}" for number in range(1, 255))

    def add_host(self):
        namespace = self._new_namespace()
        return Host(namespace, self._attach(namespace), self._router)

    def move(self, host):
        """Give a host a new address. Packets for its old one vanish."""
        old = host.address
        host.address = next(self._spare_addresses)

        (route,) = json.loads(host.run("ip -json route show default"))
        (link,) = json.loads(self._router.run(f"ip -json route get {old}"))
        self._router.run(
            f"ip route add {host.address} dev {link['dev']}",
            f"ip route replace blackhole {old}",
        )
        host.run(
            "ip -4 address flush dev eth0",
            f"ip address add {host.address} dev eth0",
            f"ip route replace default via {route['gateway']} dev eth0 onlink",
        )

    def add_server_address(self):
        """Return a further address of the servers."""
        address = next(self._spare_addresses)
        self._servers.run(f"ip address add {address} dev lo")
        self._router.run(f"ip route add {address} via {SERVERS}")
        return address

    def remove_server_address(self, address):
        """Let the packets for one of those addresses vanish."""
        self._router.run(f"ip route replace blackhole {address}")
        self._servers.run(f"ip address delete {address}/32 dev lo")

    def _new_namespace(self):
        command = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
        holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._holders.append(holder)
        assert holder.stdout.readline(), "unshare has failed"
        return Namespace(holder.pid)

    def _attach(self, namespace):
        """Link a namespace to the router in a subnet of its own, and return its address."""
        address, gateway = (f"192.0.2.{4 * self._links + end}" for end in (1, 2))
        link = f"link{self._links}"
        self._links += 1
        self._router.run(
            f"ip link add name {link} type veth peer name eth0 netns {namespace.pid}",
            f"ip address add {gateway}/30 dev {link}",
            f"ip link set {link} up",
        )
        namespace.run(
            "ip link set lo up",
            f"ip address add {address}/30 dev eth0",
            "ip link set eth0 up",
            f"ip route add default via {gateway}",
        )
        return address


class Host:
    """One host, and the faults of its link."""

    def __init__(self, namespace, address, router):
        self.enter = namespace.enter
        self.run = namespace.run
        self.address = address
        self._router = router
        self._cuts = []
        self._first_port = 20_000
        self._use_next_ports()

    def cut(self, *directions):
        """Drop the packets "from" the host, those "to" it, or both."""
        self._cuts = [f"{direction} {self.address} blackhole" for direction in directions]
        self._router.run(*(f"ip rule add {rule}" for rule in self._cuts))

    def heal(self):
        self._router.run(*(f"ip rule delete {rule}" for rule in self._cuts))

    def drop_connections(self):
        """Drop the packets of all present connections for good, as after a NAT restarts."""
        assert self.run("ss -Htn state established"), "the host has no connection"
        ports = f"{self._first_port}-{self._first_port + _PORTS - 1}"
        self._use_next_ports()
        self._router.run(
            f"ip rule add from {self.address} ipproto tcp sport {ports} blackhole",
            f"ip rule add to {self.address} ipproto tcp dport {ports} blackhole",
        )

    def _use_next_ports(self):
        """Give new connections a range of ports that tells them from all earlier ones."""
        self._first_port += _PORTS
        ports = f"{self._first_port} {self._first_port + _PORTS - 1}"
        self.run(f"echo {ports} >/proc/sys/net/ipv4/ip_local_port_range")
