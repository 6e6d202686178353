"""Bytes between three nodes for each row of a bulk load, through its first compaction.

The total is the traffic on loopback less the lines, so nothing else may use that interface. It
includes the headers of TCP and IP.

    bytes_per_row   the total, and its parts: the load, the flush and the compaction
    by_purpose      the bytes per row in alluvium_peer_bytes_total, if the build has that metric
"""

import collections
import re

from suite import fleet
from suite.context import Case
from suite.node import settle, start_cluster
from suite.options import number
from suite.process import expect
from suite.progress import step
from suite.scale.traffic import count_during

PEER_BYTES = re.compile(r'^alluvium_peer_bytes_total{purpose="(\w+)".*} (\d+)$', re.MULTILINE)


def read_purposes(nodes):
    totals = collections.Counter()
    for node in nodes:
        for purpose, count in PEER_BYTES.findall(node.request("GET", "/metrics")[1].decode()):
            totals[purpose] += int(count)
    return totals


def measure(context):
    rows, devices = context.arguments.rows, context.arguments.devices
    lines = fleet.simulate(context.build.binary, context.directory / "lines.lp", devices, rows)
    with start_cluster(context) as nodes:
        settle(nodes[0], 2)
        before = read_purposes(nodes)

        def count_bytes(name, work):
            def run():
                work()
                for node in nodes:
                    node.wait_until_idle()

            with step(name):
                return count_during(run)[2]

        parts = {
            "load": count_bytes("loading", lambda: nodes[0].load(lines)) - lines.stat().st_size,
            "flush": count_bytes("flushing", lambda: nodes[0].sql("FLUSH")),
            "compaction": count_bytes("compacting", lambda: nodes[0].sql("COMPACT")),
        }
        purposes = read_purposes(nodes) - before
        expect("the stored rows", nodes[0].count(*fleet.TABLES), rows)

    parts["total"] = sum(parts.values())
    return {
        "bytes_per_row": {name: size / rows for name, size in parts.items()},
        "by_purpose": {name: size / rows for name, size in purposes.most_common()},
    }


CASE = Case(
    __doc__,
    measure,
    [number("--rows", "rows", 2_000_000), number("--devices", "devices", 10_000)],
)
