"""Prometheus remote write against VictoriaMetrics, with the same requests.

Each gateway has one series of each metric, and a request has one scrape of several gateways, as
Prometheus sends them. Every measurement starts an empty server. The first scrape of all gateways
creates the tables and series, and is not timed. The time ends when every sample can be queried.
alluvium syncs each request before it responds, and VictoriaMetrics does not.
"""

import os
import random
import struct
import time

from harness.remote_write import PATH, sample, series
from suite.compare.engines import SERVERS
from suite.compare.peers import PEERS
from suite.context import Case
from suite.install import TOOLS
from suite.node import start_node
from suite.options import number, subset
from suite.process import expect
from suite.progress import step
from suite.server import DATABASE
from suite.timing import medians, take_turns, timed

SCRAPE_INTERVAL_MS = 15_000


def metric_names(arguments):
    return [f"node_metric_{index}_total" for index in range(arguments.metrics)]


def write_requests(path, arguments, times_ms):
    """Writes one scrape of all gateways for each time, in the format of `bench load`."""
    import pyarrow

    # A series ends with its sample, whose length is the same at all these times.
    placeholder = sample(times_ms[0], 0)
    prefixes = []
    for gateway in range(arguments.gateways):
        labels = {
            "device_id": f"gateway-{gateway}",
            "instance": f"10.0.{gateway // 250}.{gateway % 250}:9100",
            "job": "node",
            "region": f"region-{gateway % 8}",
        }
        messages = (series(name, labels, placeholder) for name in metric_names(arguments))
        prefixes += [message.removesuffix(placeholder) for message in messages]

    generator = random.Random(0)
    with path.open("wb") as file:
        for time_ms in times_ms:
            samples = [sample(time_ms, value / 10) for value in range(1000)]
            for start in range(0, len(prefixes), arguments.batch):
                batch = prefixes[start : start + arguments.batch]
                message = b"".join(
                    map(bytes.__add__, batch, generator.choices(samples, k=len(batch)), strict=True)
                )
                body = pyarrow.compress(message, "snappy", asbytes=True)
                file.write(struct.pack("<I", len(body)) + body)
    return path


def time_loads(context, peers):
    """Returns the seconds of each round, by the name of the build or the peer."""
    arguments = context.arguments
    end_s = int(time.time()) - 60
    times_ms = [end_s * 1000 - n * SCRAPE_INTERVAL_MS for n in range(arguments.scrapes, -1, -1)]
    total = len(times_ms) * arguments.gateways * arguments.metrics
    with step("generating requests"):
        warm_up = write_requests(context.directory / "first", arguments, times_ms[:1])
        requests = write_requests(context.directory / "rest", arguments, times_ms[1:])

    def load(server, target, publish):
        flags = ["--remote-write", "--target", target]
        shape = {"lines_per_request": arguments.batch, "connections": arguments.connections}
        server.load(warm_up, *flags, **shape)
        publish()
        server.wait_until_idle()
        os.sync()
        return server.load(requests, *flags, **shape)["seconds"] + timed(publish)[0]

    def load_build(build):
        with start_node(context, build=build) as node:
            seconds = load(node, f"{PATH}?db={DATABASE}", lambda: None)
            expect("the stored samples", node.count(*metric_names(arguments)), total)
        return seconds

    def load_peer(name):
        window_ms = len(times_ms) * SCRAPE_INTERVAL_MS
        query = f'sum(count_over_time({{job="node"}}[{window_ms}ms]))'
        with SERVERS[name](context, *peers[name]) as peer:
            peer.start()
            seconds = load(peer, "/api/v1/write", peer.publish_writes)

            def check():
                body = peer.request_json("GET", "/api/v1/query", query=query, time=end_s)[1]
                counts = [float(row["value"][1]) for row in body["data"]["result"]]
                expect("the stored samples", counts, [total])

            peer.retry("counting the samples", check)
        return seconds

    builds = {build.name: build for build in context.builds}

    def take_turn(name, index):
        with step(f"round {index + 1}: writing to {name}"):
            return load_peer(name) if name in peers else load_build(builds[name]), None

    return take_turns([*builds, *peers], take_turn, arguments.rounds)


def measure(context):
    arguments = context.arguments
    peers = {name: PEERS[name](TOOLS) for name in arguments.peers}
    with context.scratch() as scratch:
        seconds = medians(time_loads(scratch, peers))

    samples = arguments.scrapes * arguments.gateways * arguments.metrics
    results = {
        name: {"version": version, "samples_per_s": round(samples / seconds[name])}
        for name, (_, version) in peers.items()
    }
    for build in context.builds:
        results[context.label(build)] = {
            "sample_count": samples,
            "samples_per_s": round(samples / seconds[build.name]),
            "speed_to": {name: seconds[name] / seconds[build.name] for name in peers},
        }
    return results


CASE = Case(
    __doc__,
    measure,
    [
        number("--metrics", "metric names", 200),
        number("--gateways", "series of each metric", 500),
        number("--scrapes", "timed samples of each series", 100),
        number("--batch", "samples per request", 2000),
        number("--connections", "concurrent requests", 8),
        number("--rounds", "loads of each server", 3),
        subset("--peers", "servers to compare with", ["victoriametrics", "newer-victoriametrics"]),
    ],
    compares_builds=True,
    needs_packages=True,
)
