"""A virtual network that can delay, drop, duplicate and reorder packets in each direction.

Each host is a network namespace, and healthy links go through a bridge of the kernel. A faulty link
is routed through a TUN device to a thread of this process, so neither `netem` nor a firewall is
needed. Packets are dropped silently, as when a switch fails. The namespaces are anonymous and
disappear when this process exits.
"""

import contextlib
import ctypes
import dataclasses
import fcntl
import heapq
import io
import os
import pathlib
import random
import select
import struct
import subprocess
import threading
import time

CLONE_NEWNET, TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x40000000, 0x400454CA, 0x0001, 0x1000
MTU = 9000
LIBC = ctypes.CDLL(None, use_errno=True)


class UnsupportedError(Exception):
    """This machine cannot create the virtual network."""


@dataclasses.dataclass(frozen=True)
class Link:
    """The faults applied to packets sent from one host to another."""

    loss_rate: float = 0
    duplicate_rate: float = 0
    delay_s: float = 0
    # Maximum extra delay. It is drawn for each packet, so packets get reordered.
    jitter_s: float = 0


HEALTHY, CUT = Link(), Link(loss_rate=1)


def check_errno(result):
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


@contextlib.contextmanager
def _in_namespace(enter):
    with open("/proc/thread-self/ns/net") as original:
        check_errno(enter())
        try:
            yield
        finally:
            check_errno(LIBC.setns(original.fileno(), CLONE_NEWNET))


def in_network_namespace(namespace):
    """Returns a context manager that moves the current thread to the open file `namespace`."""
    return _in_namespace(lambda: LIBC.setns(namespace.fileno(), CLONE_NEWNET))


def _run_ip(*commands):
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)


class Host:
    """A network namespace with one IP address, attached to the bridge of the current namespace."""

    def __init__(self, number):
        self.address = f"10.77.0.{number}"
        self.diverted_addresses = set()
        with _in_namespace(lambda: LIBC.unshare(CLONE_NEWNET)):
            # Both stay open until `close`.
            self.namespace = io.FileIO("/proc/thread-self/ns/net")
            self.device = io.FileIO("/dev/net/tun", "r+")
            # The two directions of a link may use different devices.
            for scope in ("all", "default"):
                pathlib.Path(f"/proc/sys/net/ipv4/conf/{scope}/rp_filter").write_text("0")
            fcntl.ioctl(
                self.device, TUNSETIFF, struct.pack("16sH22x", b"tun0", IFF_TUN | IFF_NO_PI)
            )

        namespace = f"/proc/{os.getpid()}/fd/{self.namespace.fileno()}"
        _run_ip(
            f"link add name port{number} type veth peer name eth0 netns {namespace}",
            f"link set port{number} mtu {MTU} master bridge0 up",
        )
        with self.entered():
            _run_ip(
                "link set lo up",
                f"address add {self.address}/24 dev eth0",
                f"link set eth0 mtu {MTU} up",
                f"link set tun0 mtu {MTU} up",
            )

    def divert(self, addresses):
        """Routes the packets for exactly these addresses to the TUN device."""
        commands = [f"route delete {address}" for address in self.diverted_addresses - addresses]
        commands += [
            f"route add {address} dev tun0 src {self.address}"
            for address in addresses - self.diverted_addresses
        ]
        if commands:
            with self.entered():
                _run_ip(*commands)
        self.diverted_addresses = addresses

    def entered(self):
        """Returns a context manager that moves the current thread to this host.

        Threads and processes started inside the context also run on this host.
        """
        return in_network_namespace(self.namespace)

    def close(self):
        self.device.close()
        self.namespace.close()


class Network:
    """A set of named hosts connected by a switch.

    `links` maps (sender, receiver) to a `Link` for every faulty link. Assign a new dictionary to
    change the faults.
    """

    def __init__(self, names, rng=None):
        try:
            with _in_namespace(lambda: LIBC.unshare(CLONE_NEWNET)):
                self.bridge_namespace = io.FileIO("/proc/thread-self/ns/net")
                _run_ip("link add name bridge0 type bridge", "link set bridge0 up")
                self.hosts = {name: Host(number) for number, name in enumerate(names, 1)}
        except (OSError, subprocess.CalledProcessError) as error:
            raise UnsupportedError(
                f"network namespaces with a bridge and TUN devices are unavailable: {error}"
            ) from error
        self.links = {}
        self.rng = rng or random.Random(0)
        self.is_closed = False
        self.switch = threading.Thread(target=self._forward_packets, daemon=True)
        self.switch.start()

    @property
    def links(self):
        return self._links

    @links.setter
    def links(self, links):
        self._links = links
        for name, host in self.hosts.items():
            host.divert({self.hosts[to].address for sender, to in links if sender == name})

    def _forward_packets(self):
        senders = {host.device: name for name, host in self.hosts.items()}
        receivers = {
            bytes(map(int, host.address.split("."))): name for name, host in self.hosts.items()
        }
        in_transit = []
        while not self.is_closed:
            wait = max(0, in_transit[0][0] - time.monotonic()) if in_transit else 0.1
            for device in select.select(senders, [], [], min(wait, 0.1))[0]:
                packet = device.read(MTU)
                receiver = receivers.get(packet[16:20]) if packet[0] >> 4 == 4 else None
                link = self.links.get((senders[device], receiver), HEALTHY)
                if receiver and self.rng.random() >= link.loss_rate:
                    for _ in range(1 + (self.rng.random() < link.duplicate_rate)):
                        due = time.monotonic() + link.delay_s + self.rng.uniform(0, link.jitter_s)
                        heapq.heappush(in_transit, (due, receiver, packet))
            while in_transit and in_transit[0][0] <= time.monotonic():
                _, receiver, packet = heapq.heappop(in_transit)
                self.hosts[receiver].device.write(packet)

    def close(self):
        self.is_closed = True
        self.switch.join()
        for host in self.hosts.values():
            host.close()
        self.bridge_namespace.close()
