#!/usr/bin/env python3
"""Measures queries on a day in the object store against the same day on disk, and prints JSON.

    tests/python/measure_tier.py                         5 million rows, in a directory
    tests/python/measure_tier.py --url s3://bucket/x     the same on S3

Two databases of one node hold the same rows, and only one is tiered. Their queries take turns and
must return equal results. The times are medians. `bench --case tier` runs this script.

The targets are a `warm_ratio_to_local` of at most 1.2, and a `one_device_share_of_day` of at most
0.1.
"""

import argparse
import json
import pathlib
import random
import statistics
import tempfile
import time

from conftest import BINARY, Server

QUERIES = {
    "one_device": "SELECT count(*), min(time), max(celsius), sum(steps) FROM m "
    "WHERE device_id = 'd7'",
    "fleet_hourly": "SELECT time_bucket('1h', time) AS hour, max(celsius), sum(steps) FROM m "
    "GROUP BY 1 ORDER BY 1",
}
DAY_S = 86_400
LINES_PER_REQUEST = 20_000


def write_day(server, rows, devices):
    """Writes the same rows, spread over a day ten days ago, to both databases."""
    rng, start = random.Random(1), (int(time.time()) // DAY_S - 10) * DAY_S
    for first in range(0, rows, LINES_PER_REQUEST):
        body = "\n".join(
            f"m,device_id=d{n % devices} celsius={rng.gauss(20, 3):.2f},steps={rng.randrange(50)}i "
            f"{start + n // devices * devices * DAY_S // rows}"
            for n in range(first, min(rows, first + LINES_PER_REQUEST))
        )
        for db in ("hot", "cold"):
            status, _, error = server.request("/write", body, db=db, precision="s")
            assert status == 204, error


def fetched_bytes(server):
    samples = (line.split() for line in server.request("/metrics")[2].decode().splitlines())
    return next(float(s[1]) for s in samples if s[0] == "alluvium_tier_fetched_bytes_total")


def measure(server, sql, runs):
    """Runs a query once to fill the cache, and then `runs` times on each database."""
    before, seconds = fetched_bytes(server), {"hot": [], "cold": []}
    for _ in range(1 + runs):
        results = {}
        for db, times in seconds.items():
            started = time.perf_counter()
            results[db] = server.sql(sql, db=db)
            times.append(time.perf_counter() - started)
        assert results["hot"] == results["cold"], results
    local, warm = (statistics.median(times[1:]) for times in seconds.values())
    return {
        "local_seconds": local,
        "first_seconds": seconds["cold"][0],
        "warm_seconds": warm,
        "warm_ratio_to_local": warm / local,
        "fetched_bytes": fetched_bytes(server) - before,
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
    parser.add_argument("--runs", type=int, default=31)
    parser.add_argument("--dir", help="parent of the data directory")
    parser.add_argument("--url", help="object store [default: a temporary directory]")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="alluvium-tier-", dir=args.dir) as name:
        directory = pathlib.Path(name).absolute()
        flags = ["--shards", 2, "--object-store", args.url or (directory / "cold").as_uri()]
        server = Server(directory / "data", *flags, binary=args.binary)
        try:
            write_day(server, args.rows, args.devices)
            server.sql("COMPACT")
            server.sql("ALTER DATABASE cold SET tier_after = '7d'")
            server.sql("COMPACT")
            [day] = server.sql(
                "SELECT tier, sum(bytes) AS bytes FROM system.files WHERE database = 'cold' "
                "GROUP BY tier"
            )
            assert day["tier"] == "object_store", day
            results = {name: measure(server, sql, args.runs) for name, sql in QUERIES.items()}
        finally:
            server.kill()
    share = results["one_device"]["fetched_bytes"] / day["bytes"]
    summary = {"rows": args.rows, "day_bytes": day["bytes"], "one_device_share_of_day": share}
    print(json.dumps(summary | results))


if __name__ == "__main__":
    main()
