"""A virtual network that can delay, drop, duplicate and reorder packets in each direction.

Each host is a network namespace with a TUN device. A thread of this process acts as the switch
between them, so neither `netem` nor a firewall is needed. Packets are dropped silently, as when a
switch fails. The namespaces are anonymous and disappear when this process exits.
"""

import contextlib
import ctypes
import dataclasses
import fcntl
import heapq
import io
import os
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


class Host:
    """A network namespace with one IP address."""

    def __init__(self, number):
        self.address = f"10.77.0.{number}"
        with _in_namespace(lambda: LIBC.unshare(CLONE_NEWNET)):
            # Both stay open until `close`.
            self.namespace = io.FileIO("/proc/thread-self/ns/net")
            self.device = io.FileIO("/dev/net/tun", "r+")
            fcntl.ioctl(
                self.device, TUNSETIFF, struct.pack("16sH22x", b"eth0", IFF_TUN | IFF_NO_PI)
            )
            commands = (
                f"link set lo up\naddress add {self.address}/24 dev eth0\n"
                f"link set eth0 mtu {MTU} up\n"
            )
            subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)

    def entered(self):
        """Returns a context manager that moves the current thread to this host.

        Threads and processes started inside the context also run on this host.
        """
        return _in_namespace(lambda: LIBC.setns(self.namespace.fileno(), CLONE_NEWNET))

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
            self.hosts = {name: Host(number) for number, name in enumerate(names, 1)}
        except (OSError, subprocess.CalledProcessError) as error:
            raise UnsupportedError(
                f"network namespaces with TUN devices are unavailable: {error}"
            ) from error
        self.links = {}
        self.rng = rng or random.Random(0)
        self.is_closed = False
        self.switch = threading.Thread(target=self._forward_packets, daemon=True)
        self.switch.start()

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
