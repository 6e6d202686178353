#!/usr/bin/env python3
"""Compares query latency on a `cluster dev` query node and on a standalone server.

    tests/python/measure_queries.py      3 million points, 60 runs of each query on each target

The same simulated fleet writes identical data to both targets, and both flush and compact. Each
query then alternates between the two, over one connection each, and the results must be equal. The
output shows medians and quartiles, which are only meaningful on an otherwise idle machine.
"""

import argparse
import http.client
import json
import os
import pathlib
import shutil
import statistics
import subprocess
import sys
import tempfile
import time

from conftest import Server
from dev_cluster import BINARY, DevCluster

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


def time_query(connection, sql):
    """Returns (milliseconds, rows). The time includes reading the entire response."""
    started = time.perf_counter()
    connection.request("POST", "/sql?format=json", sql.encode())
    response = connection.getresponse()
    body = response.read()
    elapsed_ms = 1000 * (time.perf_counter() - started)
    assert response.status == 200, body.decode()
    return elapsed_ms, json.loads(body)


def approx_equal(a, b):
    """Compares results with a tolerance, because float sums depend on the order of addition."""
    if isinstance(a, float) and isinstance(b, float):
        return abs(a - b) <= 1e-9 * max(abs(a), abs(b), 1)
    if isinstance(a, list):
        return len(a) == len(b) and all(map(approx_equal, a, b))
    if isinstance(a, dict):
        return a.keys() == b.keys() and all(approx_equal(a[k], b[k]) for k in a)
    return a == b


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--binary",
        default=BINARY,
        help="alluvium binary to run [default: $ALLUVIUM, else %(default)s]",
    )
    parser.add_argument("--points", type=int, default=3_000_000)
    parser.add_argument("--devices", type=int, default=10_000)
    parser.add_argument("--runs", type=int, default=60)
    parser.add_argument("--shards", type=int, default=6)
    parser.add_argument(
        "--report", type=pathlib.Path, help="write all timings to this file as JSON"
    )
    args = parser.parse_args()
    directory = pathlib.Path(tempfile.mkdtemp(prefix="alluvium-queries-"))
    os.environ["ALLUVIUM"] = args.binary
    standalone = Server(directory / "alone", "--shards", args.shards, binary=args.binary)
    cluster = DevCluster(directory / "cluster", "--shards", args.shards, binary=args.binary)
    try:
        for urls in (
            standalone.url,
            ",".join(cluster.url(node) for node in cluster.nodes_with_role("ingest")),
        ):
            subprocess.run(
                [
                    args.binary,
                    "simulate",
                    "--url",
                    urls,
                    "--devices",
                    str(args.devices),
                    "--points",
                    str(args.points),
                ],
                check=True,
            )
        connections = {
            name: http.client.HTTPConnection(url.removeprefix("http://"), timeout=120)
            for name, url in (("alone", standalone.url), ("cluster", cluster.url("query-1")))
        }
        for connection in connections.values():
            for command in ("FLUSH", "COMPACT"):
                connection.request("POST", "/sql", command.encode())
                response = connection.getresponse()
                assert (response.status, response.read()) and response.status == 200
        devices = [
            row["device_id"]
            for row in time_query(
                connections["alone"],
                "SELECT DISTINCT device_id FROM phone ORDER BY device_id LIMIT 200",
            )[1]
        ]
        times = {}
        print(
            f"{'milliseconds: median (quartiles)':36} {'standalone':>24} {'query node':>24} "
            f"{'ratio':>6} {'diff':>7}"
        )
        for name, sql in QUERIES.items():
            latencies = {"alone": [], "cluster": []}
            for run in range(-5, args.runs):
                run_sql = sql.format(device=devices[run % len(devices)])
                order = list(latencies) if run % 2 else list(latencies)[::-1]
                results = {}
                for target in order:
                    milliseconds, results[target] = time_query(connections[target], run_sql)
                    if run >= 0:
                        latencies[target].append(milliseconds)
                assert approx_equal(results["alone"], results["cluster"]), run_sql
            times[name] = latencies
            quartiles = {target: statistics.quantiles(t, n=4) for target, t in latencies.items()}
            cells = [f"{q[1]:8.2f} ({q[0]:.2f} - {q[2]:.2f})" for q in quartiles.values()]
            standalone_median, cluster_median = quartiles["alone"][1], quartiles["cluster"][1]
            print(
                (
                    f"{name:36} {cells[0]:>24} {cells[1]:>24} "
                    f"{cluster_median / standalone_median:6.2f} "
                    f"{cluster_median - standalone_median:7.2f}"
                ),
                flush=True,
            )
        if args.report:
            args.report.write_text(json.dumps(times))
        assert cluster.stop() == 0 and standalone.stop() == 0
    finally:
        cluster.terminate()
        standalone.process.kill()
    shutil.rmtree(directory)


if __name__ == "__main__":
    sys.exit(main())
