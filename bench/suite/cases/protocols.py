#!/usr/bin/env python3
"""Compares the speed of Flight, PostgreSQL and InfluxQL with SQL over HTTP, and prints JSON.

    tests/python/measure_protocols.py      5 million rows; then one hour of one device at a time

The clients take turns on open connections, and must return the same number of rows. The times are
medians, which are only meaningful on an otherwise idle machine. `bench --case protocols` runs this
script.
"""

import argparse
import datetime
import http.client
import json
import pathlib
import statistics
import tempfile
import time
import urllib.parse

import psycopg
import pyarrow
import pyarrow.flight

from conftest import BINARY, Server

START = datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC)
INTERVAL_S = 60
LINES_PER_REQUEST = 20_000
ALL_ROWS = "SELECT * FROM m"
ONE_DEVICE = "SELECT time, v FROM m WHERE device_id = {} AND time >= {} AND time < {}"


def write_table(server, rows, devices):
    start = int(START.timestamp())
    for first in range(0, rows, LINES_PER_REQUEST):
        lines = (
            f"m,device_id=device-{n % devices} v={n % 997 / 8},n={n}i "
            f"{start + n // devices * INTERVAL_S}"
            for n in range(first, min(rows, first + LINES_PER_REQUEST))
        )
        status, _, body = server.request("/write", "\n".join(lines), db="default", precision="s")
        assert status == 204, body
    server.sql("FLUSH")
    server.sql("COMPACT")


def median_seconds(clients, runs):
    """Calls each client with each run number. The first runs warm the caches and are not timed."""
    seconds = {name: [] for name in clients}
    for run in range(-max(1, runs // 10), runs):
        counts = {}
        for name, fetch in clients.items():
            started = time.perf_counter()
            counts[name] = fetch(abs(run))
            if run >= 0:
                seconds[name].append(time.perf_counter() - started)
        assert len(set(counts.values())) == 1 and all(counts.values()), counts
    return {name: statistics.median(values) for name, values in seconds.items()}


def measure(server, devices, runs):
    connection = http.client.HTTPConnection("127.0.0.1", server.port)
    flight = pyarrow.flight.connect(f"grpc://127.0.0.1:{server.port}")
    postgres = psycopg.connect(f"postgresql://127.0.0.1:{server.pg_port}/default", autocommit=True)
    hour = (START, START + datetime.timedelta(hours=1))

    def get(path, **parameters):
        connection.request("GET", f"{path}?db=default&{urllib.parse.urlencode(parameters)}")
        response = connection.getresponse()
        assert response.status == 200, response.read()
        return response

    def http_arrow(_):
        response = get("/sql", q=ALL_ROWS, format="arrow")
        rows = pyarrow.ipc.open_stream(response).read_all().num_rows
        response.read()
        return rows

    def flight_ticket(_):
        ticket = json.dumps({"database": "default", "sql_query": ALL_ROWS})
        return flight.do_get(pyarrow.flight.Ticket(ticket)).read_all().num_rows

    def one_device(run):
        times = (f"'{time:%Y-%m-%dT%H:%M:%SZ}'" for time in hour)
        return ONE_DEVICE.format(f"'device-{run % devices}'", *times)

    def http_sql(run):
        return len(json.load(get("/sql", q=one_device(run), format="json")))

    def influxql(run):
        return len(json.load(get("/query", q=one_device(run)))["results"][0]["series"][0]["values"])

    def postgres_prepared(run):
        sql, values = ONE_DEVICE.format("%s", "%s", "%s"), [f"device-{run % devices}", *hour]
        return len(postgres.execute(sql, values, prepare=True).fetchall())

    small = {"http_sql": http_sql, "postgres_prepared": postgres_prepared, "influxql": influxql}
    return {
        **median_seconds({"http_arrow": http_arrow, "flight": flight_ticket}, runs),
        **median_seconds(small, 100 * runs),
    }


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--binary",
        default=BINARY,
        help="alluvium binary to run [default: $ALLUVIUM, else %(default)s]",
    )
    parser.add_argument("--rows", type=int, default=5_000_000)
    parser.add_argument("--devices", type=int, default=1_000)
    parser.add_argument("--runs", type=int, default=9, help="runs of the large query")
    parser.add_argument("--dir", help="parent of the data directory")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="alluvium-protocols-", dir=args.dir) as directory:
        data_dir = pathlib.Path(directory) / "data"
        server = Server(data_dir, "--pg-listen", "127.0.0.1:0", binary=args.binary)
        try:
            write_table(server, args.rows, args.devices)
            seconds = measure(server, args.devices, args.runs)
        finally:
            server.kill()
    pairs = [("flight", "http_arrow"), ("postgres_prepared", "http_sql"), ("influxql", "http_sql")]
    ratios = {f"{name}_to_{base}": seconds[name] / seconds[base] for name, base in pairs}
    print(json.dumps({"rows": args.rows, "seconds": seconds, **ratios}))


if __name__ == "__main__":
    main()
