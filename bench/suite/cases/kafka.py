"""Line protocol from Kafka, with one line per record, against bulk writes of the same lines.

The topic is filled first. The time of the subscriber runs from its start to its last offset commit,
and the broker shares the machine. It needs Kafka from `tests/install-tools --full`.
"""

import os
import shutil
import statistics
import subprocess
import time

from harness.kafka_broker import KafkaBroker
from suite.context import Case
from suite.fleet import TABLES, first_lines, simulate
from suite.node import start_node
from suite.options import number
from suite.process import BenchmarkError, expect
from suite.progress import step
from suite.server import DATABASE
from suite.timing import medians, paired_ratios, take_turns

POLL_INTERVAL_S = 0.05
STALL_TIMEOUT_S = 60


def fill_topic(broker, path, partitions):
    from harness.kafka_topic import Topic

    topic = Topic(broker, "lines", partitions)
    with path.open("rb") as lines:
        topic.send({"key": line.split(b",", 2)[1], "value": line.rstrip()} for line in lines)


def committed_offsets(node):
    try:
        return sum(row["next_offset"] for row in node.rows("SELECT next_offset FROM kafka_offsets"))
    except BenchmarkError:
        # The subscriber has not created the table yet.
        return 0


def time_subscriber(node, broker, rows):
    command = [node.program, "subscribe", f"kafka://{broker.address}", "--url", node.url]
    log = node.directory / "subscriber.log"
    started = advanced = time.perf_counter()
    with log.open("w") as output:
        process = subprocess.Popen([*command, f"--topic=lines={DATABASE}"], stderr=output)

    try:
        committed = 0
        while committed < rows:
            time.sleep(POLL_INTERVAL_S)
            if (latest := committed_offsets(node)) > committed:
                committed, advanced = latest, time.perf_counter()
            if process.poll() is not None or time.perf_counter() - advanced > STALL_TIMEOUT_S:
                raise BenchmarkError(f"the subscriber has stopped:\n{log.read_text()}")
        return advanced - started
    finally:
        process.kill()
        process.wait()


def measure(context):
    if not shutil.which("kafka-java"):
        raise BenchmarkError(
            "Kafka not found: run tests/install-tools --full, then source tests/tool-paths.sh"
        )
    arguments = context.arguments
    rows = arguments.rows
    with step("generating lines"):
        path = simulate(
            context.build.binary, context.directory / "lines.lp", arguments.devices, rows
        )
        warm_up = first_lines(path, min(5000, rows // 2))

    def load(source, index):
        with step(f"round {index + 1}: {source}"), start_node(context) as node:
            node.load(warm_up)
            os.sync()
            if source == "kafka":
                seconds = time_subscriber(node, broker, rows)
            else:
                seconds = node.load(path)["seconds"]
            expect("the stored rows", node.count(*TABLES), rows)
        return seconds, None

    with KafkaBroker(context.directory / "kafka") as broker:
        with step("filling the topic"):
            fill_topic(broker, path, arguments.partitions)
        seconds = take_turns(["http", "kafka"], load, arguments.rounds)

    return {
        "rows": rows,
        **{f"{source}_rows_per_s": round(rows / s) for source, s in medians(seconds).items()},
        "kafka_to_http": statistics.median(paired_ratios(seconds["http"], seconds["kafka"])),
    }


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", "rows of each load", 2_000_000),
        number("--devices", "simulated devices", 10_000, minimum=2),
        number("--partitions", "partitions of the topic", 8),
        number("--rounds", "loads from each source", 5),
    ],
    needs_packages=True,
)
