"""Hosts of one machine whose packets may be late, lost, doubled or out of order, in each direction by itself.

A host is a network namespace with a TUN device, and a thread of this process is the switch between them: it needs neither `netem` nor a
firewall. What is lost is lost without a word, as when a switch fails. The namespaces have no names and end with this process.
"""

import contextlib
import ctypes
import dataclasses
import fcntl
import heapq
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


class Unable(Exception):
    """There can be no such network here."""


@dataclasses.dataclass(frozen=True)
class Link:
    """What happens to packets on the way from one host to another."""

    lost: float = 0
    doubled: float = 0
    delay_s: float = 0
    # Up to so much more, for each packet by itself: they overtake each other.
    jitter_s: float = 0


WHOLE, CUT = Link(), Link(lost=1)


def checked(result):
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


@contextlib.contextmanager
def _moved(move):
    with open("/proc/thread-self/ns/net") as home:
        checked(move())
        try:
            yield
        finally:
            checked(LIBC.setns(home.fileno(), CLONE_NEWNET))


class Host:
    """A namespace with one address."""

    def __init__(self, number):
        self.address = f"10.77.0.{number}"
        with _moved(lambda: LIBC.unshare(CLONE_NEWNET)):
            self.namespace = open("/proc/thread-self/ns/net")
            self.device = open("/dev/net/tun", "r+b", buffering=0)
            fcntl.ioctl(self.device, TUNSETIFF, struct.pack("16sH22x", b"eth0", IFF_TUN | IFF_NO_PI))
            commands = f"link set lo up\naddress add {self.address}/24 dev eth0\nlink set eth0 mtu {MTU} up\n"
            subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)

    def entered(self):
        """For `with`: this thread is on this host, and so are the threads and processes that it starts meanwhile."""
        return _moved(lambda: LIBC.setns(self.namespace.fileno(), CLONE_NEWNET))

    def close(self):
        self.device.close()
        self.namespace.close()


class Network:
    """Hosts by name. `links` has those that are not whole, by the names of sender and receiver, and is replaced to change them."""

    def __init__(self, names, rng=None):
        try:
            self.hosts = {name: Host(number) for number, name in enumerate(names, 1)}
        except (OSError, subprocess.CalledProcessError) as error:
            raise Unable(f"no network namespaces with TUN devices here: {error}") from error
        self.links = {}
        self.rng = rng or random.Random(0)
        self.is_closed = False
        self.switch = threading.Thread(target=self._switch, daemon=True)
        self.switch.start()

    def _switch(self):
        senders = {host.device: name for name, host in self.hosts.items()}
        receivers = {bytes(map(int, host.address.split("."))): name for name, host in self.hosts.items()}
        on_their_way = []
        while not self.is_closed:
            wait = max(0, on_their_way[0][0] - time.monotonic()) if on_their_way else 0.1
            for device in select.select(senders, [], [], min(wait, 0.1))[0]:
                packet = device.read(MTU)
                receiver = receivers.get(packet[16:20]) if packet[0] >> 4 == 4 else None
                link = self.links.get((senders[device], receiver), WHOLE)
                if receiver and self.rng.random() >= link.lost:
                    for _ in range(1 + (self.rng.random() < link.doubled)):
                        due = time.monotonic() + link.delay_s + self.rng.uniform(0, link.jitter_s)
                        heapq.heappush(on_their_way, (due, receiver, packet))
            while on_their_way and on_their_way[0][0] <= time.monotonic():
                _, receiver, packet = heapq.heappop(on_their_way)
                self.hosts[receiver].device.write(packet)

    def close(self):
        self.is_closed = True
        self.switch.join()
        for host in self.hosts.values():
            host.close()
