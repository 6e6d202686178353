"""One node with few file descriptors, and devices that each try to keep an HTTP connection."""

import contextlib
import resource

from suite.fleet import TABLES
from suite.node import Node
from suite.process import expect
from suite.scale.curve import ScaleCase
from suite.server import Client

OPEN_FILES = 20_000
INTERVAL_S = 10
REPORTS_PER_DEVICE = 4
IDLE_CONNECTIONS = 3_000


class LimitedNode(Node):
    def configure(self):
        return ["sh", "-c", f'ulimit -n {OPEN_FILES} && exec "$0" "$@"', *super().configure()]


def measure_idle_kb(node, count):
    """Returns the memory of a connection that has sent one write."""
    node.write("idle v=1")
    before = node.memory_mib("RssAnon")
    with contextlib.ExitStack() as connections:
        for _ in range(count):
            client = Client(node.name, node.address)
            connections.callback(client.connection.close)
            client.write(b"idle v=1")
        node.wait_until_idle()
        return (node.memory_mib("RssAnon") - before) * (1 << 20) / 1_000 / count


def measure_connections(run):
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))

    def report(node, devices, lines):
        """Returns the percentage of the reports that were stored without a retry."""
        node.load(lines.paths[0])
        rate = max(1, devices // run.scaled(INTERVAL_S, minimum=1))
        flags = ["--rate", rate, "--allow-failures"]
        load = node.load(lines.paths[1], *flags, lines_per_request=1, connections=devices)
        stored = load["requests"] - load["failed_requests"]
        expect("the acknowledged rows", node.count(*TABLES) >= lines.counts[0] + stored, True)
        return 100 * stored / load["requests"]

    def measure(point):
        devices = point.size
        counts = [100, REPORTS_PER_DEVICE * devices]
        lines = run.generate_lines(point.directory, max(devices, 100), counts)
        with LimitedNode(run.context, build=point.build) as node:
            node.start()
            point.add(idle_kb=measure_idle_kb(node, run.scaled(IDLE_CONNECTIONS, minimum=10)))
            point.add(stored=report(node, devices, lines))
        with LimitedNode(run.context, "--mqtt-listen=127.0.0.1:0", build=point.build) as node:
            node.start()
            point.add(stored_beside_mqtt=report(node, devices, lines))

    run.measure_points(measure)


def connection_ratios(run):
    for figure, label in run.case.figures.items():
        yield from run.ratio_rows(label, lambda curve, figure=figure: curve[-1].median(figure))


CONNECTIONS = ScaleCase(
    f"Devices with their own HTTP connection, on a node with {OPEN_FILES:,} file descriptors",
    "devices",
    (3_000, 8_000, 15_000),
    {
        "stored": "% of reports stored",
        "stored_beside_mqtt": "% stored with an open MQTT port",
        "idle_kb": "kB per idle connection",
    },
    measure_connections,
    connection_ratios,
    rounds=1,
)
