"""Query latency on the query node of a cluster against a standalone node.

The same simulated fleet writes to both, and both flush and compact. They then take turns at each
query, over one connection each, and their results must be equal.
"""

from suite.context import Case
from suite.node import start_dev_cluster, start_node
from suite.options import number
from suite.process import run
from suite.progress import step
from suite.server import DATABASE, Client
from suite.timing import quartiles, take_turns

WARM_UP_ROUNDS = 5
QUERIES = {
    "GROUP BY 5 regions x 2 systems": (
        "SELECT region, os, count(*) AS n, avg(battery_pct) AS b, max(time) AS t FROM phone "
        "GROUP BY region, os ORDER BY 1, 2"
    ),
    "GROUP BY minute": (
        "SELECT date_bin(INTERVAL '1 minute', time) AS m, count(*) AS n, min(battery_pct) AS b "
        "FROM phone GROUP BY m ORDER BY m"
    ),
    "GROUP BY device, top ten": (
        "SELECT device_id, count(*) AS n, max(battery_pct) AS b FROM phone GROUP BY device_id "
        "ORDER BY n DESC, device_id LIMIT 10"
    ),
    "count(*)": "SELECT count(*) AS n FROM watch",
    "one device, last ten points": (
        "SELECT time, battery_pct FROM phone WHERE device_id = '{device}' "
        "ORDER BY time DESC LIMIT 10"
    ),
    "one device, GROUP BY hour": (
        "SELECT date_bin(INTERVAL '1 hour', time) AS h, count(*) AS n FROM phone "
        "WHERE device_id = '{device}' GROUP BY h ORDER BY h"
    ),
    "one device, latest": "SELECT * FROM latest(phone) WHERE device_id = '{device}'",
}


def time_query(clients, sql, devices, rounds):
    """Returns the milliseconds of each client in each round. Every round takes the next device."""

    def query(name, index):
        return clients[name].sql(sql.format(device=devices[index % len(devices)]))

    seconds = take_turns(clients, query, rounds, WARM_UP_ROUNDS)
    return {name: [1000 * value for value in values] for name, values in seconds.items()}


def summarize(times_ms):
    standalone = quartiles(times_ms["standalone"])
    cluster = quartiles(times_ms["cluster"])
    return {
        "standalone_ms": standalone,
        "query_node_ms": cluster,
        "ratio": cluster["p50"] / standalone["p50"],
        "difference_ms": cluster["p50"] - standalone["p50"],
    }


def measure(context):
    arguments = context.arguments
    shards = f"--shards={arguments.shards}"
    with start_node(context, shards) as node, start_dev_cluster(context, shards) as cluster:
        clients = {
            "standalone": node,
            "cluster": Client("query-1", cluster.nodes["query-1"]["http"]),
        }
        with step(f"loading {arguments.rows:,} rows into both"):
            size = ["--devices", arguments.devices, "--points", arguments.rows]
            for urls in (node.url, ",".join(map(cluster.url, cluster.nodes_with_role("ingest")))):
                run(node.program, "simulate", "--url", urls, "--db", DATABASE, *size)
            for client in clients.values():
                client.sql("FLUSH")
                client.sql("COMPACT")

        rows = node.rows("SELECT DISTINCT device_id FROM phone ORDER BY device_id LIMIT 200")
        devices = [row["device_id"] for row in rows]
        samples = {}
        for name, sql in QUERIES.items():
            with step(f"timing {name}"):
                samples[name] = time_query(clients, sql, devices, arguments.rounds)

    queries = {name: summarize(times_ms) for name, times_ms in samples.items()}
    return {"rows": arguments.rows, "queries": queries, "samples": samples}


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", "rows of each side", 3_000_000),
        number("--devices", "simulated devices", 10_000, minimum=2),
        number("--rounds", "runs of each query", 60),
        number("--shards", "shards of each side", 6),
    ],
)
