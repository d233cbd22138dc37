"""A private bridge with one network namespace per node.

The calling thread moves into a new namespace that holds the bridge, and its later threads and processes inherit that
namespace. The host's network is therefore never changed, and the kernel removes everything when the last user ends.
"""

import ctypes
import fcntl
import os
import shutil
import struct
import subprocess
import sys
from pathlib import Path

CLONE_NEWNET = 0x40000000
TUNSETIFF = 0x400454CA
IFF_TAP = 0x0002
IFF_NO_PI = 0x1000
LIBC = ctypes.CDLL(None, use_errno=True)
# Frames for this address reach no interface, so they are lost without an error.
UNUSED_MAC = "02:00:00:00:00:00"
BRIDGE_HOST = "10.0.0.254"
REMOTE_CLIENTS = "[security]\nallow_remote_without_authentication = true\n"


class NamespacesUnavailable(Exception):
    """This user or this machine cannot create the network."""


def checked(result):
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def run(command, namespace=None, check=True):
    prefix = ["nsenter", f"--net={namespace}"] if namespace else []
    done = subprocess.run(prefix + command.split(), capture_output=True, text=True)
    if check and done.returncode != 0:
        raise OSError(f"`{command}` failed: {done.stderr.strip()}")
    return done.returncode == 0


def bridge_port(node):
    return f"port{node.host.rsplit('.', 1)[1]}"


class Network:
    """The bridge has the address 10.0.0.254, and node N has 10.0.0.N."""

    def __init__(self):
        if missing := [name for name in ("ip", "tc", "nsenter") if not shutil.which(name)]:
            raise NamespacesUnavailable(f"network namespaces need the programs {missing} (iproute2, util-linux)")
        self.descriptors, self.repairs = [], []
        self.relays = []
        self.original = self.open_current()
        try:
            checked(LIBC.unshare(CLONE_NEWNET))
            self.own = self.open_current()
            run("ip link set lo up")
            run("ip link add name bridge0 type bridge")
            run(f"ip address add {BRIDGE_HOST}/24 dev bridge0")
            run("ip link set bridge0 address 02:00:00:00:00:fe up")
        except OSError as error:
            self.__exit__()
            raise NamespacesUnavailable(f"network namespaces are not permitted here: {error}") from None

    def open_current(self):
        self.descriptors.append(os.open("/proc/thread-self/ns/net", os.O_RDONLY))
        return self.descriptors[-1]

    def add_host(self, number, delay_ms=0):
        """Returns the address and the path of a new namespace, whose packets need `delay_ms` to and from the bridge."""
        checked(LIBC.unshare(CLONE_NEWNET))
        namespace = f"/proc/{os.getpid()}/fd/{self.open_current()}"
        checked(LIBC.setns(self.own, CLONE_NEWNET))
        if delay_ms:
            self.add_delayed_link(f"port{number}", "eth0", delay_ms)
            run(f"ip link set eth0 netns {namespace}")
        else:
            run(f"ip link add name port{number} type veth peer name eth0 netns {namespace}")
        run(f"ip link set port{number} master bridge0 up")
        run(f"ip address add 10.0.0.{number}/24 dev eth0", namespace)
        run("ip link set eth0 up", namespace)
        run("ip link set lo up", namespace)
        return f"10.0.0.{number}", namespace

    def add_delayed_link(self, one, other, delay_ms):
        """Creates two interfaces that a process connects, because not every kernel has netem."""
        devices = [os.open("/dev/net/tun", os.O_RDWR) for _ in range(2)]
        self.descriptors += devices
        for device, name in zip(devices, (one, other)):
            fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
        command = [sys.executable, Path(__file__).with_name("delayed_link.py"), *map(str, [delay_ms, *devices])]
        self.relays.append(subprocess.Popen(command, pass_fds=devices))

    def drop(self, sender, receiver):
        """Silently drops all packets from one node to another. Clients still reach both."""
        run(f"ip neighbor replace {receiver.host} lladdr {UNUSED_MAC} dev eth0 nud permanent", sender.namespace)
        self.repairs.append((f"ip neighbor delete {receiver.host} dev eth0", sender.namespace))

    def block(self, sender, receiver):
        """Keeps one node from connecting to another, as a firewall does. The opposite direction works."""
        rule = f"to {receiver.host} ipproto tcp dport {receiver.ports['cluster']} blackhole"
        run(f"ip rule add {rule}", sender.namespace)
        self.repairs.append((f"ip rule delete {rule}", sender.namespace))

    def delay(self, node, milliseconds):
        """Delays the packets of a node. A kernel without netem queues them behind a low rate limit instead."""
        if not run(f"tc qdisc add dev eth0 root netem delay {milliseconds}ms loss 2%", node.namespace, check=False):
            run(f"tc qdisc add dev eth0 root tbf rate 2mbit burst 4k latency {milliseconds}ms", node.namespace)
        self.repairs.append(("tc qdisc delete dev eth0 root", node.namespace))

    def lose(self, sender, receiver, percent):
        """Drops packets from one node to another at random. The receiver drops them, so the sender cannot notice."""
        table = f"ip loss_{bridge_port(sender)}"
        run(f"nft add table {table}", receiver.namespace)
        run(f"nft add chain {table} in {{ type filter hook input priority 0 ; }}", receiver.namespace)
        rule = f"ip saddr {sender.host} numgen random mod 100 < {percent} drop"
        run(f"nft add rule {table} in {rule}", receiver.namespace)
        self.repairs.append((f"nft delete table {table}", receiver.namespace))

    def limit(self, node, bytes_per_second):
        """Limits the rate at which the bridge sends to a node."""
        run(f"tc qdisc add dev {bridge_port(node)} root tbf rate {8 * bytes_per_second}bit burst 128k latency 20ms")
        self.repairs.append((f"tc qdisc delete dev {bridge_port(node)} root", None))

    @staticmethod
    def received_bytes(node):
        """Returns the bytes that the bridge has sent to a node."""
        port = f"{bridge_port(node)}:"
        with open("/proc/thread-self/net/dev") as table:
            return next(int(line.split(":")[1].split()[8]) for line in table if line.strip().startswith(port))

    def heal(self):
        while self.repairs:
            run(*self.repairs.pop())

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for relay in self.relays:
            relay.kill()
            relay.wait()
        LIBC.setns(self.original, CLONE_NEWNET)
        while self.descriptors:
            os.close(self.descriptors.pop())
