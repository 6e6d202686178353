"""Free loopback ports, for programs that cannot listen on port 0 and report the result."""

import contextlib
import socket


def free_ports(count):
    """Returns `count` distinct ports that are not in use."""
    with contextlib.ExitStack() as stack:
        sockets = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)
        ]
        return [listener.getsockname()[1] for listener in sockets]


def free_port():
    return free_ports(1)[0]
