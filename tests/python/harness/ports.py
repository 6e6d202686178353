"""Free loopback ports, for programs that cannot listen on port 0 and report the result."""

import contextlib
import itertools
import random
import socket

# These are below the range from which the kernel picks, so that no other socket gets one before
# its program starts. The random order keeps concurrent test processes apart.
CANDIDATES = itertools.cycle(random.SystemRandom().sample(range(12_000, 32_000), 20_000))


def free_ports(count):
    """Returns `count` distinct ports that are not in use."""
    ports = []
    for port in itertools.islice(CANDIDATES, 1_000):
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            ports.append(port)
        if len(ports) == count:
            return ports
    raise OSError(f"found no {count} free ports on 127.0.0.1")


def free_port():
    return free_ports(1)[0]
