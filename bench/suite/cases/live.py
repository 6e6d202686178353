"""Bulk ingest with live subscribers of one device each, against none.

Each round loads the same rows into two empty nodes. The subscribers read Server-Sent Events during
the load, and each must receive all rows of its device and no gap.
"""

import collections
import contextlib
import os
import selectors
import socket
from concurrent.futures import ThreadPoolExecutor

from suite.context import Case
from suite.fleet import DEVICE_PATTERN, first_lines, simulate
from suite.node import start_node
from suite.options import number
from suite.process import BenchmarkError
from suite.progress import step
from suite.server import DATABASE
from suite.timing import medians, take_turns

SILENCE_TIMEOUT_S = 60


def subscribe(node, device):
    """Returns the socket of a subscription that has started. HTTP/1.0 has no chunks to decode."""
    host, _, port = node.address.rpartition(":")
    client = socket.create_connection((host, int(port)), SILENCE_TIMEOUT_S)
    path = f"/api/v1/tail?db={DATABASE}&table=phone&tag=device_id={device}"
    client.sendall(f"GET {path} HTTP/1.0\r\nHost: {node.address}\r\n\r\n".encode())

    response = client.recv(1 << 16)
    if b" 200 " not in response[:13]:
        raise BenchmarkError(f"the subscription was refused: {response}")
    return client


def receive(missing):
    """Reads from each socket of `missing` until its number of rows has arrived."""
    pauses = collections.Counter()
    with selectors.DefaultSelector() as selector:
        for client in missing:
            selector.register(client, selectors.EVENT_READ)

        while selector.get_map():
            for key, _ in selector.select():
                client = key.fileobj
                data = client.recv(1 << 16)
                rows = data.count(b"}")
                # An idle stream has a comment every ten seconds.
                pauses[client] = 0 if rows else pauses[client] + 1
                if b"event: gap" in data or pauses[client] > SILENCE_TIMEOUT_S / 10:
                    raise BenchmarkError(f"a subscriber has missed rows: {data[-200:]}")

                missing[client] -= rows
                if missing[client] == 0:
                    selector.unregister(client)


def measure(context):
    arguments = context.arguments
    with step("generating lines"):
        path = context.directory / "lines.lp"
        simulate(context.build.binary, path, arguments.devices, arguments.rows, "--kinds", "phone")
        with path.open("rb") as lines:
            counts = collections.Counter(DEVICE_PATTERN.search(line)[1].decode() for line in lines)
    watched = list(counts)[:: max(1, len(counts) // arguments.subscribers)][: arguments.subscribers]

    def ingest(devices, index):
        with (
            step(f"round {index + 1}: loading {arguments.rows:,} rows with {devices} subscribers"),
            contextlib.ExitStack() as sockets,
            ThreadPoolExecutor(1) as pool,
            start_node(context) as node,
        ):
            node.load(first_lines(path, 5000))
            missing = {
                sockets.enter_context(subscribe(node, device)): counts[device]
                for device in watched[:devices]
            }
            os.sync()

            received = pool.submit(receive, missing)
            seconds = node.load(path)["seconds"]
            received.result()
            return seconds, node.count("phone")

    seconds = medians(take_turns([0, len(watched)], ingest, arguments.rounds))
    return {
        "rows": arguments.rows,
        "subscribers": len(watched),
        "rows_delivered": sum(counts[device] for device in watched),
        "rows_per_s_without_subscribers": round(arguments.rows / seconds[0]),
        "rows_per_s_with_subscribers": round(arguments.rows / seconds[len(watched)]),
        "ingest_ratio": seconds[0] / seconds[len(watched)],
    }


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", "rows of each load", 5_000_000),
        number("--devices", "simulated devices", 10_000),
        number("--subscribers", "subscribers, each of another device", 100),
        number("--rounds", "loads of each kind", 7),
    ],
)
