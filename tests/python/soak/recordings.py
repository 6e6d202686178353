"""JSON messages with arrays of samples and repeated times, which are sent more than once."""

import json
import time

from soak.workload import Workload, difference

RECORDINGS = "recordings"
OPTIONS = "table=ecg&device_key=sensor&samples=uv&sample_rate=hz&duplicates=keep"
SECOND_NS = 10**9
RATE_HZ = 4
# The simulated time between two messages.
TICK_S = 600


class Recordings(Workload):
    """Sends a new message and an earlier one in each step. The earlier one must add nothing."""

    pause_s = 5

    def __init__(self, cluster, args):
        super().__init__(cluster, args)
        self.first_s = int(time.time()) - TICK_S * args.seconds
        self.messages = []
        self.rows = []
        self.client.sql("default", f"CREATE DATABASE {RECORDINGS} WITH (device_tag = 'serial')")
        self.send(self.create_message())

    def create_message(self):
        """Returns three records of two sensors with one time, and adds their rows to the model."""
        time_s = self.first_s + TICK_S * len(self.messages)
        first, second = (f"s{number}" for number in self.rng.sample(range(20), 2))
        records = []
        for sensor, repeat_ns in [(first, 0), (second, 0), (first, 1)]:
            samples = [self.rng.randrange(1000) for _ in range(RATE_HZ)]
            records.append({"time": time_s, "sensor": sensor, "hz": RATE_HZ, "uv": samples})
            self.rows += [
                (sensor, time_s * SECOND_NS + index * SECOND_NS // RATE_HZ + repeat_ns, sample)
                for index, sample in enumerate(samples)
            ]
        self.messages.append(json.dumps(records))
        return self.messages[-1]

    def send(self, message):
        """Sends no idempotency key, so that only the numbering of the repeats prevents new rows."""
        path = f"/api/v1/write/json?db={RECORDINGS}&{OPTIONS}"
        self.client.send(self.client.write_urls, path, message)

    def step(self):
        self.send(self.rng.choice(self.messages))
        self.counts["resent messages"] += 1
        self.send(self.create_message())
        self.verify(self.client)

    def finish(self):
        self.require("resent messages", "checks")

    def verify(self, client):
        actual = client.sql(RECORDINGS, "SELECT serial, CAST(time AS BIGINT), uv FROM ecg")
        problem = difference(actual, self.rows)
        assert not problem, problem
        self.counts["checks"] += 1
